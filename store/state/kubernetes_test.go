package state_test

import (
	"errors"
	"slices"
	"testing"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

func facts(f *logv1.KubernetesFacts) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: f}}
}

func sampleKubernetes(t testing.TB) *cluster {
	c := sampleIdentity(t)
	for _, name := range []string{"ready", "starting", "deleted"} {
		e := c.attest(name, "pod "+name, 0)
		e.GetAttest().Instance.Pod = &logv1.Pod{Cluster: "east", Namespace: "shop", Name: name, Uid: "uid-" + name, ServiceAccount: "web"}
		c.must(e)
	}
	old := &logv1.KubernetesService{Cluster: "east", Namespace: "shop", Name: "old"}
	c.must(facts(&logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{old, {
		Cluster: "east", Namespace: "shop", Name: "web", Domain: "cluster.local", Address: "192.0.2.1",
		Ports: []*logv1.KubernetesPort{{Port: 80, Target: 8080}}, Backends: []*logv1.KubernetesBackend{{Workload: "shop/web"}},
	}}}))
	c.must(facts(&logv1.KubernetesFacts{
		Cluster: "east", Gone: []string{"deleted"}, DeleteServices: []*logv1.KubernetesService{old},
		Pods: []*logv1.PodFacts{{Instance: "ready", Ready: true, Services: []string{"web"}, Zone: "a", Weight: 300}},
	}))
	return c
}

// TestKubernetesFacts checks that only ready pods receive traffic, and that a Kubernetes cluster cannot
// report the state of another cluster.
func TestKubernetesFacts(t *testing.T) {
	c := sampleKubernetes(t)
	ready, _ := c.s.Instance("ready")
	starting, _ := c.s.Instance("starting")
	if _, kept := c.s.Instance("deleted"); kept || !state.Serving(ready) || state.Serving(starting) {
		t.Errorf("deleted pod kept: %t; ready: %v; starting: %v", kept, ready, starting)
	}
	before := c.s
	c.must(facts(&logv1.KubernetesFacts{Cluster: "west", Gone: []string{"ready", "machine", "unknown"}, Pods: []*logv1.PodFacts{{Instance: "ready"}, {Instance: "machine"}}}))
	for _, f := range []*logv1.KubernetesFacts{
		{Gone: []string{"machine"}},
		{Cluster: "west", Nodes: &logv1.KubernetesNodes{Cluster: "east"}},
		{Cluster: "west", PutServices: []*logv1.KubernetesService{{Cluster: "west", Ports: []*logv1.KubernetesPort{{Port: 80, Target: 70000}}}}},
		{Cluster: "west", DeleteServices: []*logv1.KubernetesService{{Cluster: "east", Namespace: "shop", Name: "web"}}},
	} {
		if r := c.apply(facts(f)); !errors.Is(r.Err, state.ErrInvalid) {
			t.Errorf("%v: got %v, want ErrInvalid", f, r.Err)
		}
	}
	if d := state.Diff(before, c.s); !d.Empty() {
		t.Errorf("another cluster has changed %+v", d)
	}
}

// serviceAddressFacts returns one change for each kind of Kubernetes data that format 6 added.
func serviceAddressFacts() []*logv1.KubernetesFacts {
	second := []*logv1.SecondNodeAddress{{Address: "fd00::1", Primary: "10.0.0.1"}}
	out := []*logv1.KubernetesFacts{
		{Cluster: "east", Nodes: &logv1.KubernetesNodes{Cluster: "east", Addresses: []string{"10.0.0.1", "fd00::1"}, SecondAddresses: second}},
		{Cluster: "west", Nodes: &logv1.KubernetesNodes{Cluster: "west", Addresses: []string{"10.0.0.2"}}},
		{Cluster: "west", Nodes: &logv1.KubernetesNodes{Cluster: "west"}},
		{Cluster: "east", Pods: []*logv1.PodFacts{{Instance: "ready", Node: "node1"}}},
		{Cluster: "east", Pods: []*logv1.PodFacts{{Instance: "starting", SecondAddress: "fd00:1::2"}}},
	}
	for _, s := range []*logv1.KubernetesService{
		{Name: "ipv6", Address: "fd00:96::1"},
		{Name: "dual", Address: "192.0.2.2", SecondAddress: "fd00:96::2"},
		{Name: "local", NodeLocal: true},
		{Name: "local-node-ports", LocalNodePorts: true},
		{Name: "public", ExternalAddresses: []*logv1.KubernetesAddress{{Address: "203.0.113.1", Assigned: true, Contested: true, SourceRanges: []string{"10.0.0.0/8"}}}},
		{Name: "node-port", Ports: []*logv1.KubernetesPort{{Port: 80, Target: 8080, NodePort: 30080}}},
		{Name: "plain-local", Ports: []*logv1.KubernetesPort{{Endpoints: []*logv1.KubernetesEndpoint{{Address: "10.1.0.3", NoSidecar: true, Node: "node1"}}}}},
		{Name: "plain-ipv6", Ports: []*logv1.KubernetesPort{{Endpoints: []*logv1.KubernetesEndpoint{{Address: "fd00:1::3", NoSidecar: true}}}}},
	} {
		s.Cluster, s.Namespace = "east", "shop"
		out = append(out, &logv1.KubernetesFacts{Cluster: "east", PutServices: []*logv1.KubernetesService{s}})
	}
	return out
}

func sampleServiceAddresses(t testing.TB) *cluster {
	c := sampleKubernetes(t)
	for _, f := range serviceAddressFacts() {
		c.must(facts(f))
	}
	return c
}

func TestServiceAddresses(t *testing.T) {
	for _, f := range serviceAddressFacts() {
		if got := state.FormatOf(facts(f)); got != state.ServiceAddresses.Format() {
			t.Errorf("%v: got format %d, want 6", f, got)
		}
	}
	s := sampleServiceAddresses(t).s
	if east, west := s.KubernetesNodes("east").GetAddresses(), s.KubernetesNodes("west"); len(east) != 2 || west != nil {
		t.Errorf("got the node addresses %v and %v, want two in east and none in west", east, west)
	}
	if got := state.DiffKubernetesNodes(state.New(), s); !slices.Equal(got, []string{"east"}) {
		t.Errorf("got changed nodes in %v, want east", got)
	}
	ready, _ := s.Instance("ready")
	starting, _ := s.Instance("starting")
	if ready.Pod.Node != "node1" || starting.Pod.SecondAddress != "fd00:1::2" {
		t.Errorf("got the pods %v and %v, want a node and a second address", ready.Pod, starting.Pod)
	}
}

// podSubsetFacts returns changes that put a starting pod and a pod without a sidecar in a subset.
func podSubsetFacts() []*logv1.KubernetesFacts {
	plain := &logv1.KubernetesEndpoint{Address: "10.1.0.3", NoSidecar: true, Subsets: []string{"canary"}}
	return []*logv1.KubernetesFacts{
		{Cluster: "east", Pods: []*logv1.PodFacts{{Instance: "starting", Subsets: []string{"canary"}}}},
		{Cluster: "east", PutServices: []*logv1.KubernetesService{
			{Cluster: "east", Namespace: "shop", Name: "plain", Ports: []*logv1.KubernetesPort{{Endpoints: []*logv1.KubernetesEndpoint{plain}}}},
		}},
	}
}

func samplePodSubsets(t testing.TB) *cluster {
	c := sampleKubernetes(t)
	for _, f := range podSubsetFacts() {
		c.must(facts(f))
	}
	return c
}

func TestPodSubsets(t *testing.T) {
	for _, f := range podSubsetFacts() {
		if got := state.FormatOf(facts(f)); got != state.Subsets.Format() {
			t.Errorf("%v: got format %d, want 6", f, got)
		}
	}
	if i, _ := samplePodSubsets(t).s.Instance("starting"); !state.InSubset(i, "canary") || state.Serving(i) {
		t.Errorf("got the pod %v, want one that is in the subset and not ready", i.Pod)
	}
}
