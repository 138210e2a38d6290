package compile_test

import (
	"fmt"
	"hash/crc32"
	"reflect"
	"runtime"
	"slices"
	"strings"
	"sync"
	"testing"
	"weak"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// everyoneCalls returns a wide grant for the named ports.
func everyoneCalls(ports ...string) *spec.Document {
	return grantDocument("mesh", "everyone-calls", &ztv1.Caller{AnyWorkload: true}, &ztv1.Target{AllServices: true, Ports: ports})
}

// TestBatchEqualsWorkload checks that sharing destinations changes no configuration, in any order of compilation.
func TestBatchEqualsWorkload(t *testing.T) {
	number := func(service string) uint32 { return uint32(len(service)) }
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Valid(t)
		var ports []string
		for _, d := range docs {
			for _, p := range d.GetWorkload().GetServes() {
				if rapid.Bool().Draw(t, "granted to everyone") {
					ports = append(ports, p.GetName())
				}
			}
		}
		if ports != nil {
			docs = append(docs, everyoneCalls(ports...))
		}
		ix := policy.New(specgen.TrustDomain, docs)
		var refs []spec.Ref
		ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
			refs = append(refs, w.Ref)
			return true
		})
		batch := compile.NewBatch(ix, nil, number, parallel.NewMemo())
		for _, ref := range rapid.Permutation(refs).Draw(t, "order") {
			want, wantErr := compile.Workload(ix, nil, ref)
			got, err := batch.Workload(ref)
			if fmt.Sprint(err) != fmt.Sprint(wantErr) {
				t.Fatalf("%s: got the error %v, want %v", ref, err, wantErr)
			}
			if err != nil {
				continue
			}
			for i := range want.Destinations {
				want.Destinations[i].Number = number(want.Destinations[i].Service)
			}
			for i := range got.Inbound {
				if in := &got.Inbound[i]; in.GateSet != nil {
					in.Gate, in.GateSet = got.GateEntries(in), nil
				}
			}
			if got.Destinations, want.Destinations = sorted(got.Destinations), sorted(want.Destinations); !reflect.DeepEqual(got, want) {
				t.Fatalf("%s: got\n%s\nwant\n%s", ref, xdscheck.YAML(got), xdscheck.YAML(want))
			}
		}
	})
}

// sorted returns a copy of a list in the order of xds.Prepared.Config.
func sorted(list []xds.Destination) []xds.Destination {
	list = slices.SortedFunc(slices.Values(list), func(a, b xds.Destination) int { return strings.Compare(a.Cluster(), b.Cluster()) })
	for i := range list {
		for _, names := range []*[]string{&list[i].Aliases, &list[i].ServiceNames, &list[i].IDs} {
			*names = slices.Sorted(slices.Values(*names))
		}
	}
	return list
}

// TestBatchListIsCanonical checks that package xds needs no copy of a shared list, even if one service's name starts with another's.
func TestBatchListIsCanonical(t *testing.T) {
	docs := openMesh(60, 30)
	docs[2].Metadata.Name = "w0-a"
	c, err := compile.NewBatch(policy.New("shop.example", docs), nil, nil, parallel.NewMemo()).Workload(docs[0].Ref())
	if err != nil {
		t.Fatal(err)
	}
	p, err := xds.NewCache(new(sync.Mutex)).Prepare(c, xds.HostFeatures{Secrets: xds.FromAgent})
	if err != nil || &p.Config().Destinations[0] != &c.Destinations[0] {
		t.Errorf("Prepare has copied the list, or failed: %v", err)
	}
}

// TestBatchDiffers checks Differs for long lists, which it compares only once.
func TestBatchDiffers(t *testing.T) {
	batchOf := func(docs []*spec.Document) *compile.Batch {
		return compile.NewBatch(policy.New("shop.example", docs), nil, nil, parallel.NewMemo())
	}
	moved := openMesh(60, 30)
	moved[5].GetWorkload().Serves[0].Port++
	for name, docs := range map[string][]*spec.Document{"same": openMesh(60, 30), "longer": openMesh(62, 31), "other port": moved} {
		old, next := batchOf(openMesh(60, 30)), batchOf(docs)
		for _, d := range docs[:3] {
			c, err := next.Workload(d.Ref())
			if got := old.Differs(d.Ref(), c); err != nil || got != (name != "same") {
				t.Errorf("%s list, %s: got %t, %v", name, d.Ref(), got, err)
			}
		}
	}
}

// TestBatchDiffersKeepsNoList checks that a Batch does not hold the lists that it has compared.
func TestBatchDiffersKeepsNoList(t *testing.T) {
	docs := openMesh(60, 30)
	batch := compile.NewBatch(policy.New("shop.example", docs), nil, nil, parallel.NewMemo())
	c, err := batch.Workload(docs[0].Ref())
	if err != nil {
		t.Fatal(err)
	}
	c.Destinations = slices.Clone(c.Destinations) // as for a workload whose own Grants change the list
	list := weak.Make(&c.Destinations[0])
	if batch.Differs(docs[0].Ref(), c) {
		t.Error("Differs is true for a copy of the list, want false")
	}
	if runtime.GC(); list.Value() != nil {
		t.Error("the list is still in memory after the comparison")
	}
	runtime.KeepAlive(batch)
}

// openMesh returns n workloads, each of which may call all the others.
func openMesh(n, perNamespace int) []*spec.Document {
	docs := slices.DeleteFunc(mesh(n, perNamespace), func(d *spec.Document) bool { return d.GetKind() == spec.KindGrant })
	return append(docs, everyoneCalls("http"))
}

// TestBatchShares checks that the callers in a namespace share one list, even if they have redundant grants.
func TestBatchShares(t *testing.T) {
	docs := append(mesh(20, 10), everyoneCalls("http"))
	batch := compile.NewBatch(policy.New("shop.example", docs), nil, nil, parallel.NewMemo())
	var lists [][]xds.Destination
	for _, name := range []string{"w0", "w2"} {
		c, err := batch.Workload(spec.Ref{Namespace: "ns0", Name: name})
		if err != nil || len(c.Destinations) != 20 {
			t.Fatalf("%s: got %+v, %v", name, c, err)
		}
		lists = append(lists, c.Destinations)
	}
	if &lists[0][0] != &lists[1][0] {
		t.Error("each workload has its own list")
	}
}

// BenchmarkOpenMesh measures a mesh in which every workload may call all services: the time to compile it, and the
// size of what Envoy loads on demand for a workload that calls ten services.
func BenchmarkOpenMesh(b *testing.B) {
	const workloads = 2000
	docs := openMesh(workloads, 10)
	for b.Loop() {
		runtime.GC()
		start := cpu()
		ix := policy.New("shop.example", docs)
		batch := compile.NewBatch(ix, nil, nil, parallel.NewMemo())
		var last *xds.Config
		ix.Workloads(func(w *policy.Workload) bool {
			var err error
			if last, err = batch.Workload(w.Ref); err != nil {
				b.Fatal(err)
			}
			return true
		})
		figure("compile-open-2000", ms(cpu()-start), "ms-cpu", 1000)
		reportLoaded(b, "proxy", last, xds.Features{})
		intercepted := withAddresses(*last)
		reportLoaded(b, "vm", intercepted, xds.Features{Intercepts: true})
		reportLoaded(b, "pod", intercepted, xds.Features{Pod: true})
	}
}

// withAddresses turns interception on, and gives each destination a virtual address and a ClusterIP.
func withAddresses(c xds.Config) *xds.Config {
	c.ByAddress, c.Interception.Mode, c.Interception.Virtual = true, xds.InterceptMesh, "240.77.0.0/16"
	c.Destinations = slices.Clone(c.Destinations)
	var services []*logv1.KubernetesService
	for i, d := range c.Destinations {
		c.Destinations[i].Number = uint32(i + 1)
		namespace, name, _ := strings.Cut(d.Service, "/")
		services = append(services, &logv1.KubernetesService{
			Cluster: "main", Namespace: namespace, Name: name, Domain: "cluster.local", Address: fmt.Sprintf("10.96.%d.%d", i/256, i%256),
			Ports: []*logv1.KubernetesPort{{Port: 80, Target: d.PortNumber}}, Backends: []*logv1.KubernetesBackend{{Workload: d.Service}},
		})
	}
	compile.AddKubernetes(&c, "main", slices.Values(services))
	return &c
}

// reportLoaded prints the size of a proxy's resources after calls to ten destinations, without endpoints and peers.
func reportLoaded(b *testing.B, name string, c *xds.Config, f xds.Features) {
	f.OnDemand, f.Transparent, f.InternalListeners, f.CountsTraffic = true, true, true, true // as with ztagent
	built, err := xds.Build(c, xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: f})
	if err != nil {
		b.Fatal(err)
	}
	called, kib := 10, map[string]float64{}
	for _, r := range built.All() {
		size := float64(r.Size()) / 1024
		kib["all"] += size
		if _, onDemand := xds.ReadOnDemand(r.Body); r.Type == xds.ClusterType && onDemand {
			if called--; called < 0 {
				continue
			}
		}
		kib["loaded"] += size
		kib[r.Type] += size
	}
	gate := built.Get(xds.ExtensionType, xds.GateName(c.Workload, "http")).Size() / 1024
	figure(name+"-open-2000-calls-10", kib["loaded"], "KiB", 200)
	fmt.Printf("%s-open-2000: %.0f KiB in the agent; Envoy has %.0f KiB of routes, %.0f KiB of listeners and a gate of %d KiB\n",
		name, kib["all"], kib[xds.RouteType], kib[xds.ListenerType], gate)
}

// TestCacheAcrossEdits checks that the resources of gateways and their callees do not depend on a server's history. All
// specs, workloads and host features share one Cache.
func TestCacheAcrossEdits(t *testing.T) {
	t.Parallel()
	cache, compared := xds.NewCache(new(sync.Mutex)), 0
	rapidtest.CheckUntil(t, func() bool { return compared > 0 }, func(t *rapid.T) {
		in := xds.Instance{Secrets: xds.FromAgent, Features: xds.Features{
			InternalListeners: true, CountsTraffic: true, ServesEdge: true, LeasesResponses: true, RecordsPeople: rapid.Bool().Draw(t, "records people"),
		}}
		in.OptimizesEdge = in.RecordsPeople && rapid.Bool().Draw(t, "optimizes edge")
		docs, running := specgen.Valid(t), map[spec.Ref]*xds.Prepared{}
		for range 3 {
			ix := policy.New(specgen.TrustDomain, docs)
			ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
				c, err := compile.Workload(ix, nil, w.Ref)
				if err != nil || !isPublic(c) { // an edit may have made the spec invalid
					return true
				}
				want, err := xds.Prepare(c, in.HostFeatures())
				if err != nil {
					t.Fatal(err)
				}
				got := running[w.Ref]
				if got == nil {
					got, err = cache.Prepare(c, in.HostFeatures())
				} else {
					got, err = got.Rebuild(c)
				}
				if err != nil {
					t.Fatal(err)
				}
				if name := firstDifference(got, want); name != "" {
					t.Fatalf("earlier builds have changed %s of\n%s", name, xdscheck.YAML(c))
				}
				running[w.Ref], compared = got, compared+1
				return true
			})
			docs = specgen.Edited(t, docs)
		}
	})
	if compared == 0 {
		t.Error("no spec has a gateway with listeners")
	}
}

func isPublic(c *xds.Config) bool {
	for i := range c.Inbound {
		if c.Inbound[i].Entrances != nil {
			return true
		}
	}
	return c.Ingress() != nil
}

// firstDifference names a resource that differs, or returns "".
func firstDifference(a, b *xds.Prepared) string {
	got, want := a.WithListeners(nil), b.WithListeners(nil).All()
	for _, r := range want {
		if other := got.Get(r.Type, r.Name); other == nil || other.Version != r.Version {
			return r.Name
		}
	}
	if len(got.All()) != len(want) || a.ListenersVersion() != b.ListenersVersion() {
		return "the listeners or the set of resources"
	}
	return ""
}

// TestCacheWithAnySpec checks that the resources of any workload do not depend on what a server has built before, for other
// workloads, namespaces or revisions. Some specs have enough services under a wide grant for catalogs.
func TestCacheWithAnySpec(t *testing.T) {
	t.Parallel()
	cache := xds.NewCache(new(sync.Mutex))
	rapidtest.Check(t, func(t *rapid.T) {
		host := xds.HostFeatures{Secrets: xds.FromAgent, Features: xds.Features{
			InternalListeners: true, Transparent: true, CallerAddress: true, CountsTraffic: true, SortsEgress: true, OnDemand: true,
			HoldsCredentials: true, ServesEdge: true, LeasesResponses: true, ChecksListening: true, CrossesNetworks: true, TerminatesTLS: true,
			RecordsPeople: true, OptimizesEdge: true,
		}}
		host.Pod = rapid.Bool().Draw(t, "pod")
		host.Intercepts = !host.Pod
		var crowd []*spec.Document
		if rapid.IntRange(0, 3).Draw(t, "crowd") == 3 {
			crowd = openMesh(52, 13)
		}
		docs, running := specgen.Valid(t), map[spec.Ref]*xds.Prepared{}
		for round := range 3 {
			batch := compile.NewBatch(policy.New(specgen.TrustDomain, slices.Concat(docs, crowd)), nil, numberOf, parallel.NewMemo())
			workloads := slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool { return d.GetKind() != spec.KindWorkload })
			for _, d := range workloads[:min(len(workloads), 3)] {
				c, err := batch.Workload(d.Ref())
				if err != nil { // an edit may have made the spec invalid
					continue
				}
				got := running[d.Ref()]
				if got == nil || round == 1 { // a second build leaves templates
					got, err = cache.Prepare(c, host)
				} else {
					got, err = got.Rebuild(c)
				}
				if running[d.Ref()] = got; round < 2 {
					continue
				}
				want, wantErr := xds.Prepare(c, host)
				if (err == nil) != (wantErr == nil) {
					t.Fatalf("got the error %v, want %v", err, wantErr)
				}
				if err != nil {
					continue
				}
				again, _ := cache.Prepare(c, host)
				if name := firstDifference(got, want) + firstDifference(again, want); name != "" {
					t.Fatalf("earlier builds have changed %s of\n%s", name, xdscheck.YAML(c))
				}
			}
			docs = specgen.Edited(t, docs)
		}
	})
}

// numberOf returns the number of a service's virtual address.
func numberOf(service string) uint32 { return 1 + crc32.ChecksumIEEE([]byte(service))%30_000 }
