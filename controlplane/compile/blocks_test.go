package compile_test

import (
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestTouchedByBlocks checks the two assumptions that let a server commit Blocks without compiling them. Blocks
// compile together with any valid spec, even one that lacks the documents that the Blocks refer to. And
// TouchedByBlocks returns exactly the workloads whose configuration differs.
func TestTouchedByBlocks(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Valid(t)
		blocks := slices.DeleteFunc(slices.Concat(specgen.Valid(t), docs), func(d *spec.Document) bool { return d.GetBlock() == nil })
		var changed []spec.Key
		for _, b := range blocks {
			changed = append(changed, b.Key())
		}
		without := policy.New(specgen.TrustDomain, docs).With(nil, changed)
		with := without.With(blocks, nil)
		want := slices.DeleteFunc(with.AllWorkloads(without), func(ref spec.Ref) bool {
			before, _ := compile.Workload(without, nil, ref)
			after, err := compile.Workload(with, nil, ref)
			if err != nil {
				t.Fatal(err)
			}
			return reflect.DeepEqual(before, after)
		})
		for _, sides := range [][2]*policy.Index{{with, without}, {without, with}} {
			if got := sides[0].TouchedByBlocks(sides[1], changed, func(spec.Ref) bool { return true }); !slices.Equal(got, want) {
				t.Fatalf("TouchedByBlocks returns %v, but the configurations of %v differ", got, want)
			}
			touched := sides[0].Touched(sides[1], changed)
			if i := slices.IndexFunc(want, func(ref spec.Ref) bool { return !slices.Contains(touched, ref) }); i >= 0 {
				t.Fatalf("Touched omits %s", want[i])
			}
		}
	})
}
