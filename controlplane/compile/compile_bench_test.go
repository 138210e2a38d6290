package compile_test

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const meshGrants = 5 // per workload

// mesh returns n workloads. Each is the target of five grants: three from single workloads, one from a
// namespace, and one with several paths.
func mesh(n, perNamespace int) []*spec.Document {
	namespaces := n / perNamespace
	name := func(i int) (ns, n string) { return fmt.Sprintf("ns%d", i%namespaces), fmt.Sprintf("w%d", i) }
	var docs []*spec.Document
	for i := range n {
		ns, w := name(i)
		docs = append(docs, &spec.Document{Document: &ztv1.Document{
			ApiVersion: spec.APIVersion, Kind: spec.KindWorkload, Metadata: &ztv1.Metadata{Namespace: ns, Name: w},
			Spec: &ztv1.Document_Workload{Workload: &ztv1.Workload{
				Serves: []*ztv1.Port{{Name: "http", Port: 8080, Protocol: "http"}},
			}},
		}})
		for g := range meshGrants {
			callerNS, caller := name((i*7 + g*131 + 1) % n)
			from := &ztv1.Caller{Workloads: []string{callerNS + "/" + caller}}
			to := &ztv1.Target{Services: []string{w}, Methods: []string{"GET", "POST"}, Paths: []string{fmt.Sprintf("/v%d/**", g)}}
			switch g {
			case 3:
				from = &ztv1.Caller{Namespaces: []string{fmt.Sprintf("ns%d", (i+1)%namespaces)}}
			case 4:
				to.Paths = []string{"/a", "/b/**", "/c/d", "/e"}
			}
			docs = append(docs, grantDocument(ns, fmt.Sprintf("%s-g%d", w, g), from, to))
		}
	}
	return docs
}

func grantDocument(ns, name string, from *ztv1.Caller, to *ztv1.Target) *spec.Document {
	return &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindGrant, Metadata: &ztv1.Metadata{Namespace: ns, Name: name},
		Spec: &ztv1.Document_Grant{Grant: &ztv1.Grant{From: from, To: to}},
	}}
}

func compileAll(b *testing.B, ix *policy.Index) []*xds.Config {
	var out []*xds.Config
	ix.Workloads(func(w *policy.Workload) bool {
		c, err := compile.Workload(ix, nil, w.Ref)
		if err != nil {
			b.Fatal(err)
		}
		out = append(out, c)
		return true
	})
	return out
}

// cpu returns the CPU time of this process, which does not depend on the load of the machine.
func cpu() time.Duration {
	var u unix.Rusage
	if err := unix.Getrusage(unix.RUSAGE_SELF, &u); err != nil {
		panic(err)
	}
	return time.Duration(u.Utime.Nano() + u.Stime.Nano())
}

// edit changes one grant back and forth and compiles the workloads that each change affects. It returns the
// CPU time per change and the number of affected workloads.
func edit(b *testing.B, ix *policy.Index) (one time.Duration, touched int) {
	edits := []*spec.Document{
		grantDocument("ns0", "w0-g0", &ztv1.Caller{Workloads: []string{"ns1/w1"}}, &ztv1.Target{Services: []string{"w0"}, Methods: []string{"GET"}}),
		grantDocument("ns0", "w0-g0", &ztv1.Caller{Workloads: []string{"ns2/w2"}}, &ztv1.Target{Services: []string{"w0"}, Methods: []string{"GET"}}),
	}
	const rounds = 50
	runtime.GC()
	start := cpu()
	for i := range rounds {
		next := ix.With(edits[i%2:i%2+1], nil)
		refs := next.Touched(ix, []spec.Key{edits[0].Key()})
		touched = len(refs)
		for _, ref := range refs {
			if _, err := compile.Workload(next, nil, ref); err != nil {
				b.Fatal(err)
			}
		}
		ix = next
	}
	return (cpu() - start) / rounds, touched
}

// BenchmarkCompileMesh measures three steps: compiling an entire mesh, recompiling after one grant is edited,
// and building the Envoy resources.
func BenchmarkCompileMesh(b *testing.B) {
	for _, size := range []struct{ workloads, perNamespace int }{{1000, 10}, {10000, 10}, {10000, 100}} {
		workloads := size.workloads
		b.Run(fmt.Sprintf("%dx%d", workloads, size.perNamespace), func(b *testing.B) {
			docs := mesh(workloads, size.perNamespace)
			for b.Loop() {
				runtime.GC()
				start := cpu()
				ix := policy.New("shop.example", docs)
				configs := compileAll(b, ix)
				full := cpu() - start
				one, touched := edit(b, ix)

				start = cpu()
				resources := 0
				for _, c := range configs[:1000] {
					r, err := xds.Build(c, xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
					if err != nil {
						b.Fatal(err)
					}
					resources += len(r.All())
				}
				built := cpu() - start
				b.ReportMetric(float64(touched), "workloads/edit")
				name := fmt.Sprintf("compile-%dx%d-ns%d", workloads, meshGrants, size.perNamespace)
				figure(name, ms(full), "ms-cpu", 2000)
				figure(name+"-edit", ms(one), "ms-cpu", 5)
				figure(name+"-edit-of-full", ms(one)/ms(full), "of-full", 0.01)
				fmt.Printf("%s: building %.3g us-cpu/resource, %d resources each\n", name, 1000*ms(built)/float64(resources), resources/1000)
			}
		})
	}
}

func ms(d time.Duration) float64 { return float64(d) / float64(time.Millisecond) }

// figure prints a line that `make bench` collects.
func figure(name string, value float64, unit string, goal float64) {
	verdict := "met"
	if value > goal {
		verdict = "short"
	}
	fmt.Printf("figure %s %.4g %s goal <= %g %s\n", name, value, unit, goal, verdict)
}

// BenchmarkWideGates measures the callees' side of a grant from anyWorkload to allServices among 2,000 workloads.
func BenchmarkWideGates(b *testing.B) {
	const workloads, sample = 2000, 20
	var docs []*spec.Document
	for _, d := range mesh(workloads, 10) {
		if d.GetWorkload() != nil {
			docs = append(docs, d)
		}
	}
	wide := grantDocument(spec.MeshNamespace, "wide", &ztv1.Caller{AnyWorkload: true}, &ztv1.Target{AllServices: true, Ports: []string{"http"}})
	closed := policy.New("shop.example", docs)
	open, changed, now := closed.With([]*spec.Document{wide}, nil), []spec.Key{wide.Key()}, time.Now()
	timed := func(f func()) float64 {
		runtime.GC()
		start := cpu()
		f()
		return ms(cpu() - start)
	}
	for b.Loop() {
		figure("wide-2000-gates", timed(func() {
			open.Workloads(func(w *policy.Workload) bool {
				if set, _ := open.SplitCallers(open.Inbound(w.Ref).Ports[0].Rules, 1); len(set) != workloads {
					b.Fatalf("the gate of %s has %d callers", w.Ref, len(set))
				}
				return true
			})
		}), "ms-cpu", 100)
		figure("wide-2000-revoke", timed(func() {
			if sets := closed.ClosedSets(open, changed, now, now); len(sets) != workloads || len(sets[0].SourceIDs) != workloads {
				b.Fatalf("%d ports lost callers", len(sets))
			}
		}), "ms-cpu", 1000)

		set, err := compile.NewBatch(open, nil, nil, parallel.NewMemo()).Workload(docs[0].Ref())
		if err != nil {
			b.Fatal(err)
		}
		set = &xds.Config{TrustDomain: set.TrustDomain, Workload: set.Workload, ID: set.ID, MaxConnectionAge: set.MaxConnectionAge, Inbound: set.Inbound}
		listed, port := *set, set.Inbound[0]
		port.Gate, port.GateSet = set.GateEntries(&port), nil
		listed.Inbound = []xds.Inbound{port}
		size := 0
		build := func(c *xds.Config) float64 {
			return timed(func() {
				for range sample {
					r, err := xds.Build(c, xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
					if err != nil {
						b.Fatal(err)
					}
					size = r.Get(xds.ExtensionType, xds.GateName(c.Workload, port.Name)).Size()
				}
			}) / sample
		}
		fromSet, fromEntries := build(set), build(&listed)
		figure("wide-2000-build-of-entries", fromSet/fromEntries, "of-entries", 0.5)
		fmt.Printf("wide-2000: building the inbound side of a proxy takes %.3g ms-cpu (%.3g from entries); its gate has %d KiB\n", fromSet, fromEntries, size>>10)
	}
}
