package reconcile

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

var gateStart = time.Date(2026, 1, 2, 3, 4, 5, 0, time.UTC)

// testLog is a state and the index of its last entry.
type testLog struct {
	t     *rapid.T
	state *state.State
	index uint64
}

func (l *testLog) apply(when time.Time, e *logv1.Entry) {
	l.index++
	e.Format, e.When = state.Format, timestamppb.New(when)
	next, r := state.Apply(l.state, l.index, e)
	if r.Err != nil {
		l.t.Fatal(r.Err)
	}
	l.state = next
}

// newLog returns the log of a new cluster.
func newLog(t *rapid.T) *testLog {
	l := &testLog{t: t, state: state.New()}
	l.apply(gateStart, &logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Admin: &logv1.Admin{Name: "a", Role: "admin"},
	}}})
	return l
}

// replaceAll replaces all documents.
func (l *testLog) replaceAll(when time.Time, docs []*spec.Document) {
	op := &logv1.Apply{ValidatedAt: l.state.Revision()}
	for d := range l.state.Documents("", "") {
		op.Deletes = append(op.Deletes, &logv1.Key{Kind: d.Key.Kind, Namespace: d.Key.Namespace, Name: d.Key.Name})
	}
	for _, d := range docs {
		k := d.Key()
		op.Puts = append(op.Puts, &logv1.Put{Key: &logv1.Key{Kind: k.Kind, Namespace: k.Namespace, Name: k.Name}, Document: spec.Canonical(d)})
	}
	l.apply(when, &logv1.Entry{Op: &logv1.Entry_Apply{Apply: op}})
}

var gateFields = cmp.AllowUnexported(closedGate{})

// gatesByKey holds closed gates by workload and runtime key.
type gatesByKey map[string]map[string]closedGate

// byKey lists each gate of g. It fails the test if a gate is in several closures.
func byKey(t *rapid.T, g gates) gatesByKey {
	out := gatesByKey{}
	for w, list := range g {
		out[w] = map[string]closedGate{}
		for _, c := range list {
			for _, key := range xds.GateKeys(w, c.port, c.callers) {
				if _, twice := out[w][key]; twice {
					t.Fatalf("%s has the gate %s twice: %v", w, key, list)
				}
				out[w][key] = c.closedGate
			}
		}
	}
	return out
}

// observer simulates a server that sees only some of the states in a log.
type observer struct {
	gates     gates
	lastView  *view.View
	lastState *state.State
	at        time.Time
}

func newObserver(st *state.State) *observer {
	return &observer{gates: gates{}, lastView: view.New("shop.example"), lastState: st}
}

// observe updates the observer's gates for state st at time now.
func (k *observer) observe(st *state.State, v *view.View, now time.Time) {
	var keys []spec.Key
	for _, key := range state.Diff(k.lastState, st).Keys {
		keys = append(keys, spec.Key(key))
	}
	k.at = k.gates.replay(st, k.lastView, v, k.lastState.Revision(), keys, k.at, now)
	k.lastView, k.lastState = v, st
}

// TestGatesFromHistory checks that a newly started server and a server that skipped some states both close
// the same gates as a server that saw every state.
func TestGatesFromHistory(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		l := newLog(t)
		views := view.NewCache()
		now := gateStart
		always, sometimes, started := newObserver(l.state), newObserver(l.state), newObserver(l.state)
		var v *view.View
		for range rapid.IntRange(1, 6).Draw(t, "revisions") {
			now = now.Add(time.Duration(rapid.IntRange(1, 3600).Draw(t, "seconds")) * time.Second)
			l.replaceAll(now, specgen.Valid(t))
			var err error
			if v, err = views.At(l.state); err != nil {
				t.Fatal(err)
			}
			always.observe(l.state, v, now)
			if rapid.Bool().Draw(t, "looks") {
				sometimes.observe(l.state, v, now)
			}
		}
		now = now.Add(time.Duration(rapid.IntRange(0, 7200).Draw(t, "later")) * time.Second)
		for _, k := range []*observer{always, sometimes, started} {
			k.observe(l.state, v, now)
		}
		if diff := cmp.Diff(byKey(t, always.gates), byKey(t, sometimes.gates), gateFields); diff != "" {
			t.Errorf("gates (-saw all states +saw some states):\n%s", diff)
		}
		if diff := cmp.Diff(byKey(t, always.gates), byKey(t, started.gates), gateFields); diff != "" {
			t.Errorf("gates (-saw all states +has just started):\n%s", diff)
		}
		for w, keys := range always.gates {
			if len(keys) == 0 {
				t.Errorf("%s has an entry without gates", w)
			}
		}
	})
}

// TestGatesByTheirMeaning checks that a gate is closed if and only if its caller has lost access and may
// still have an open connection. The result must not depend on when a server observes the state. The test
// computes the expected gates by evaluating every pair at every time at which access can change.
func TestGatesByTheirMeaning(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		l := newLog(t)
		views := view.NewCache()
		k := newObserver(l.state)
		want := pairHistory{pairs: map[policy.Pair]*pairState{}}
		now := gateStart
		var v *view.View
		for range rapid.IntRange(1, 8).Draw(t, "revisions") {
			next := now.Add(time.Duration(rapid.IntRange(0, 45*60).Draw(t, "seconds")) * time.Second)
			want.advance(v, now, next)
			now = next
			l.replaceAll(now, timedDocuments(t, now))
			var err error
			if v, err = views.At(l.state); err != nil {
				t.Fatal(err)
			}
			want.evaluate(v.Index, now)
			for range rapid.IntRange(0, 2).Draw(t, "looks") {
				k.observe(l.state, v, now)
				next := now.Add(time.Duration(rapid.IntRange(0, 10*60).Draw(t, "more seconds")) * time.Second)
				want.advance(v, now, next)
				now = next
			}
		}
		started := newObserver(state.New())
		for name, k := range map[string]*observer{"a server that was running": k, "a server that has just started": started} {
			k.observe(l.state, v, now)
			if diff := cmp.Diff(want.closed(now), byKey(t, k.gates), gateFields); diff != "" {
				t.Errorf("gates of %s at %v (-want +got):\n%s", name, now, diff)
			}
		}
	})
}

// pairHistory computes the expected gates from the access history of each caller and port pair.
type pairHistory struct{ pairs map[policy.Pair]*pairState }

type pairState struct {
	admitted bool
	closed   closedGate // zero if the gate is open
}

// advance evaluates the pairs at each full minute in the interval (after, to]. The documents from
// timedDocuments take effect and expire only at full minutes.
func (m pairHistory) advance(v *view.View, after, to time.Time) {
	for at := after.Truncate(time.Minute).Add(time.Minute); v != nil && !at.After(to); at = at.Add(time.Minute) {
		m.evaluate(v.Index, at)
	}
}

// evaluate records which pairs have access at the given time.
func (m pairHistory) evaluate(ix *policy.Index, at time.Time) {
	unexpired, _ := ix.WithoutExpired(at)
	for _, port := range []string{"http", "raw"} {
		for _, caller := range append([]string{"orders"}, callerNames...) {
			p := policy.Pair{Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: port, SourceID: policy.ID("shop.example", spec.Ref{Namespace: "shop", Name: caller})}
			had := m.pairs[p]
			if had == nil {
				had = &pairState{}
				m.pairs[p] = had
			}
			admitted := ix.Admits(p.Service, p.Port, p.SourceID, at)
			switch {
			case admitted:
				had.closed = closedGate{}
			case had.admitted && port == "http" && unexpired.HasGrant(p.Service, p.Port, p.SourceID):
				had.closed = closedGate{since: at, brief: true}
			case had.admitted:
				had.closed = closedGate{since: at}
			}
			had.admitted = admitted
		}
	}
}

// closed returns the gates that must be closed.
func (m pairHistory) closed(now time.Time) gatesByKey {
	out := gatesByKey{}
	for p, w := range m.pairs {
		if age := now.Sub(w.closed.since); age < 24*time.Hour+5*time.Minute {
			w.closed.reopened = w.closed.brief && age >= time.Minute
			service := p.Service.String()
			if out[service] == nil {
				out[service] = map[string]closedGate{}
			}
			out[service][xds.GateKey(p.Service.String(), p.Port, p.SourceID)] = w.closed
		}
	}
	return out
}

var (
	callerNames = []string{"cart", "web"}
	blockNames  = []string{"b1", "b2"}
)

// timedDocuments returns a callee, up to two callers, and grants and Blocks that take effect and expire at
// full minutes close to now.
func timedDocuments(t *rapid.T, now time.Time) []*spec.Document {
	doc := func(kind, name string, rest any) *spec.Document {
		d := &ztv1.Document{ApiVersion: spec.APIVersion, Kind: kind, Metadata: &ztv1.Metadata{Namespace: "shop", Name: name}}
		switch rest := rest.(type) {
		case *ztv1.Workload:
			d.Spec = &ztv1.Document_Workload{Workload: rest}
		case *ztv1.Grant:
			d.Spec = &ztv1.Document_Grant{Grant: rest}
		case *ztv1.Block:
			d.Spec = &ztv1.Document_Block{Block: rest}
		}
		return &spec.Document{Document: d}
	}
	minute := func(label string) time.Time {
		return now.Truncate(time.Minute).Add(time.Duration(rapid.IntRange(-5, 30).Draw(t, label)) * time.Minute)
	}
	docs := []*spec.Document{doc(spec.KindWorkload, "orders", &ztv1.Workload{Serves: []*ztv1.Port{
		{Name: "http", Port: 8080, Protocol: "http"}, {Name: "raw", Port: 9000, Protocol: "tcp"},
	}})}
	for _, name := range callerNames {
		if rapid.IntRange(0, 9).Draw(t, "gone") > 0 {
			docs = append(docs, doc(spec.KindWorkload, name, &ztv1.Workload{}))
		}
	}
	for i := range rapid.IntRange(0, 4).Draw(t, "grants") {
		g := &ztv1.Grant{
			From: &ztv1.Caller{}, To: &ztv1.Target{Services: []string{"orders"}, Ports: []string{rapid.SampledFrom([]string{"http", "raw"}).Draw(t, "port")}},
		}
		if rapid.Bool().Draw(t, "any") {
			g.From.AnyWorkload = true
		} else {
			g.From.Workloads = []string{rapid.SampledFrom(callerNames).Draw(t, "caller")}
		}
		if rapid.Bool().Draw(t, "ends") {
			g.Until = timestamppb.New(minute("until"))
		}
		if rapid.Bool().Draw(t, "recurs") {
			start := minute("start")
			g.When = &ztv1.When{Windows: []*ztv1.Window{{
				Zone: "UTC", Start: start.Format("15:04"), End: start.Add(time.Duration(rapid.IntRange(1, 30).Draw(t, "length")) * time.Minute).Format("15:04"),
			}}}
		}
		if rapid.IntRange(0, 4).Draw(t, "mode") == 0 {
			g.Mode = "shadow"
		}
		docs = append(docs, doc(spec.KindGrant, fmt.Sprintf("g%d", i), g))
	}
	for _, name := range blockNames {
		if rapid.Bool().Draw(t, "blocked") {
			b := &ztv1.Block{Reason: "test"}
			if rapid.Bool().Draw(t, "caller") {
				b.Workloads = []string{rapid.SampledFrom(callerNames).Draw(t, "blocked caller")}
			} else {
				b.Services = []string{"orders"}
			}
			if rapid.Bool().Draw(t, "ends") {
				b.Until = timestamppb.New(minute("until"))
			}
			docs = append(docs, doc(spec.KindBlock, name, b))
		}
	}
	return docs
}

// TestGatesOfOneGrant checks that removing a grant closes its gate until the grant is restored or gateHistory
// has passed.
func TestGatesOfOneGrant(t *testing.T) {
	docs, problems := spec.Parse([]spec.File{{Name: "f", Content: []byte(`
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: g}
spec: {from: {workloads: [web]}, to: {services: [orders]}}
`)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	grant := []spec.Key{docs[2].Key()}
	granted := policy.New("shop.example", docs)
	revoked := granted.With(nil, grant)
	key := xds.GateKey("shop/orders", "http", "spiffe://shop.example/ns/shop/sa/web")

	g := gates{}
	g.update(granted, revoked, grant, gateStart, gateStart)
	if diff := cmp.Diff([]string{key}, g.keys("shop/orders", false)); diff != "" {
		t.Errorf("closed (-want +got):\n%s", diff)
	}
	copied := g.clone()
	copied.update(revoked, granted, grant, gateStart, gateStart)
	if len(copied.keys("shop/orders", false)) != 0 {
		t.Error("the grant exists again, but the gate is still closed")
	}
	if len(g.keys("shop/orders", false)) != 1 {
		t.Error("a change of the clone changed the original")
	}
	if changed := g.expire(gateStart.Add(gateHistory - 1)); len(changed) != 0 {
		t.Errorf("gates opened too early: %v", changed)
	}
	if diff := cmp.Diff([]string{"shop/orders"}, g.expire(gateStart.Add(gateHistory))); diff != "" {
		t.Errorf("opened after gateHistory (-want +got):\n%s", diff)
	}
	if len(g) != 0 {
		t.Errorf("gates left: %v", g)
	}
}

// TestGatesOfABlock checks that an HTTP port closes a blocked caller's gate only for blockHold. The gate must
// stay closed for a proxy that was disconnected during that time.
func TestGatesOfABlock(t *testing.T) {
	g := gates{"shop/orders": {{closedGate: closedGate{since: gateStart, brief: true}, port: "http", callers: []string{"spiffe://shop.example/ns/shop/sa/web"}}}}
	if diff := cmp.Diff([]string{"shop/orders"}, g.expire(gateStart.Add(blockHold))); diff != "" {
		t.Errorf("opened after blockHold (-want +got):\n%s", diff)
	}
	if connected, returning := len(g.keys("shop/orders", false)), len(g.keys("shop/orders", true)); connected != 0 || returning != 1 {
		t.Errorf("gates closed for connected proxies: %d, want 0; for one that connects again: %d, want 1", connected, returning)
	}
	if changed := g.expire(gateStart.Add(gateHistory)); len(changed) != 0 || len(g) != 0 {
		t.Errorf("after gateHistory: changed %v, left %v, want none", changed, g)
	}
}

// TestUnblockWhileCatchingUp checks that removing an old Block opens its gate at a proxy that has just connected, although the
// gate has already reopened for all other proxies.
func TestUnblockWhileCatchingUp(t *testing.T) {
	m := &openFleet{peerLoop: newPeerLoop(t)}
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/orders", "serves: [{name: http, port: 80, protocol: http}]")
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders]}")
	m.enroll("orders", "shop/orders", "10.0.0.2")
	m.declare("Block", "shop/b", "workloads: [web], reason: stolen")
	m.step()
	m.loop.gates.expire(m.loop.gatesUntil.Add(blockHold + time.Second))
	m.loop.OnConnect("orders")
	closed := func() []string { return xds.ClosedGates(m.loop.outbox.outlets["orders"].parts.Gates) }
	if len(closed()) != 1 || m.loop.gates.count("shop/orders") != 0 {
		t.Fatalf("the new proxy has the closed gates %q, want the one that is open for other proxies", closed())
	}
	m.remove("Block", spec.Ref{Namespace: "shop", Name: "b"})
	if m.step(); len(closed()) > 0 {
		t.Errorf("the Block is gone, but the proxy has the closed gates %q", closed())
	}
}
