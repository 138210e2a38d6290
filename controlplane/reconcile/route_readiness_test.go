package reconcile

import (
	"crypto/sha256"
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/internal/proxystatus"
	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

func TestUnreadyBackends(t *testing.T) {
	const stable, canary, blue = "192.0.2.10", "192.0.2.11", "192.0.2.12"
	m := newPodLoop(t)
	m.addPod("orders", canary)
	m.addPod("orders", blue)
	m.selectPod(blue, true, "orders", "blue")
	m.putService(nil)
	m.putService(canaryService)
	m.put("ServiceRoute", "orders", `spec: {service: orders, ports: [old], rules: [{to: [{service: orders, weight: 9},
  {service: orders, subset: orders-canary}, {service: orders, subset: blue, weight: 0}]}]}`)
	expect := func(step, want string) {
		t.Helper()
		m.advance()
		c := m.loop.configs[m.loop.connected[routedCaller].workload]
		call := c.Kubernetes.Calls[slices.IndexFunc(c.Kubernetes.Calls, func(k xds.KubernetesCall) bool { return k.Name == clusterIPSet })]
		for _, route := range []xds.ServiceRoute{c.Destinations[0].Routes[0], call.To.Routes[0]} {
			var idle []string
			for _, to := range route.Rules[0].Idle {
				idle = append(idle, fmt.Sprint(to.Subset, "=", to.Weight))
			}
			if got := strings.Join(idle, " "); got != want {
				t.Errorf("%s: the calls to %s have the idle backends %q, want %q", step, route.Endpoints, got, want)
			}
		}
	}
	expect("an empty subset", "orders-canary=1")
	m.selectPod(canary, true, "orders", "orders-canary")
	expect("a ready canary", "")
	m.selectPod(canary, false, "orders", "orders-canary")
	expect("a canary that is not ready", "orders-canary=1")
	m.selectPod(canary, true, "orders", "orders-canary")
	expect("a canary that is ready again", "")

	report := func(status *ztv1.HeldProxy, instances ...string) {
		m.loop.followApplications(func(id string) (*ztv1.HeldProxy, bool) {
			if slices.Contains(instances, id) {
				return status, status == nil
			}
			return &ztv1.HeldProxy{}, false
		})
	}
	stopped := &ztv1.HeldProxy{Proxy: &ztv1.Proxy{NotListening: []string{"old"}}}
	report(stopped, canary)
	expect("an application that is not listening", "orders-canary=1")
	report(nil, canary)
	expect("its proxy changes servers", "orders-canary=1")
	report(&ztv1.HeldProxy{Applications: []*ztv1.ApplicationReport{{Port: "old", NotReady: true}}}, stable)
	expect("a failing healthPath", "=9")
	report(&ztv1.HeldProxy{Proxy: &ztv1.Proxy{NotListening: []string{"new"}}}, canary)
	expect("another port", "")
	report(stopped, stable, canary)
	expect("only the backend with the weight 0 is ready", "")
	report(nil)

	m.selectPod(stable, true, "orders", "blue")
	expect("a backend that would fall back to the weight 0", "=9")
}

// enrollCanary enrolls a VM in the subset orders-canary.
func (m *podLoop) enrollCanary(id string) {
	hash := sha256.Sum256([]byte(id))
	m.apply(&logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: id, SecretHash: hash[:], Workload: "shop/orders", Expires: timestamppb.New(time.Now().Add(time.Hour)),
	}}}})
	m.apply(&logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: id, SecretHash: hash[:], Instance: &logv1.Instance{
		Id: id, Workload: "shop/orders", Address: id, EgressAddress: "127.0.0.1", Agent: true, KeyHash: hash[:], Subset: "orders-canary",
		State: logv1.InstanceState_INSTANCE_STATE_SERVING,
	}}}})
	m.advance()
}

func (m *podLoop) idleBackends() []xds.Backend {
	return m.loop.configs[m.loop.connected[routedCaller].workload].Destinations[0].Routes[0].Rules[0].Idle
}

// TestWeightAfterStart checks that an instance that has started since the last tick gets its new share at once.
func TestWeightAfterStart(t *testing.T) {
	m := newPodLoop(t)
	m.splitOrders(0)
	m.advance()
	m.enrollCanary("192.0.2.11")
	m.loop.status.Store(new(proxystatus.Source(func(string) (*ztv1.HeldProxy, bool) {
		return &ztv1.HeldProxy{Enforced: &ztv1.Progress{Current: true}}, false
	})))
	m.splitOrders(25)
	if m.advance(); len(m.idleBackends()) > 0 {
		t.Errorf("got the idle backends %v, want none", m.idleBackends())
	}
}

// TestStartingInstance checks that a VM's backend gets no requests before the start of its proxy, or after a crash.
func TestStartingInstance(t *testing.T) {
	m := newPodLoop(t)
	m.splitOrders(10)
	m.advance()
	const id = "192.0.2.11"
	m.enrollCanary(id)
	now, started := time.Now(), &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Agent: true}, Enforced: &ztv1.Progress{Current: true}}
	m.loop.cfg.Now = func() time.Time { return now }
	for n, step := range []struct {
		status      *ztv1.HeldProxy
		after       time.Duration
		partitioned bool
		idle        int
	}{
		{idle: 1},
		{status: &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Agent: true}, Acked: &ztv1.Progress{Current: true}}, idle: 1},
		{status: started, after: time.Minute},
		{after: maxAbsence / 2}, // its server has failed
		{after: maxAbsence / 2, idle: 1},
		{status: &ztv1.HeldProxy{Proxy: &ztv1.Proxy{Agent: true}}, idle: 1},
		{status: started},
		{after: time.Hour, partitioned: true},
		{after: maxAbsence / 2},
		{after: maxAbsence / 2, idle: 1},
	} {
		now = now.Add(step.after)
		m.loop.followApplications(func(instance string) (*ztv1.HeldProxy, bool) {
			if instance != id {
				return started, false
			}
			return step.status, step.status == nil && !step.partitioned
		})
		if got := m.idleBackends(); len(got) != step.idle {
			t.Errorf("step %d: got the idle backends %v, want %d", n, got, step.idle)
		}
	}
}

func TestReadinessOfEndpoints(t *testing.T) {
	ready, standby, leaving := xds.Endpoint{}, xds.Endpoint{Standby: rankStandby}, xds.Endpoint{LastResort: true}
	for want, lists := range map[splits.Readiness][][]xds.Endpoint{
		splits.Down:     {nil, {{LastResort: true, Standby: rankExcluded}}},
		splits.Doubtful: {{standby}, {leaving}},
		splits.Ready:    {{standby, ready, leaving}},
	} {
		for _, endpoints := range lists {
			if got := new(servedState).readiness(endpoints); got != want {
				t.Errorf("%+v: got the readiness %d, want %d", endpoints, got, want)
			}
		}
	}
}
