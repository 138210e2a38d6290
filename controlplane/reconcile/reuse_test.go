package reconcile

import (
	"reflect"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

func newLoopWithGrant(t *testing.T) *peerLoop {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/orders", "serves: [{name: http, port: 8080, protocol: http}]")
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders], methods: [GET]}")
	m.enroll("orders", "shop/orders", "10.0.0.1")
	m.step()
	return m
}

// TestCompiledByValidation checks that the configurations from a validation equal those that the Reconciler compiles,
// and that the Reconciler uses them unless there is a shadow proposal.
func TestCompiledByValidation(t *testing.T) {
	for _, proposal := range []bool{false, true} {
		m := newLoopWithGrant(t)
		if proposal {
			m.apply(&logv1.Entry{Op: &logv1.Entry_Propose{Propose: &logv1.Propose{Namespaces: []string{"shop"}}}})
		}
		evaluate := func() *servedState {
			s, err := newServedState(m.loop.cfg.Views, m.st, time.Now(), m.loop.cfg.Logger)
			if err != nil {
				t.Fatal(err)
			}
			return s
		}
		without := evaluate()
		all, compiled := without.index.AllWorkloads(without.index), view.NewCompiled(without.view, without.at)
		if _, err := compiled.Affected(without.view, without.view, all, func(spec.Ref) bool { return true }, nil); err != nil {
			t.Fatal(err)
		}
		m.loop.cfg.Views.SetCompiled(compiled)
		with := evaluate()
		for _, ref := range all {
			want, _ := without.compile(ref)
			if got, err := with.compile(ref); err != nil || !reflect.DeepEqual(got, want) {
				t.Errorf("%s: got %+v, %v, want %+v", ref, got, err, want)
			}
			if unused := compiled.Take(ref, m.st.VirtualAddress) != nil; unused != proposal {
				t.Errorf("%s: the configuration is unused: %t, want %t", ref, unused, proposal)
			}
		}
	}
}

// TestGrantKeepsEndpoints checks that a changed Grant rebuilds endpoints only together with another change.
func TestGrantKeepsEndpoints(t *testing.T) {
	m := newLoopWithGrant(t)
	rebuilds := func(method string, want int) {
		t.Helper()
		m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders], methods: ["+method+"]}")
		u, err := m.loop.prepare(m.st, m.changed.InstanceIDs)
		if err != nil {
			t.Fatal(err)
		}
		if got := len(u.endpoints()); got != want {
			t.Errorf("the endpoints of %d clusters were rebuilt, want %d", got, want)
		}
		m.changed = state.Changes{}
		m.loop.push(u)
	}
	rebuilds("PUT", 0)
	m.withdraw("orders")
	rebuilds("GET", 1)
	m.declare("Workload", "shop/orders", "serves: [{name: http, port: 8081, protocol: http}]")
	rebuilds("PUT", 1)
}
