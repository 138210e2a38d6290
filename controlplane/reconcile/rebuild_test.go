package reconcile

import (
	"bytes"
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"runtime/debug"
	"slices"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// prepare computes an update that the test must push.
func (r *Reconciler) prepare(st *state.State, instances []string) (*update, error) {
	u, err := r.evaluate(st, instances)
	if err != nil {
		return nil, err
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	return u, r.complete(u)
}

// A pause stops an update in a function that reads the clock or the cache of resources.
type pause struct {
	cache    sync.Mutex
	function atomic.Pointer[string] // nil if no update is to be stopped
	reached  chan struct{}
	resume   chan struct{}
}

const (
	whileEvaluating = "(*Reconciler).evaluate("
	whileBuilding   = "(*rebuilding).build("
)

func newPause(r *Reconciler) *pause {
	p := &pause{reached: make(chan struct{}), resume: make(chan struct{})}
	r.pool.cache = xds.NewCache(p)
	r.cfg.Now = func() time.Time {
		p.check()
		return time.Now()
	}
	return p
}

func (p *pause) Lock() {
	p.check()
	p.cache.Lock()
}

func (p *pause) Unlock() { p.cache.Unlock() }

func (p *pause) check() {
	if f := p.function.Load(); f != nil && bytes.Contains(debug.Stack(), []byte(*f)) && p.function.CompareAndSwap(f, nil) {
		p.reached <- struct{}{}
		<-p.resume
	}
}

// update starts serving the newest state, and reports whether the update has stopped in the function. The first result
// resumes the update and waits for its end.
func (p *pause) update(m *testLoop, function string) (finish func(), stopped bool) {
	p.function.Store(&function)
	done := make(chan error)
	go func() { done <- m.update() }()
	ended := func(err error) {
		if p.function.Store(nil); err != nil {
			m.t.Error(err)
		}
	}
	select {
	case err := <-done:
		ended(err)
		return func() {}, false
	case <-p.reached:
		return func() {
			p.resume <- struct{}{}
			ended(<-done)
		}, true
	}
}

// wantAsAfterRestart checks that exactly the given proxies are connected, and have what a new server would send them.
func wantAsAfterRestart(m *testLoop, connected ...string) {
	m.t.Helper()
	fresh := newTestLoop(m.t, prometheus.NewRegistry())
	fresh.st, fresh.loop.cfg.MayIssue = m.st, m.loop.cfg.MayIssue
	if err := fresh.update(); err != nil {
		m.t.Fatal(err)
	}
	for _, id := range connected {
		fresh.loop.OnConnect(id)
	}
	versions := func(r *Reconciler) map[string]string {
		out := map[string]string{}
		for id, p := range r.outbox.outlets {
			for _, resource := range slices.Concat(p.parts.Resources.All(), p.parts.Secrets, []*xds.Resource{p.sent.gates}) {
				out[id+" "+resource.Type+" "+resource.Name] = resource.Version
			}
			out[id+" Blocks"] = fmt.Sprint(p.sent.blocks.Covers(p.blocks), p.blocks.Covers(p.sent.blocks))
		}
		for ref := range r.configs {
			out[ref.String()] = "configured"
		}
		return out
	}
	if diff := cmp.Diff(versions(fresh.loop), versions(m.loop)); diff != "" || len(m.loop.connected) != len(connected) {
		m.t.Fatalf("%d proxies are connected, want %v; their resources (-want +got):\n%s", len(m.loop.connected), connected, diff)
	}
}

// TestConnectDuringUpdate checks that proxies connect, reconnect and get a Block while an update makes no progress.
func TestConnectDuringUpdate(t *testing.T) {
	for name, function := range map[string]string{"evaluating": whileEvaluating, "building": whileBuilding} {
		t.Run(name, func(t *testing.T) {
			m := newBlockLoop(t)
			for n, id := range []string{"late", "ahead"} {
				m.enroll(id, "shop/late", fmt.Sprint("10.0.1.", n))
			}
			m.serve(m.st)
			m.loop.OnDisconnect("orders")
			p := newPause(m.loop)
			m.loop.OnConnect("orders")
			m.declare("Grant", "shop/late", "from: {workloads: [late]}, to: {services: [orders]}")
			m.enroll("new", "shop/cart", "10.0.0.3")
			elsewhere := map[string]uint64{"second": m.loop.served.state.Revision(), "ahead": m.st.Revision()}
			m.loop.cfg.RevisionElsewhere = func(id string) uint64 { return elsewhere[id] }
			finish, stopped := p.update(m.testLoop, function)
			if !stopped {
				t.Fatal("the update has not stopped")
			}

			ended, cancel := context.WithCancel(t.Context())
			cancel()
			if m.loop.AwaitUpdate(ended, "second") == nil {
				t.Error("a proxy from another server would lose the changes that have no revision, although no Block is waiting")
			}
			admitted := make(chan error)
			go func() { admitted <- m.loop.AwaitUpdate(t.Context(), "second") }()
			m.block("b", "workloads: [web]")
			if err := <-admitted; err != nil {
				t.Error(err)
			}
			m.loop.OnDisconnect("orders")
			for _, id := range []string{"orders", "second", "late"} {
				if err := m.loop.AwaitUpdate(ended, id); err != nil {
					t.Errorf("%s has to wait for the update", id)
				}
				m.loop.OnConnect(id)
			}
			m.want("after reconnecting", "orders", 1, "web")
			m.want("after failing over", "second", 1, "web")
			var waiting sync.WaitGroup
			for _, id := range []string{"new", "ahead"} {
				if m.loop.AwaitUpdate(ended, id) == nil {
					t.Errorf("%s would get a state that is too old for it", id)
				}
				waiting.Go(func() {
					if err := m.loop.AwaitUpdate(t.Context(), id); err != nil {
						t.Error(err)
					}
					m.loop.OnConnect(id)
				})
			}

			finish()
			waiting.Wait()
			m.want("after the update", "second", 1, "web")
			if c := m.loop.configs[m.loop.connected["late"].workload]; len(c.Destinations) != 1 {
				t.Errorf("a workload that connected during the update has %d destinations, want 1", len(c.Destinations))
			}
			m.serve(m.st)
			wantAsAfterRestart(m.testLoop, "orders", "second", "late", "new", "ahead")
		})
	}
}

// TestConnectBetweenUpdates checks that a proxy waits for an update that has not started yet if it needs that update.
func TestConnectBetweenUpdates(t *testing.T) {
	m := newBlockLoop(t)
	m.declare("Grant", "shop/late", "from: {workloads: [late]}, to: {services: [orders]}")
	m.enroll("new", "shop/cart", "10.0.0.3")
	elsewhere := map[string]uint64{"second": m.st.Revision()}
	m.loop.cfg.RevisionElsewhere = func(id string) uint64 { return elsewhere[id] }
	m.loop.cfg.AppliedState = func() *state.State { return m.st }
	ended, cancel := context.WithCancel(t.Context())
	cancel()
	want := func(when string, waits bool) {
		t.Helper()
		for _, id := range []string{"new", "second"} {
			if got := m.loop.AwaitUpdate(ended, id) != nil; got != waits {
				t.Errorf("%s, %s waits: %t, want %t", when, id, got, waits)
			}
		}
	}
	want("before the update", true)
	m.serve(m.st)
	want("after the update", false)
	elsewhere["second"]++
	want("on a server that has not received the revision", false)
}

// TestRandomConnectsDuringUpdates checks that the result of an update does not depend on when proxies come and go.
func TestRandomConnectsDuringUpdates(t *testing.T) {
	const workloads, instances = 5, 10
	random := rand.New(rand.NewPCG(trial.Seed(t), 0))
	pick := func(options ...string) string { return options[random.IntN(len(options))] }
	workload := func() string { return fmt.Sprint("w", random.IntN(workloads)) }
	m := newPeerLoop(t)
	m.loop.cfg.MayIssue = func() error { return errors.New("no CA") }
	p := newPause(m.loop)
	declare := func(name string) {
		m.declare("Workload", "shop/"+name, fmt.Sprintf("serves: [{name: db, port: %s, protocol: %s}]", pick("81", "82"), pick("http", "tcp")))
	}
	for n := range workloads {
		declare(fmt.Sprint("w", n))
	}
	for n := range instances { // proxies with and without an agent need different resources
		m.enroll(fmt.Sprint("i", n), fmt.Sprint("shop/w", n%workloads), fmt.Sprint("10.0.0.", n+1), func(i *logv1.Instance) { i.Agent = n%3 > 0 })
	}
	m.step()
	var connected [instances]bool
	toggle := func(n int) {
		if connected[n] = !connected[n]; connected[n] {
			m.loop.OnConnect(fmt.Sprint("i", n))
		} else {
			m.loop.OnDisconnect(fmt.Sprint("i", n))
		}
	}
	stops := map[string]bool{}
	for step := range trial.ByTier(t, 60, 400) {
		switch random.IntN(6) {
		case 0:
			declare(workload())
		case 1:
			m.declare("Block", "shop/"+pick("a", "b"), "workloads: ["+workload()+"], reason: r")
		case 2:
			m.declare("Exception", "shop/open", fmt.Sprintf(`finding: plaintext, subject: "%s:db", peers: [10.0.0.0/24], owner: o, reason: r, until: %q`,
				workload(), time.Now().Add(time.Hour).UTC().Format(time.RFC3339)))
		case 3:
			m.enroll(fmt.Sprint("idle", step), "shop/"+workload(), fmt.Sprint("10.0.0.", 100+step%100))
		default:
			m.declare("Grant", "shop/"+pick("a", "b", "c"), fmt.Sprintf("from: {%s}, to: {services: [%s]}", pick("workloads: ["+workload()+"]", "namespaces: [shop]"), workload()))
		}
		function := pick(whileEvaluating, whileBuilding, whileBuilding)
		finish, stopped := p.update(m.testLoop, function)
		stops[function] = stops[function] || stopped
		for range random.IntN(8) {
			toggle(random.IntN(instances))
		}
		var racing sync.WaitGroup
		racing.Go(m.loop.tick)
		for _, n := range random.Perm(instances)[:random.IntN(5)] {
			times := 1 + random.IntN(6)
			racing.Go(func() {
				for range times {
					toggle(n)
				}
			})
		}
		finish()
		racing.Wait()
		var ids []string
		for n := range instances {
			if connected[n] {
				ids = append(ids, fmt.Sprint("i", n))
			}
		}
		wantAsAfterRestart(m.testLoop, ids...)
	}
	if !stops[whileEvaluating] || !stops[whileBuilding] {
		t.Errorf("updates have stopped in %v, want both functions", stops)
	}
}
