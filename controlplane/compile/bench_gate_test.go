package compile_test

import (
	"fmt"
	"runtime"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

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
