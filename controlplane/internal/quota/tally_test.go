package quota

import (
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

func TestTallyBoundsOffered(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := slices.DeleteFunc(specgen.Any(t), func(d *spec.Document) bool { return d.Ref().Namespace != "a" })
		var tally Tally
		for _, d := range docs {
			tally.Add(d)
		}
		if offered := Offered("a", slices.Values(docs)); tally.offered() < offered {
			t.Fatalf("the bound is %d, but the namespace offers %d ports", tally.offered(), offered)
		}
	})
}
