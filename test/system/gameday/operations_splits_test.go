//go:build system

package gameday

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"maps"
	"net/http"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
)

const (
	booksRoute = "ServiceRoute bank/books"

	// The applications of the two instances of bank/books.
	stablePort, canaryPort = "bank/ledger:http", "bank/canary:http"
)

// backends is one way to name the two instances of bank/books in a route.
type backends struct{ stable, canary string }

var (
	bySubset   = backends{"service: books", "service: books, subset: preview"}
	byWorkload = backends{"service: ledger", "service: canary"}
)

// A split divides the requests for bank/books, both in a ServiceRoute and in an EdgeRoute.
type split struct {
	backends
	percent int // the canary's share
}

var (
	// noSplit has no ServiceRoute, so either instance may get any request.
	noSplit = &split{}
	splits  = []*split{
		noSplit,
		{bySubset, 0},
		{bySubset, 25},
		{bySubset, 50},
		{bySubset, 100},
		{byWorkload, 0},
		{byWorkload, 25},
		{byWorkload, 50},
		{byWorkload, 100},
	}
)

func (s *split) documents() zttest.Documents {
	rules, serviceRoute := "rules: [{to: [{service: books}]}]", ""
	if s != noSplit {
		to := fmt.Sprintf("to: [{%s, weight: %d}, {%s, weight: %d}]", s.stable, 100-s.percent, s.canary, s.percent)
		rules = fmt.Sprintf("rules: [{headers: {x-tester: [canary]}, to: [{%s}]}, {paths: [/home/stuck], %s, timeout: 50ms}, {%[2]s, retry: {statuses: [500]}}]", s.canary, to)
		serviceRoute = "{service: books, " + rules + "}"
	}
	return zttest.Documents{booksRoute: serviceRoute, "EdgeRoute bank/books": "{gateways: [edge/public], hosts: [" + booksHost + "], " + rules + "}"}
}

func (s *split) String() string {
	if s == noSplit {
		return "no split"
	}
	return fmt.Sprintf("%d%% to {%s}", s.percent, s.canary)
}

// split returns the split that the spec files have.
func (s state) split() *split {
	return filter(splits, func(x *split) bool { return x.documents()[booksRoute] == s.documents[booksRoute] })[0]
}

func (w *world) toBooks(caller *edgefleet.Instance) path {
	via := path{caller: caller, members: []string{w.ledger.Workload, w.canary.Workload}, service: "bank/books", port: "http", host: "books.bank.mesh"}
	if via.public() {
		via.host, via.credential = booksHost, mainCertificate
	}
	return via
}

// startSplit returns an operation that gives the canary only the testers' requests, and then a share of the others.
func startSplit(b backends) func(*day) {
	return func(d *day) {
		d.setSplit(split{b, 0})
		d.setSplit(split{b, pick(d, 25, 50, 100)})
	}
}

// completeSplit sends all requests to the canary, and then deletes the ServiceRoute.
func (d *day) completeSplit() {
	b := d.split().backends
	if d.split() == noSplit {
		b = pick(d, bySubset, byWorkload)
	}
	d.setSplit(split{b, 100})
	d.setSplit(*noSplit)
}

func (d *day) setSplit(to split) {
	if to != *d.split() {
		d.do(d.applying(filter(splits, func(s *split) bool { return *s == to })[0].documents()))
	}
}

func (d *day) pauseSplitCaller() {
	to := pick(d, filter(splits, func(s *split) bool { return s != d.split() })...)
	d.do(d.applying(to.documents()).pausing(pick(d, d.clerk, d.gateway)))
}

// changeSplit starts the load if the next command changes the split. Call the result as soon as ztctl confirms that command.
// It checks the fifth invariant, which the probes and the bystanders then keep checking.
func (d *day) changeSplit() (confirm func()) {
	from, to := d.confirmed.Load(), d.split()
	if from == to {
		return func() {}
	}
	d.journal.note("  from %s to %s", from, to)
	d.confirmed.Store(nil)
	reconnect := d.excuse(func(b *bystander) bool { return b.verified && b.via.host == booksHost && to.dropsServiceOf(from) })
	load := filter(d.bystanders, func(b *bystander) bool { return b.load })
	var senders sync.WaitGroup
	for _, b := range load {
		senders.Go(func() {
			// A bystander keeps its first failure.
			for left := 20; left > 0 && b.call(d.T.Context()) == nil; time.Sleep(2 * time.Millisecond) {
				if d.confirmed.Load() == to {
					left--
				}
			}
		})
	}
	return sync.OnceFunc(func() {
		d.confirmed.Store(to)
		senders.Wait()
		reconnect()
		d.checkBystanders()
		for _, b := range load {
			if err := d.checkRules(b.via, to); err != nil {
				d.failf("%s does not follow the confirmed rules (%s): %v", b.via.caller.Workload, to, err)
			}
		}
	})
}

// dropsServiceOf reports whether a service that has a share in an earlier split has none in this one. A gateway then ends its
// event streams to that service. A change between subsets of one service ends none.
func (s *split) dropsServiceOf(earlier *split) bool {
	if s.backends == byWorkload && earlier.backends == byWorkload {
		return len(s.shares()) == 1
	}
	return s.backends == byWorkload || earlier.backends == byWorkload
}

// checkRules checks that a caller has the timeout and the retries of a split, or no retries if there is no split.
func (d *day) checkRules(via path, s *split) error {
	ctx, cancel := context.WithTimeout(d.T.Context(), patience)
	defer cancel()
	transport := d.keepAlive(ctx)
	expect := func(method, target string, status int) error {
		resp, err := open(transport, via.newRequest(ctx, method, target+"?"+rand.Text()), status)
		if err != nil {
			return fmt.Errorf("%s %s: got %w, want the status %d", method, target, err, status)
		}
		return resp.Body.Close()
	}
	if s == noSplit {
		return expect(http.MethodGet, "/home/flaky", http.StatusInternalServerError)
	}
	return errors.Join(
		expect(http.MethodGet, "/home/flaky", http.StatusOK),
		expect(http.MethodPost, "/home/flaky", http.StatusInternalServerError),
		expect(http.MethodGet, "/home/stuck", http.StatusGatewayTimeout))
}

// splitRequests sends an ordinary request and a tester's request in each call. It is connected once every backend with a
// share responds, because after a restart, one response does not show that the restarted instance is back.
func (d *day) splitRequests(ctx context.Context, via path) (func() error, error) {
	transport := d.keepAlive(ctx)
	get := func(headers ...string) (result, error) {
		return fetch(transport, via.newRequest(ctx, http.MethodGet, "/home/page", headers...))
	}
	return func() error {
		s := d.confirmed.Load()
		ordinary, err := get()
		tester, testerErr := get("X-Tester", "canary")
		if err = errors.Join(err, testerErr); err != nil || !s.binds() || s != d.confirmed.Load() {
			return err
		}
		if tester.Port != canaryPort {
			return fmt.Errorf("a tester's request reached %s, want only %s", tester.Port, canaryPort)
		}
		return s.checkWeight(ordinary)
	}, d.confirmed.Load().checkShares(func() (result, error) { return get() })
}

// binds reports whether a split, which may be nil, restricts the instances that requests reach.
func (s *split) binds() bool { return s != nil && s != noSplit }

// shares returns the positive weights, by application.
func (s *split) shares() map[string]int {
	shares := map[string]int{stablePort: 100 - s.percent, canaryPort: s.percent}
	maps.DeleteFunc(shares, func(_ string, weight int) bool { return weight == 0 })
	return shares
}

func (s *split) checkWeight(r result) error {
	if s.shares()[r.Port] == 0 {
		return fmt.Errorf("a request reached %s, want none because its weight is 0 (%s)", r.Port, s)
	}
	return nil
}

// checkShares sends requests until each backend with a positive weight has responded. No other backend may respond.
func (s *split) checkShares(send func() (result, error)) error {
	if !s.binds() {
		return nil
	}
	const limit = 100 // misses a share of 25% less than once in 10^12 times
	missing := s.shares()
	for range limit {
		r, err := send()
		if err == nil {
			err = s.checkWeight(r)
		}
		if delete(missing, r.Port); err != nil || len(missing) == 0 {
			return err
		}
	}
	return fmt.Errorf("none of %d requests reached the backends with the weights %v", limit, missing)
}
