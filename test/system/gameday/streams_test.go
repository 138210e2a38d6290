//go:build system

package gameday

import (
	"context"
	"io"
	"net/http"
	"strings"
)

// longKinds returns values of the query parameter "long", with which an application sends a response that never ends. An
// ordinary response keeps the path that a route has rewritten, so only an event stream must end when the rewrite changes.
func longKinds(p *probe) []string {
	if strings.HasPrefix(p.target, routePrefix) {
		return []string{"events"}
	}
	return []string{"lines", "download"}
}

// openLongResponses opens each kind of long response for the first and the last of the probes that are about to lose
// their access at the gateway. The returned function checks that the responses end.
func (d *day) openLongResponses(losing func(*probe) bool) (checkEnded func()) {
	d.T.Helper()
	probes := filter(d.probes, func(p *probe) bool {
		// An open response keeps the headers that the route has set.
		return p.public() && p.method+" "+p.target != goldRequest && d.observed[p] && losing(p)
	})
	if len(probes) > 2 {
		probes = []*probe{probes[0], probes[len(probes)-1]}
	}
	ctx, cancel := context.WithCancel(d.T.Context())
	type response struct {
		name  string
		ended chan struct{}
	}
	var responses []response
	for _, p := range probes {
		for _, kind := range longKinds(p) {
			req, r := p.request(ctx), response{"the long response (" + kind + ") to " + p.String(), make(chan struct{})}
			req.URL.RawQuery = "long=" + kind
			resp, err := open(d.Network.Client().Transport, req, http.StatusOK)
			if err != nil {
				d.failf("opening %s: got %v, want it allowed", r.name, err)
			}
			go func() {
				defer close(r.ended)
				defer resp.Body.Close()
				io.Copy(io.Discard, resp.Body)
			}()
			responses = append(responses, r)
		}
	}
	return func() {
		d.T.Helper()
		defer cancel()
		waiting, stop := context.WithTimeout(ctx, patience)
		defer stop()
		for _, r := range responses {
			select {
			case <-r.ended:
				d.journal.note("  %s has ended", r.name)
			case <-waiting.Done():
				d.failf("%s is still open after %s, want it ended because its access is gone", r.name, patience)
			}
		}
	}
}
