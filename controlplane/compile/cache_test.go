package compile_test

import (
	"hash/crc32"
	"slices"
	"sync"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/xds"
)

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
