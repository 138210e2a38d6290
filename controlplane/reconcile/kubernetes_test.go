package reconcile

import (
	"crypto/sha256"
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	"github.com/prometheus/client_golang/prometheus"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// podLoop is a mesh in which the pods of shop/web call the ClusterIP Service of shop/orders.
type podLoop struct {
	*testLoop
	now         time.Time
	assignments map[string]*xds.Assignment
}

const (
	clusterIPSet = "kubernetes/east/shop/orders/80"
	webPod       = "spec: {attest: {kubernetes: {cluster: east}}}"
)

func newPodLoop(t *testing.T) *podLoop {
	m := &podLoop{testLoop: newTestLoop(t, prometheus.NewRegistry()), now: time.Now(), assignments: map[string]*xds.Assignment{}}
	m.loop.cfg.Now = func() time.Time { return m.now }
	m.apply(&logv1.Entry{Op: &logv1.Entry_Init{Init: &logv1.Init{
		TrustDomain: "shop.example", ClusterId: "c", Roots: [][]byte{[]byte("root")}, Admin: &logv1.Admin{Name: "a", Role: "admin"}, DefaultRouting: "address",
	}}})
	m.put("Workload", "web", webPod)
	m.put("Workload", "orders", `spec: {attest: {kubernetes: {cluster: east}}, serves: [{name: old, port: 8080, protocol: http},
  {name: new, port: 8081, protocol: http2}, {name: raw, port: 8082, protocol: tcp}]}`)
	m.allow("old")
	m.addPod("web", "192.0.2.1")
	m.addPod("web", "198.51.100.1")
	m.addPod("orders", "192.0.2.10")
	m.advance()
	for _, id := range []string{"192.0.2.1", "198.51.100.1"} {
		m.loop.OnConnect(id)
		m.loop.connected[id].features = xds.Features{Pod: true, InternalListeners: true, Transparent: true}
	}
	return m
}

func (m *podLoop) allow(ports string) {
	m.put("Grant", "g", "spec: {from: {workloads: [web]}, to: {services: [orders], ports: ["+ports+"]}}")
}

// addPod enrolls a ready pod whose instance ID is its address.
func (m *podLoop) addPod(workload, address string) {
	hash := sha256.Sum256([]byte(address))
	m.apply(&logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: &logv1.Token{
		Id: address, SecretHash: hash[:], Workload: "shop/" + workload, Expires: timestamppb.New(time.Now().Add(time.Hour)),
	}}}})
	m.apply(&logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: &logv1.Redeem{Id: address, SecretHash: hash[:], Instance: &logv1.Instance{
		Id: address, Workload: "shop/" + workload, Address: address, EgressAddress: "127.0.0.1", Agent: true, KeyHash: hash[:],
		Pod: &logv1.Pod{Cluster: "east", Namespace: "shop", Ready: true, Services: []string{workload}},
	}}}})
}

func (m *podLoop) putService(change func(*logv1.KubernetesService), endpoints ...*logv1.KubernetesEndpoint) {
	s := &logv1.KubernetesService{
		Cluster: "east", Namespace: "shop", Name: "orders", Domain: "cluster.local", Address: "203.0.113.1",
		Backends: []*logv1.KubernetesBackend{{Workload: "shop/orders"}}, Ports: []*logv1.KubernetesPort{{Port: 80, Target: 8080, Endpoints: endpoints}},
	}
	if change != nil {
		change(s)
	}
	m.apply(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{s}}}})
}

// advance serves the current state, and keeps a copy of the endpoints that the fleet receives.
func (m *podLoop) advance() {
	m.t.Helper()
	u, err := m.loop.prepare(m.st, m.changed.InstanceIDs)
	if err != nil || len(u.failed) > 0 {
		m.t.Fatal(err, u)
	}
	m.changed.InstanceIDs = nil
	for name, a := range u.endpoints() {
		m.assignments[name] = a
	}
	m.loop.push(u)
}

// expect serves the current state, and compares a proxy's endpoints in one cluster. A pod without a sidecar is
// marked with "plain".
func (m *podLoop) expect(step, id, cluster, want string) {
	m.t.Helper()
	m.advance()
	p := m.loop.connected[id]
	c := m.loop.configs[p.workload]
	i, _ := m.st.Instance(id)
	filter := c.filterFor(i, p.features)
	if !slices.Equal(filter.Permits, p.permits) {
		m.t.Errorf("%s: the runtime layer has the permits %v, want %v", step, p.permits, filter.Permits)
	}
	got := []string{"no route"}
	if slices.ContainsFunc(c.Kubernetes.Calls, func(call xds.KubernetesCall) bool { return call.Name == cluster }) ||
		slices.ContainsFunc(c.Kubernetes.Exposed, func(p xds.ExposedPort) bool { return p.Endpoints == cluster }) ||
		slices.ContainsFunc(c.Destinations, func(d xds.Destination) bool { return d.Cluster() == cluster }) {
		filter, _ = m.assignments[cluster].Relevant(filter)
		got = addressesIn(m.t, m.assignments[cluster].Filtered(filter).ForZone(""))
	}
	if strings.Join(got, ", ") != want {
		m.t.Errorf("%s: %s has the endpoints %q in %s, want %q", step, id, got, cluster, want)
	}
}

func addressesIn(t testing.TB, r *xds.Resource) (out []string) {
	t.Helper()
	cla := &endpointv3.ClusterLoadAssignment{}
	if err := r.Body.UnmarshalTo(cla); err != nil {
		t.Fatal(err)
	}
	for _, group := range cla.Endpoints {
		for _, e := range group.LbEndpoints {
			if a := e.GetEndpoint().Address.GetSocketAddress(); a != nil {
				out = append(out, fmt.Sprint(a.Address, ":", a.GetPortValue()))
			} else {
				address, _, _ := strings.Cut(e.GetEndpoint().Address.GetEnvoyInternalAddress().EndpointId, "/")
				out = append(out, "plain "+address)
			}
		}
	}
	return out
}

// TestPodsWithoutSidecar checks which proxies use pods that have no sidecar, and when they stop.
func TestPodsWithoutSidecar(t *testing.T) {
	const (
		inside, outside = "192.0.2.1", "198.51.100.1"
		meshed, plain   = "192.0.2.10:8080", "plain 192.0.2.20:8080"
		both            = meshed + ", " + plain
		byName, byPod   = "svc/shop/orders/old", "kubernetes/east/shop/orders/192.0.2.20:8080"
	)
	m, pod := newPodLoop(t), &logv1.KubernetesEndpoint{Address: "192.0.2.20", Target: 8080, Workload: "shop/orders", NoSidecar: true}
	until := func(d time.Duration) string { return m.now.Add(d).UTC().Format(time.RFC3339) }
	except := func() {
		m.put("Exception", "e", `spec: {finding: plaintext, subject: "orders:old", peers: [192.0.2.0/24], owner: o, reason: r, until: "`+until(time.Hour)+`"}`)
	}
	m.putService(nil, pod)
	m.expect("no Exception", inside, clusterIPSet, meshed)
	except()
	m.expect("an Exception", inside, clusterIPSet, both)
	m.expect("a call by mesh name", inside, byName, both)
	m.expect("a caller outside the peers", outside, clusterIPSet, meshed)
	for _, block := range []string{"workloads: [web]", "services: [orders]"} {
		m.put("Block", "b", `spec: {`+block+`, reason: r, until: "`+until(time.Minute)+`"}`)
		m.expect(block, inside, clusterIPSet, meshed)
		m.now = m.now.Add(time.Minute)
		m.expect("an expired Block", inside, clusterIPSet, both)
	}
	m.now = m.now.Add(time.Hour)
	m.expect("an expired Exception", inside, clusterIPSet, meshed)
	m.expect("an expired Exception", inside, byName, meshed)
	except()

	m.apply(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{
		Cluster: "east", Pods: []*logv1.PodFacts{{Instance: "192.0.2.10", Services: []string{"orders"}}},
	}}})
	m.expect("the last sidecar terminates", inside, clusterIPSet, plain)
	m.expect("the last sidecar terminates", outside, clusterIPSet, meshed)

	m.putService(func(s *logv1.KubernetesService) { s.Backends = nil }, pod)
	m.expect("no sidecar so far", inside, clusterIPSet, plain)
	m.put("Exception", "e", `spec: {finding: plaintext, subject: "orders:old", peers: [192.0.2.0/31], owner: o, reason: r, until: "`+until(time.Hour)+`"}`)
	m.expect("an Exception for only some pods", inside, clusterIPSet, "no route")
	m.expect("an Exception for only some pods", outside, clusterIPSet, "no route")
	except()
	denied := func() []string { return m.loop.configs[m.loop.connected[inside].workload].Kubernetes.HTTP }
	if len(denied()) > 0 {
		t.Errorf("calls to %v are denied before the rollout", denied())
	}
	m.put("Block", "b", `spec: {workloads: [web], reason: r, until: "`+until(time.Minute)+`"}`)
	if m.advance(); !slices.Equal(denied(), []string{"203.0.113.1:80"}) {
		t.Errorf("a Block denies the calls to %v", denied())
	}
	m.putService(func(s *logv1.KubernetesService) {
		s.Backends = nil
		for port := range uint32(20) {
			s.Ports = append(s.Ports, &logv1.KubernetesPort{Port: 81 + port, Target: 8080, Endpoints: s.Ports[0].Endpoints})
		}
	}, pod)
	if m.advance(); !slices.Equal(denied(), []string{"203.0.113.1"}) {
		t.Errorf("at a Service with many ports, a Block denies the calls to %v", denied())
	}
	m.putService(func(s *logv1.KubernetesService) { s.Backends = nil }, pod)
	m.now = m.now.Add(time.Minute)
	m.put("Workload", "web", strings.Replace(webPod, "attest", "intercept: all, otherDestinations: refuse, attest", 1))
	for _, cluster := range []string{clusterIPSet, byPod} {
		m.expect("other destinations are refused", inside, cluster, plain)
		m.expect("other destinations are refused", outside, cluster, "")
	}

	m.putService(nil, pod)
	docs := "{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example, routing: name}}"
	m.apply(&logv1.Entry{Op: &logv1.Entry_Apply{Apply: &logv1.Apply{ValidatedAt: m.st.Revision(), Puts: []*logv1.Put{
		{Key: &logv1.Key{Kind: "Mesh", Namespace: "mesh", Name: "mesh"}, Document: canonical(t, docs)},
	}}}})
	m.expect("routing by name", inside, clusterIPSet, meshed)
}

func canonical(t *testing.T, text string) []byte {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Content: []byte(text)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	return spec.Canonical(docs[0])
}

// TestTargetPorts checks that a caller uses those pods of a Service whose target ports it may call.
func TestTargetPorts(t *testing.T) {
	const caller = "192.0.2.1"
	m := newPodLoop(t)
	var endpoints []*logv1.KubernetesEndpoint
	for n, target := range []uint32{8081, 8082, 0} {
		endpoints = append(endpoints, &logv1.KubernetesEndpoint{Address: fmt.Sprint("192.0.2.1", n+1), Target: target, Workload: "shop/orders"})
		m.addPod("orders", endpoints[n].Address)
	}
	m.putService(nil, endpoints...)
	for ports, want := range map[string]string{
		"old": "192.0.2.10:8080", "new": "192.0.2.11:8081", "raw": "192.0.2.12:8082", "old, new, raw": "192.0.2.10:8080, 192.0.2.11:8081",
	} {
		m.allow(ports)
		m.expect("a grant for "+ports, caller, clusterIPSet, want)
	}
}

// TestClientAffinity checks that a Service's session affinity also applies if the Service represents a mesh service.
func TestClientAffinity(t *testing.T) {
	const caller = "192.0.2.1"
	m := newPodLoop(t)
	for _, service := range []string{"", "shop/orders"} {
		m.putService(func(s *logv1.KubernetesService) { s.ClientAffinity, s.Service = true, service })
		m.expect("affinity", caller, clusterIPSet, "192.0.2.10:8080")
		if calls := m.loop.configs[m.loop.connected[caller].workload].Kubernetes.Calls; len(calls) != 1 || !calls[0].To.Affinity.Caller || calls[0].Via != xds.ViaEndpoints {
			t.Errorf("got the calls %+v, want one with affinity", calls)
		}
	}
	m.addPod("orders", "192.0.2.11")
	m.expect("a new instance", caller, clusterIPSet, "192.0.2.10:8080, 192.0.2.11:8080")
}

func (m *podLoop) observe(f *logv1.KubernetesFacts) {
	f.Cluster = "east"
	m.apply(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: f}})
}

// TestNodeLocalService checks "internalTrafficPolicy: Local", which does not apply to a node port.
func TestNodeLocalService(t *testing.T) {
	const caller, near, far, anyNode = "192.0.2.1", "192.0.2.10", "192.0.2.11", clusterIPSet + "/any-node"
	m := newPodLoop(t)
	place := func(id, node string, ready bool) {
		m.observe(&logv1.KubernetesFacts{Pods: []*logv1.PodFacts{{Instance: id, Node: node, Ready: ready, Services: []string{"orders"}}}})
	}
	m.addPod("orders", far)
	place(caller, "a", true)
	place("198.51.100.1", "c", true)
	place(near, "a", true)
	place(far, "b", true)
	m.putService(func(s *logv1.KubernetesService) { s.NodeLocal, s.Ports[0].NodePort = true, 30080 })
	m.expect("local pod", caller, clusterIPSet, near+":8080")
	m.expect("no local pod", "198.51.100.1", clusterIPSet, "")
	m.expect("node port", caller, anyNode, near+":8080, "+far+":8080")
	place(near, "a", false)
	m.expect("terminating local pod", caller, clusterIPSet, near+":8080")
	m.expect("node port with a terminating pod", caller, anyNode, far+":8080")

	m.observe(&logv1.KubernetesFacts{Nodes: &logv1.KubernetesNodes{Cluster: "east", Addresses: []string{"10.0.0.1"}}})
	m.advance()
	if got := m.loop.configs[m.loop.connected[caller].workload].Kubernetes.Nodes; len(got) != 1 {
		t.Errorf("after a node was added, the caller has the nodes %v, want one", got)
	}
	m.putService(nil)
	m.expect("policy removed", caller, clusterIPSet, far+":8080")
}

// TestDualStack checks that both ClusterIPs have a route, and that a pod's second address identifies the pod.
func TestDualStack(t *testing.T) {
	m := newPodLoop(t)
	m.putService(func(s *logv1.KubernetesService) { s.SecondAddress = "fd00:96::1" })
	m.advance()
	web := func() *configuration { return m.loop.configs[m.loop.connected["192.0.2.1"].workload] }
	if k, want := web().Kubernetes, []string{"203.0.113.1", "fd00:96::1"}; !slices.Equal(k.Calls[0].Addresses, want) || !slices.Equal(k.HTTP, want) {
		t.Errorf("got routes for %v and denials for %v, want %v", k.Calls[0].Addresses, k.HTTP, want)
	}
	first, second := netip.MustParseAddr("192.0.2.10"), netip.MustParseAddr("fd00::10")
	m.observe(&logv1.KubernetesFacts{Pods: []*logv1.PodFacts{{Instance: first.String(), SecondAddress: second.String()}}})
	m.advance()
	if got := web().peers[""].peers[second]; len(got) != 1 || got[0].Via != first {
		t.Errorf("the second address has the peers %v, want one at %s", got, first)
	}
	if i, _ := m.st.Instance(first.String()); !slices.Contains(view.Instance(i).Addresses, second) {
		t.Errorf("Blocks cover the addresses %v, want %s too", view.Instance(i).Addresses, second)
	}
	m.observe(&logv1.KubernetesFacts{Gone: []string{first.String()}})
	m.advance()
	if got := web().peers[""].peers[second]; got != nil {
		t.Errorf("the second address of a deleted pod has the peers %v, want none", got)
	}
}

// TestServiceOrderHasNoHistory checks that a pod has the same configuration as on a restarted server, after changes to Services
// that it does not call. Only the changes that reorder the Services may rebuild it.
func TestServiceOrderHasNoHistory(t *testing.T) {
	const bystander = 40
	m := newFleet(t, 50, 10, true) // one more Service makes the cluster large
	m.step()
	m.connect(bystander)
	headless := func(name string, n int, address string) *logv1.KubernetesService {
		return &logv1.KubernetesService{
			Cluster: "main", Namespace: m.ref(n).Namespace, Name: name, Domain: "cluster.local",
			Backends: []*logv1.KubernetesBackend{{Workload: m.ref(n).String(), Addresses: []string{address}}},
		}
	}
	listing := func(n int, address string) *logv1.KubernetesService {
		ref, port := m.ref(n), &logv1.KubernetesPort{Port: 80, Target: uint32(8000 + n%10)}
		if address != "" {
			port.Endpoints = []*logv1.KubernetesEndpoint{{Workload: ref.String(), Address: address, Target: 9000}}
		}
		return &logv1.KubernetesService{
			Cluster: "main", Namespace: ref.Namespace, Name: ref.Name, Domain: "cluster.local", Address: fmt.Sprint("10.96.0.", 1+n),
			Ports: []*logv1.KubernetesPort{port}, Backends: []*logv1.KubernetesBackend{{Workload: ref.String()}},
		}
	}
	for _, step := range []struct {
		name     string
		put      *logv1.KubernetesService
		rebuilds bool
	}{
		{"the cluster becomes large", headless("pods", 1, "10.2.0.1"), true},
		{"a headless Service is added", headless("more", 2, "10.2.0.2"), false},
		{"another namespace lists a pod", listing(3, "10.2.0.3"), true},
		{"the own namespace lists a pod", listing(41, "10.2.0.4"), true},
		{"a listed pod moves", listing(41, "10.2.0.5"), false},
		{"an address is contested", headless("pods", 1, "10.2.0.5"), true},
		{"the address has one holder again", headless("pods", 1, "10.2.0.1"), true},
		{"no pod is listed anymore", listing(3, ""), true},
	} {
		before := m.loop.configs[m.ref(bystander)]
		m.apply(&logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: &logv1.KubernetesFacts{
			Cluster: "main", PutServices: []*logv1.KubernetesService{step.put},
		}}})
		m.step()
		want, err := m.loop.served.compile(m.ref(bystander))
		if err != nil {
			t.Fatal(err)
		}
		got := m.loop.configs[m.ref(bystander)]
		if !reflect.DeepEqual(got.Kubernetes, want.Kubernetes) {
			t.Errorf("%s: got %v, want %v", step.name, got.Kubernetes, want.Kubernetes)
		}
		if rebuilt := got != before; rebuilt != step.rebuilds {
			t.Errorf("%s: rebuilt is %t, want %t", step.name, rebuilt, step.rebuilds)
		}
	}
}
