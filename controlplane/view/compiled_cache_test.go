package view_test

import (
	"hash/crc32"
	"reflect"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCompiled compares the affected workloads and the kept configurations with the results of compiling both views.
func TestCompiled(t *testing.T) {
	number := func(service string) uint32 { return crc32.ChecksumIEEE([]byte(service)) }
	config := func(v *view.View, ref spec.Ref) *xds.Config {
		c, _ := compile.NewBatch(v.Index, nil, number, parallel.NewMemo()).Workload(ref)
		return c
	}
	rapidtest.Check(t, func(t *rapid.T) {
		old := view.New(specgen.TrustDomain).With(specgen.Valid(t), nil)
		change := drawChange(t, old)
		next := old.With(change.Puts, change.Deletes)
		all, compiled := next.Index.AllWorkloads(old.Index), view.NewCompiled(next, time.Time{})
		affected, err := compiled.Affected(old, next, all, func(spec.Ref) bool { return true }, nil)
		if err != nil {
			t.Fatal(err)
		}
		for _, ref := range all {
			want := config(next, ref)
			if differs := !reflect.DeepEqual(config(old, ref), want); differs != slices.Contains(affected, ref) {
				t.Fatalf("the configuration of %s differs: %t, but the affected workloads are %v", ref, differs, affected)
			}
			if want != nil && want.Gateway != nil {
				want = nil
			}
			if got := compiled.Take(ref, number); !reflect.DeepEqual(got, want) {
				t.Fatalf("%s: got %+v, want %+v", ref, got, want)
			}
			if compiled.Take(ref, number) != nil {
				t.Fatalf("the configuration of %s was returned twice", ref)
			}
		}
	})
}

func TestCompiledNeedsSameDocuments(t *testing.T) {
	cache, v := view.NewCache(), view.New(specgen.TrustDomain)
	cache.SetCompiled(view.NewCompiled(v, time.Time{}))
	if cache.Compiled(v, nil) == nil {
		t.Error("the configurations were not returned for their own view")
	}
	if cache.Compiled(view.New(specgen.TrustDomain), nil) != nil {
		t.Error("the configurations were returned for another view")
	}
	if cache.Compiled(v, []spec.Key{{Kind: spec.KindBlock, Namespace: "a", Name: "b"}}) != nil {
		t.Error("the configurations were returned although a Block has expired")
	}
}
