package compile_test

import (
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// anyServices returns Services for the first workloads of a mesh with two namespaces. Some compete for an address.
func anyServices(t *rapid.T) (out []*logv1.KubernetesService) {
	address := rapid.Map(rapid.IntRange(1, 12), func(n int) string { return fmt.Sprint("10.0.0.", n) })
	for i := range rapid.IntRange(1, 6).Draw(t, "services") {
		n := rapid.IntRange(0, 3).Draw(t, "workload")
		workload := fmt.Sprintf("ns%d/w%d", n%2, n)
		port := &logv1.KubernetesPort{Port: 80, Target: 8080, Tcp: rapid.Bool().Draw(t, "tcp")}
		s := &logv1.KubernetesService{
			Cluster: "main", Namespace: fmt.Sprint("ns", n%2), Name: fmt.Sprint("s", i), Domain: "cluster.local",
			Ports: []*logv1.KubernetesPort{port}, Backends: []*logv1.KubernetesBackend{{Workload: workload}},
		}
		switch rapid.SampledFrom([]string{"plain", "dual stack", "headless", "migrating", "unmeshed"}).Draw(t, "kind") {
		case "dual stack":
			s.SecondAddress = address.Draw(t, "second address")
			fallthrough
		case "plain":
			s.Address = address.Draw(t, "address")
		case "headless":
			s.Backends[0].Addresses = rapid.SliceOfNDistinct(address, 1, 2, rapid.ID).Draw(t, "pods")
		case "unmeshed":
			s.Backends = nil
			fallthrough
		case "migrating":
			s.Address = address.Draw(t, "address")
			port.Endpoints = []*logv1.KubernetesEndpoint{{Workload: workload, Address: address.Draw(t, "pod"), Target: 8080, NoSidecar: true}}
			if rapid.Bool().Draw(t, "first port has no pods") {
				s.Ports = []*logv1.KubernetesPort{{Port: 79}, port}
			}
		}
		out = append(out, s)
	}
	return out
}

// unrelatedServices returns enough Services for a large cluster. No grant covers them.
func unrelatedServices() (out []*logv1.KubernetesService) {
	for i := range 51 {
		out = append(out, &logv1.KubernetesService{
			Cluster: "main", Namespace: "other", Name: fmt.Sprint("u", i), Address: fmt.Sprint("10.96.0.", i),
			Ports: []*logv1.KubernetesPort{{Port: 80, Target: 80}}, Backends: []*logv1.KubernetesBackend{{Workload: "other/u"}},
		})
	}
	return out
}

// TestLargeCluster checks that unrelated Services, which make a cluster large enough for an index, change only the order of a
// workload's lists, and add only their own denials.
func TestLargeCluster(t *testing.T) {
	ix := policy.New("shop.example", openMesh(4, 2))
	rapidtest.Check(t, func(t *rapid.T) {
		for range 20 {
			services := anyServices(t)
			base, err := compile.Workload(ix, nil, spec.Ref{Namespace: "ns1", Name: "w1"})
			if err != nil {
				t.Fatal(err)
			}
			base.Destinations = slices.DeleteFunc(base.Destinations, func(xds.Destination) bool { return rapid.Bool().Draw(t, "ungranted") })
			base.ByAddress, base.Interception.RefuseOthers = rapid.Bool().Draw(t, "by address"), rapid.Bool().Draw(t, "refuses others")
			for _, d := range base.Destinations {
				base.Permits = append(base.Permits, xds.Permit{Name: xds.PermitName(d.Service, d.PortNumber)})
			}
			lists := func(services []*logv1.KubernetesService) xds.Kubernetes {
				c := *base
				c.Inbound = nil
				compile.AddKubernetes(&c, "main", slices.Values(services))
				k := c.Kubernetes
				for _, list := range []*[]string{&k.HTTP, &k.TCP, &k.Excluded} {
					*list = slices.Sorted(slices.Values(slices.DeleteFunc(*list, func(a string) bool { return strings.HasPrefix(a, "10.96.") })))
				}
				for i := range k.Calls { // the hosts of merged headless Services follow the order too
					call := &k.Calls[i]
					if call.Addresses, call.Hosts = slices.Sorted(slices.Values(call.Addresses)), slices.Sorted(slices.Values(call.Hosts)); call.Via == xds.ViaAddress {
						call.Host = ""
					}
				}
				slices.SortFunc(k.Calls, func(a, b xds.KubernetesCall) int { return strings.Compare(a.Name, b.Name) })
				return k
			}
			if diff := cmp.Diff(lists(services), lists(append(unrelatedServices(), services...))); diff != "" {
				t.Fatalf("the lists differ (-small cluster +large cluster):\n%s", diff)
			}
		}
	})
}

// TestSharedPlainPod checks that the first of two Services provides the route to a pod without a sidecar that both select,
// in a cluster of any size, even if the second Service competes for an address.
func TestSharedPlainPod(t *testing.T) {
	service := func(name, address string) *logv1.KubernetesService {
		pod := &logv1.KubernetesEndpoint{Workload: "ns1/w3", Address: "10.0.0.9", Target: 8080, NoSidecar: true}
		return &logv1.KubernetesService{
			Cluster: "main", Namespace: "ns1", Name: name, Domain: "cluster.local", Address: address,
			Ports: []*logv1.KubernetesPort{{Port: 80, Target: 8080, Endpoints: []*logv1.KubernetesEndpoint{pod}}},
		}
	}
	small := []*logv1.KubernetesService{
		service("first", "10.0.0.1"), service("second", "10.0.0.2"), {Cluster: "main", Namespace: "ns0", Name: "stale", Address: "10.0.0.2"},
	}
	small[0].Ports = slices.Insert(small[0].Ports, 0, &logv1.KubernetesPort{Port: 79}) // a port without pods must not matter
	for _, services := range [][]*logv1.KubernetesService{small, append(unrelatedServices(), small...)} {
		c, err := compile.Workload(policy.New("shop.example", openMesh(4, 2)), nil, spec.Ref{Namespace: "ns1", Name: "w1"})
		if err != nil {
			t.Fatal(err)
		}
		c.Interception.RefuseOthers, c.Permits = true, []xds.Permit{{Name: xds.PermitName("ns1/w3", 8080)}}
		compile.AddKubernetes(c, "main", slices.Values(services))
		var got []string
		for _, call := range c.Kubernetes.Calls {
			if slices.Contains(call.Addresses, "10.0.0.9") {
				got = append(got, call.Name)
			}
		}
		if want := []string{"kubernetes/main/ns1/first/10.0.0.9:8080"}; !slices.Equal(got, want) {
			t.Errorf("with %d Services, the routes to the pod are %q, want %q", len(services), got, want)
		}
	}
}

// TestBatchKubernetes checks that the workloads of an open mesh get the same Services from a Batch as on their own, and that
// namespaces share them unless they depend on the namespace.
func TestBatchKubernetes(t *testing.T) {
	ix := policy.New("shop.example", openMesh(52, 26))
	rapidtest.Check(t, func(t *rapid.T) {
		services, byAddress := append(unrelatedServices(), anyServices(t)...), rapid.Bool().Draw(t, "by address")
		batch := compile.NewBatch(ix, nil, nil, parallel.NewMemo())
		var calls [][]xds.KubernetesCall
		for n := range 3 {
			got, err := batch.Workload(spec.Ref{Namespace: fmt.Sprint("ns", n%2), Name: fmt.Sprint("w", n)})
			if err != nil {
				t.Fatal(err)
			}
			got.ByAddress = byAddress
			want := *got
			want.Inbound = slices.Clone(got.Inbound)
			batch.AddKubernetes(got, "main", slices.Values(services))
			if compile.AddKubernetes(&want, "main", slices.Values(services)); !reflect.DeepEqual(got, &want) {
				t.Fatalf("%s: the configurations differ (-alone +batch):\n%s", got.Workload, cmp.Diff(want.Kubernetes, got.Kubernetes))
			}
			calls = append(calls, got.Kubernetes.Calls)
		}
		if s := services[51]; byAddress && len(services) == 52 && s.SecondAddress == "" && s.Ports[len(s.Ports)-1].Endpoints == nil && &calls[0][0] != &calls[1][0] {
			t.Error("two namespaces have their own copies of the calls")
		}
	})
}
