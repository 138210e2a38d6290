package serve

import (
	"context"
	"slices"
	"sync"
	"testing"
	"testing/synctest"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	rpcstatus "google.golang.org/genproto/googleapis/rpc/status"

	"github.com/ztmesh/ztmesh/internal/zttest/adsclient"
	"github.com/ztmesh/ztmesh/xds"
)

// rejectingProxy is a fake proxy that rejects specific listener versions. It responds instantly according to
// the clock of its synctest bubble.
type rejectingProxy struct {
	*manualTransport
	fleet *Fleet
	done  chan struct{} // closed at the end of the test

	mu       sync.Mutex  // guards the fields below
	rejects  []string    // the versions to reject, as name@version
	received []string    // responses that it received, formatted by adsclient.Format
	times    []time.Time // when each response was received
}

// newRejectingProxy connects a rejectingProxy to a new Fleet. It must be called in a synctest bubble.
func newRejectingProxy(t *testing.T, bad ...string) *rejectingProxy {
	t.Helper()
	f := New(Config{Authorize: func(context.Context) (string, error) { return "web-1", nil }, Retain: true})
	f.SetEndpoints(nil)
	p := &rejectingProxy{fleet: f, rejects: bad, done: make(chan struct{}), manualTransport: &manualTransport{
		ctx: t.Context(), requests: make(chan *discoveryv3.DeltaDiscoveryRequest),
		writes: make(chan *discoveryv3.DeltaDiscoveryResponse), read: make(chan struct{}, 1),
	}}
	ended := make(chan struct{})
	go func() {
		defer close(ended)
		f.serve(p, "")
	}()
	p.requests <- &discoveryv3.DeltaDiscoveryRequest{TypeUrl: xds.ListenerType, Node: &corev3.Node{Id: "web-1"}}
	go func() {
		for {
			select {
			case m := <-p.writes:
				p.answer(m)
			case <-p.done:
				return
			}
		}
	}()
	t.Cleanup(func() {
		f.Close()
		<-ended
		close(p.done)
	})
	return p
}

func (p *rejectingProxy) answer(m *discoveryv3.DeltaDiscoveryResponse) {
	p.read <- struct{}{}
	p.mu.Lock()
	p.received, p.times = append(p.received, adsclient.Format(m)), append(p.times, time.Now())
	r := &discoveryv3.DeltaDiscoveryRequest{TypeUrl: m.TypeUrl, ResponseNonce: m.Nonce}
	for _, res := range m.GetResources() {
		if slices.Contains(p.rejects, res.Name+"@"+res.Version) {
			r.ErrorDetail = &rpcstatus.Status{Message: "address already in use"}
		}
	}
	p.mu.Unlock()
	select {
	case p.requests <- r:
	case <-p.done:
	}
}

// responses waits for d and returns the responses since the last call.
func (p *rejectingProxy) responses(d time.Duration) (got []string, times []time.Time) {
	time.Sleep(d)
	synctest.Wait()
	p.mu.Lock()
	defer p.mu.Unlock()
	got, times, p.received, p.times = p.received, p.times, nil, nil
	return got, times
}

func (p *rejectingProxy) set(revision uint64, lines ...string) {
	p.fleet.SetResources(revision, map[string]*xds.Resources{"web-1": target(lines...)})
}

// TestRetry checks that the server resends each rejected resource on its own, with exponential backoff, until
// the proxy accepts it. The resource must not count as ACKed before then.
func TestRetry(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newRejectingProxy(t, "a@1", "b@1")
		p.set(1, "listener a@1", "listener b@1", "listener c@1")
		began := time.Now()
		got, _ := p.responses(0)
		if want := []string{"+a@1 +b@1 +c@1", "+a@1", "+b@1", "+c@1"}; !slices.Equal(got, want) {
			t.Fatalf("received %q, want a retry of each: %q", got, want)
		}
		got, times := p.responses(10 * time.Minute)
		var a []time.Duration // the delay before each retry of listener a
		last := began
		for i, what := range got {
			switch what {
			case "+a@1":
				a, last = append(a, times[i].Sub(last)), times[i]
			case "+b@1":
			default:
				t.Fatalf("received %q", what)
			}
		}
		for i, d := range a {
			if limit := min(time.Second<<i, time.Minute); d > limit || d < limit*3/4 {
				t.Errorf("retry %d came after %v, want %v or a little less", i+1, d, limit)
			}
		}
		if len(a) < 14 || len(a) > 18 {
			t.Errorf("%d retries in ten minutes", len(a))
		}
		state := p.fleet.Status()[0]
		if state.AckedRevision != 0 || state.SentRevision != 1 || len(state.Nacks) != 2 || !state.Nacks[0].When.Equal(began) {
			t.Errorf("while the proxy rejects them: %+v", state)
		}

		p.set(2, "listener a@2", "listener b@1", "listener c@1")
		if got, _ := p.responses(0); !slices.Equal(got, []string{"+a@2"}) {
			t.Errorf("after a newer version: received %q", got)
		}
		p.mu.Lock()
		p.rejects = nil
		p.mu.Unlock()
		if got, _ := p.responses(time.Minute); !slices.Equal(got, []string{"+b@1"}) {
			t.Errorf("when the proxy no longer rejects anything: received %q", got)
		}
		if got := p.fleet.Status()[0]; got.AckedRevision != 2 || len(got.Nacks) != 0 {
			t.Errorf("when the proxy has accepted everything: %+v", got)
		}
		if got, _ := p.responses(24 * time.Hour); len(got) != 0 {
			t.Errorf("received %q, although nothing was rejected", got)
		}
	})
}

// TestRetryOfTheNewestOnly checks that the server does not retry a superseded version, and that a new version
// resets the backoff. It verifies property P3 in docs/development/testing.md.
func TestRetryOfTheNewestOnly(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		p := newRejectingProxy(t, "a@1", "a@2")
		p.set(1, "listener a@1", "listener c@1")
		p.responses(5 * time.Minute)
		p.set(2, "listener a@2", "listener c@1")
		got, _ := p.responses(2 * time.Second) // rejected at 0 s and 1 s
		if !slices.Equal(got, []string{"+a@2", "+a@2"}) {
			t.Errorf("received %q", got)
		}
		p.set(3, "listener c@1")
		if got, _ := p.responses(time.Hour); !slices.Equal(got, []string{"-a"}) {
			t.Errorf("after the removal: received %q", got)
		}
		if got := p.fleet.Status()[0]; got.AckedRevision != 3 || len(got.Nacks) != 0 {
			t.Errorf("%+v", got)
		}
	})
}
