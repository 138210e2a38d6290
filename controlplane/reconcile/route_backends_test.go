package reconcile

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

const routedCaller = "192.0.2.1"

// splitOrders applies a route with a plain backend and the subset orders-canary.
func (m *podLoop) splitOrders(percent int) {
	m.put("ServiceRoute", "orders", fmt.Sprintf(
		"spec: {service: orders, ports: [old], rules: [{to: [{service: orders, weight: %d}, {service: orders, subset: orders-canary, weight: %d}]}]}", 100-percent, percent))
}

// selectPod sets the readiness of a pod and the Kubernetes Services that select it.
func (m *podLoop) selectPod(id string, ready bool, services ...string) {
	m.observe(&logv1.KubernetesFacts{Pods: []*logv1.PodFacts{{Instance: id, Ready: ready, Services: services}}})
}

// expectBackends checks the endpoints of each backend that a call to a Kubernetes Service has. It also compares the proxies'
// resources and the backends' endpoints with those of a new server.
func (m *podLoop) expectBackends(step, call string, want ...string) {
	m.t.Helper()
	m.advance()
	p := m.loop.connected[routedCaller]
	c := m.loop.configs[p.workload]
	i, _ := m.st.Instance(routedCaller)
	at := slices.IndexFunc(c.Kubernetes.Calls, func(k xds.KubernetesCall) bool { return k.Name == call })
	if at < 0 {
		m.t.Fatalf("%s: there is no call %s", step, call)
	}
	var got []string
	for _, route := range c.Kubernetes.Calls[at].To.Routes {
		for _, to := range route.Rules[0].Backends {
			name := route.Cluster(to)
			if name == "" {
				name = call
			}
			if m.assignments[name] == nil {
				m.t.Fatalf("%s: the endpoints of %s are missing", step, name)
			}
			filter, _ := m.assignments[name].Relevant(c.filterFor(i, p.features))
			got = append(got, strings.Join(addressesIn(m.t, m.assignments[name].Filtered(filter).ForZone("")), ", "))
		}
	}
	if !slices.Equal(got, want) {
		m.t.Errorf("%s: the backends have the endpoints %q, want %q", step, got, want)
	}

	fresh := &podLoop{testLoop: newTestLoop(m.t, prometheus.NewRegistry()), assignments: map[string]*xds.Assignment{}}
	fresh.st = m.st
	fresh.advance()
	fresh.loop.OnConnect(routedCaller)
	if diff := cmp.Diff(fresh.backendVersions(), m.backendVersions()); diff != "" {
		m.t.Errorf("%s: the endpoints differ from those of a new server (-want +got):\n%s", step, diff)
	}
	if other := fresh.loop.configs[p.workload]; !cmp.Equal(other.Kubernetes.Calls, c.Kubernetes.Calls) {
		m.t.Errorf("%s: got the calls %+v, but a new server has %+v", step, c.Kubernetes.Calls, other.Kubernetes.Calls)
	}
}

func (m *podLoop) backendVersions() map[string]string {
	out := map[string]string{}
	for name, a := range m.assignments {
		if a != nil && strings.HasPrefix(name, xds.BackendPrefix) {
			out[name] = a.ForZone("").Version
		}
	}
	return out
}

func canaryService(s *logv1.KubernetesService) { s.Name, s.Address = "orders-canary", "203.0.113.2" }

func TestSubsetsOfPods(t *testing.T) {
	const old, next = "192.0.2.10", "192.0.2.11"
	m := newPodLoop(t)
	m.addPod("orders", next)
	m.putService(nil)
	m.putService(canaryService)
	m.splitOrders(0)
	m.expectBackends("an empty subset", clusterIPSet, old+":8080, "+next+":8080", "")
	m.selectPod(next, true, "orders", "orders-canary")
	m.expectBackends("a canary", clusterIPSet, old+":8080", next+":8080")
	m.expectBackends("a call to the canary's Service", "kubernetes/east/shop/orders-canary/80")
	m.selectPod(next, true, "orders-canary")
	m.expectBackends("a canary outside the dialed Service", clusterIPSet, old+":8080", next+":8080")
	m.selectPod(next, true)
	m.expectBackends("a pod in neither Service", clusterIPSet, old+":8080", "")

	m.selectPod(old, true, "orders", "orders-canary")
	m.expectBackends("only pods in the subset", clusterIPSet, old+":8080", old+":8080")
	m.selectPod(next, true, "orders", "orders-canary")
	m.selectPod(old, true, "orders")
	m.putService(func(s *logv1.KubernetesService) { canaryService(s); s.Ports[0].Target = 8081 })
	m.expectBackends("another target port without a grant", clusterIPSet, old+":8080")
	m.allow("old, new")
	m.expectBackends("another target port", clusterIPSet, old+":8080", next+":8081")
	m.putService(canaryService)
	m.selectPod(old, false, "orders", "orders-canary")
	m.expectBackends("a pod that is not ready", clusterIPSet, next+":8080", next+":8080")

	m.put("ServiceRoute", "orders", "spec: {service: orders, ports: [old], rules: [{timeout: 1s}]}")
	m.expectBackends("a route without subsets", clusterIPSet, next+":8080")
	if left := m.backendVersions(); len(left) > 0 {
		t.Errorf("the endpoints of %v remain", slices.Sorted(maps.Keys(left)))
	}
}

// TestStartingCanary checks that a pod gets none of the stable version's calls while its subset's EndpointSlices lag behind.
func TestStartingCanary(t *testing.T) {
	const stable, canary, byName = "192.0.2.10:8080", "192.0.2.11", "backend/shop/orders/old+without=orders-canary"
	m := newPodLoop(t)
	m.addPod("orders", canary)
	m.put("Exception", "e", `spec: {finding: plaintext, subject: "orders:old", peers: [192.0.2.0/24], owner: o, reason: r, until: "2099-01-01T00:00:00Z"}`)
	m.putService(nil)
	m.splitOrders(0)
	m.advance()
	subsets := []string{"orders-canary"}
	expect := func(step string) {
		t.Helper()
		m.expectBackends(step, clusterIPSet, stable, "")
		i, _ := m.st.Instance(routedCaller)
		p := m.loop.connected[routedCaller]
		filter, _ := m.assignments[byName].Relevant(m.loop.configs[p.workload].filterFor(i, p.features))
		if got := addressesIn(t, m.assignments[byName].Filtered(filter).ForZone("")); !slices.Equal(got, []string{stable}) {
			t.Errorf("%s: calls by mesh name go to %v, want only %s", step, got, stable)
		}
	}
	for _, services := range [][]string{{"orders"}, nil} {
		m.observe(&logv1.KubernetesFacts{Pods: []*logv1.PodFacts{{Instance: canary, Ready: true, Services: services, Subsets: subsets}}})
		expect(fmt.Sprint("a ready pod in the slices of ", services))
	}
	m.putService(nil, &logv1.KubernetesEndpoint{Address: "192.0.2.20", Target: 8080, Workload: "shop/orders", NoSidecar: true, Subsets: subsets})
	expect("a pod without a sidecar")
}

// TestCanaryOnAnotherNode checks that a canary replaces a terminating pod only for the callers that may use the canary.
func TestCanaryOnAnotherNode(t *testing.T) {
	const old, next = "192.0.2.10", "192.0.2.11"
	m := newPodLoop(t)
	m.addPod("orders", next)
	m.putService(func(s *logv1.KubernetesService) { s.NodeLocal = true })
	m.putService(canaryService)
	m.splitOrders(0)
	for node, want := range map[string]string{"a": next, "b": old} {
		m.observe(&logv1.KubernetesFacts{Pods: []*logv1.PodFacts{
			{Instance: routedCaller, Ready: true, Node: "a"},
			{Instance: old, Node: "a", Services: []string{"orders"}},
			{Instance: next, Ready: true, Node: node, Services: []string{"orders", "orders-canary"}},
		}})
		m.expectBackends("a canary on node "+node, clusterIPSet, want+":8080", next+":8080")
	}
}

// TestRouteWithManyPorts checks that the ports of a Kubernetes Service cannot multiply the backends that its callers request.
func TestRouteWithManyPorts(t *testing.T) {
	m := newPodLoop(t)
	m.putService(func(s *logv1.KubernetesService) {
		for port := range uint32(100) {
			s.Ports = append(s.Ports, &logv1.KubernetesPort{Port: 81 + port, Target: 8080})
		}
	})
	m.splitOrders(0)
	m.expectBackends("the third port", "kubernetes/east/shop/orders/82", "192.0.2.10:8080", "")
	m.expectBackends("the fourth port", "kubernetes/east/shop/orders/83")
	if got, want := len(m.backendVersions()), 2*(1+spec.MaxRoutedKubernetesPorts); got != want {
		t.Errorf("the route has %d endpoint sets, want %d", got, want)
	}
}

// TestRouteAtLocalNodePort checks that a route leaves the choice of the pod to kube-proxy if externalTrafficPolicy is Local.
func TestRouteAtLocalNodePort(t *testing.T) {
	m := newPodLoop(t)
	m.putService(func(s *logv1.KubernetesService) { s.LocalNodePorts, s.Ports[0].NodePort = true, 30080 })
	m.splitOrders(0)
	m.advance()
	if got := m.loop.configs[m.loop.connected[routedCaller].workload].Kubernetes.Exposed; len(got) != 1 || !got[0].ViaNode {
		t.Errorf("got the exposed ports %+v, want one with ViaNode", got)
	}
}

// TestRouteWithPartialGrant checks that a caller keeps working if it may call only one workload behind a Kubernetes Service.
func TestRouteWithPartialGrant(t *testing.T) {
	m := newPodLoop(t)
	m.put("Workload", "v2", "spec: {attest: {kubernetes: {cluster: east}}, serves: [{name: old, port: 8080, protocol: http}]}")
	m.put("Workload", "orders", "spec: {attest: {kubernetes: {cluster: east}}, serves: [{name: old, port: 8080, protocol: http}]}")
	m.put("Service", "all", "spec: {workloads: [orders, v2]}")
	m.addPod("v2", "192.0.2.11")
	m.selectPod("192.0.2.11", true, "orders")
	m.putService(func(s *logv1.KubernetesService) {
		s.Backends = append(s.Backends, &logv1.KubernetesBackend{Workload: "shop/v2"})
	}, &logv1.KubernetesEndpoint{Address: "192.0.2.11", Target: 8080, Workload: "shop/v2"})
	m.put("ServiceRoute", "all", "spec: {service: all, kubernetesService: orders, rules: [{to: [{service: orders, weight: 0}, {service: v2}]}]}")
	m.expectBackends("a grant for one workload", clusterIPSet, "192.0.2.10:8080", "192.0.2.10:8080")
	m.put("Grant", "v2", "spec: {from: {workloads: [web]}, to: {services: [v2]}}")
	m.expectBackends("grants for both workloads", clusterIPSet, "192.0.2.10:8080", "192.0.2.11:8080")
	m.put("ServiceRoute", "orders", "spec: {service: orders, rules: [{timeout: 1s}]}")
	m.expectBackends("a workload's route for the same name", clusterIPSet, "192.0.2.10:8080", "192.0.2.11:8080")
}

// TestWeightStep checks that new weights change only route configurations, and rebuild only the callers.
func TestWeightStep(t *testing.T) {
	m := newPodLoop(t)
	m.addPod("orders", "192.0.2.11")
	m.putService(nil)
	m.putService(canaryService)
	m.selectPod("192.0.2.11", true, "orders", "orders-canary") // an empty backend would get no share
	m.splitOrders(0)
	m.loop.OnConnect("192.0.2.10")
	m.advance()
	versions := func() map[string]string {
		out := m.backendVersions()
		for _, r := range m.loop.outbox.outlets[routedCaller].parts.Resources.All() {
			out[r.Type+" "+r.Name] = r.Version
		}
		return out
	}
	callee := m.loop.connected["192.0.2.10"].workload
	for _, percent := range []int{10, 100, 0} {
		before, calleeConfig, changed := versions(), m.loop.configs[callee], 0
		m.splitOrders(percent)
		m.advance()
		after := versions()
		for name, version := range after {
			if before[name] == version {
				continue
			}
			if changed++; !strings.Contains(name, ".route.") {
				t.Errorf("the step to %d%% changes %s", percent, name)
			}
		}
		if changed == 0 || len(after) != len(before) || m.loop.configs[callee] != calleeConfig {
			t.Errorf("the step to %d%% changes %d resources, removes one, or rebuilds the callee", percent, changed)
		}
	}
}

// BenchmarkWeightStep compares the cost of new weights with that of a new workload, in a mesh in which every workload may call
// every service.
func BenchmarkWeightStep(b *testing.B) {
	const workloads, connected = 500, 100
	for _, kind := range []string{"vm", "pod"} {
		b.Run(kind, func(b *testing.B) {
			for b.Loop() {
				m := newFleet(b, workloads, 10, kind == "pod")
				m.open()
				for n := range connected {
					m.connect(n)
				}
				m.add(workloads)
				perProxy(b, "workload", connected, func() { m.updateAll(connected) })
				for weight, step := range []string{"route", "first-weight", "weight"} {
					m.declare("ServiceRoute", "team0/w0", fmt.Sprintf("service: w0, rules: [{to: [{service: w0, weight: 9}, {service: w0, subset: canary, weight: %d}]}]", weight))
					perProxy(b, step, connected, func() { m.updateAll(connected - 1) })
				}
			}
		})
	}
}

// TestStandbyInRoute checks that a canary gets the other backend's calls only if that backend's standby instance is dead.
func TestStandbyInRoute(t *testing.T) {
	const stable, canary = "192.0.2.10", "192.0.2.11"
	m := newPodLoop(t)
	m.addPod("orders", canary)
	m.apply(&logv1.Entry{Op: &logv1.Entry_Place{Place: &logv1.Place{Instance: canary, Subset: new("orders-canary")}}})
	m.splitOrders(0)
	withdraw := func(id string, want ...string) {
		t.Helper()
		m.apply(&logv1.Entry{Op: &logv1.Entry_Endpoints{Endpoints: &logv1.Endpoints{
			Withdraw: []string{id}, Standby: []*logv1.InstanceStandby{{Instance: id, Standby: &logv1.Standby{}}},
		}}})
		m.advance()
		var got []string
		for name := range m.backendVersions() {
			r := m.assignments[name].ForZone("")
			got = append(got, fmt.Sprint(addressesIn(t, r), xds.WithoutStandby(r.Body) != nil))
		}
		if slices.Sort(got); !slices.Equal(got, want) {
			t.Errorf("without %s, the backends have %q, want %q", id, got, want)
		}
	}
	withdraw(stable, "["+stable+":8080 "+canary+":8080] true", "["+canary+":8080] false")
	withdraw(canary, "["+stable+":8080 "+canary+":8080] true", "["+canary+":8080] false")
}
