package reconcile

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// TestStuck checks that the Reconciler serves no part of a revision that it cannot read (CVE-2022-24687). It
// must keep serving the last readable revision, report the problem in a metric, and recover at the next
// readable revision.
func TestStuck(t *testing.T) {
	metrics := prometheus.NewRegistry()
	m := newTestLoop(t, metrics)
	serves := func(revision uint64, stuck float64) {
		t.Helper()
		if err := m.update(); err != nil {
			t.Fatal(err)
		}
		if got, _ := m.loop.Served(); got != revision || m.loop.cfg.Fleet.Revision() != revision {
			t.Errorf("revision %d is served, and the fleet has %d, want %d", got, m.loop.cfg.Fleet.Revision(), revision)
		}
		families, err := metrics.Gather()
		if err != nil || len(families) != 1 || families[0].GetName() != "zt_controlplane_stuck" {
			t.Fatalf("metrics: %v, %v", families, err)
		}
		if got := families[0].Metric[0].Gauge.GetValue(); got != stuck {
			t.Errorf("stuck is %v, want %v", got, stuck)
		}
	}
	if err := m.update(); err != nil {
		t.Fatal(err)
	}
	if _, ok := m.loop.Served(); ok {
		t.Error("a state before the first entry is served")
	}
	m.begin()
	m.put("Workload", "web", "spec: {}")
	good := m.st.Revision()
	serves(good, 0)
	m.putDocument("Workload", "web", []byte("written by a newer version"))
	serves(good, 1)
	m.apply(&logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{Id: "s"}}}})
	serves(good, 1)
	m.put("Workload", "web", "spec: {}")
	serves(m.st.Revision(), 0)
}

// testLoop is a Reconciler with its own fleet, and the state that a test has built.
type testLoop struct {
	t       testing.TB
	loop    *Reconciler
	st      *state.State
	changed state.Changes // changes since the last call to update
	index   uint64
}

func newTestLoop(t testing.TB, metrics prometheus.Registerer) *testLoop {
	t.Helper()
	quiet := slog.New(slog.DiscardHandler)
	fleet := serve.New(serve.Config{
		Retain: true, Logger: quiet, Authorize: func(context.Context) (string, error) { return "", errors.New("nobody") },
	})
	t.Cleanup(fleet.Close)
	return &testLoop{t: t, st: state.New(), loop: New(Config{
		Fleet: fleet, Views: view.NewCache(), Logger: quiet, Now: time.Now, Metrics: metrics,
		MayIssue: func() error { return nil }, ForgetShadow: func(string) {},
		Hosts: resolve.New(resolve.Config{Publish: fleet.SetEndpoints, Logger: quiet, Now: time.Now, Metrics: prometheus.NewRegistry()}),
	})}
}

// begin applies the first entry of a cluster.
func (m *testLoop) begin() {
	m.t.Helper()
	m.apply(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, Admin: &logv1.Admin{Name: "a", Role: "admin"}}}})
}

func (m *testLoop) apply(e *logv1.Entry) {
	m.t.Helper()
	m.index++
	e.Format, e.When = state.Format, timestamppb.Now()
	next, result := state.Apply(m.st, m.index, e)
	if result.Err != nil {
		m.t.Fatal(result.Err)
	}
	m.st, m.changed = next, m.changed.Union(result.Changed)
}

// update calls OnState, as the store's watch would.
func (m *testLoop) update() error {
	changed := m.changed
	m.changed = state.Changes{}
	return m.loop.OnState(m.st, changed)
}

// put applies a document in namespace shop.
func (m *testLoop) put(kind, name, body string) {
	m.t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "f", Content: fmt.Appendf(nil,
		"apiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: shop, name: %s}\n%s\n", kind, name, body)}})
	if len(problems) > 0 {
		m.t.Fatal(problems)
	}
	m.putDocument(kind, name, spec.Canonical(docs[0]))
}

// putDocument applies raw bytes, which need not be a valid document.
func (m *testLoop) putDocument(kind, name string, document []byte) {
	m.t.Helper()
	m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: m.st.Revision(), Puts: []*logv1.Put{
		{Key: &logv1.Key{Kind: kind, Namespace: "shop", Name: name}, Document: document},
	}}}})
}

// TestAnyHostFeatures checks that a proxy stays served in every interception mode, even if it claims a
// combination of features that no agent has.
func TestAnyHostFeatures(t *testing.T) {
	m := newMeshLoop(t, 1)
	for n := range 32 {
		features := xds.Features{CutsSilent: n&1 > 0, InternalListeners: n&2 > 0, Intercepts: n&4 > 0, SPIRE: n&8 > 0, Pod: n&16 > 0}
		m.loop.connected["s000-0"].features = features
		for _, mode := range []string{"mesh", "all", "all, otherDestinations: refuse"} {
			m.put("Workload", m.name(0), "spec: {serves: [{name: http, port: 8080, protocol: http}], intercept: "+mode+"}")
			if m.serve(); m.loop.connected["s000-0"] == nil {
				t.Fatalf("a proxy with the features %+v was disconnected in mode %q", features, mode)
			}
		}
		m.loop.OnDisconnect("s000-0")
		m.loop.OnDisconnect("s000-1") // discards the prepared resources
		m.loop.OnConnect("s000-0")
	}
}

// TestOneProxyCannotStopTheOthers checks that later revisions are still served if the resources of one proxy
// cannot be built.
func TestOneProxyCannotStopTheOthers(t *testing.T) {
	m := newMeshLoop(t, 2)
	m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: "s000-0", Address: "not an address"}}})
	m.grant(1, "PUT")
	m.serve()
	for id, want := range map[string]bool{"s000-0": false, "s000-1": true, "s001-0": true} {
		if got := m.loop.connected[id] != nil; got != want {
			t.Errorf("%s is connected: %t, want %t", id, got, want)
		}
	}
}

// TestDestinationIsNoTCPService checks that a request is never attributed to a TCP service that declares the
// same host as the service that received the request.
func TestDestinationIsNoTCPService(t *testing.T) {
	r := &Reconciler{}
	r.index.Store(servedAt(t, stateOf(t, `
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: shop, name: pay}, spec: {external: {hosts: [api.pay.example], port: 443}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: pay}, spec: {from: {workloads: [web]}, to: {services: [pay]}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Service, metadata: {namespace: bank, name: pay}, spec: {external: {hosts: [api.pay.example], port: 443, protocol: tcp}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: bank, name: pay}, spec: {from: {workloads: [shop/web]}, to: {services: [pay]}}}
`, ""), gateStart).index)
	if service, _, _ := r.Destination("shop/web", xds.EgressPort, "api.pay.example"); service != "shop/pay" {
		t.Errorf("the request was attributed to %q, want shop/pay", service)
	}
}
