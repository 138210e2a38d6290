package policy_test

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestWithEqualsNew checks that an Index built by several calls to With equals the Index that New builds from
// the same documents.
func TestWithEqualsNew(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Any(t))
		ix := policy.New(specgen.TrustDomain, docs)
		for range 3 {
			c := drawChange(t, docs)
			untouched := configs(ix)
			next := ix.With(c.puts, c.deletes)
			if !slices.Equal(diff(untouched, configs(ix)), nil) {
				t.Fatal("With changed the index that it was called on")
			}
			// If a change deletes and puts the same key, the put wins.
			docs, ix = c.after, next
			fresh := policy.New(specgen.TrustDomain, specgen.Shuffled(t, docs))
			if refs := diff(configs(fresh), configs(ix)); refs != nil {
				t.Fatalf("New and With differ in %v:\n%s\n%s", refs, configs(fresh)[refs[0]], configs(ix)[refs[0]])
			}
			if fresh.Mesh() != ix.Mesh() {
				t.Fatalf("mesh is %v, want %v", ix.Mesh(), fresh.Mesh())
			}
		}
	})
}
