package view_test

import (
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestTally checks that the totals follow any changes, and never accept a namespace that exceeds a quota.
func TestTally(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		v := view.New(specgen.TrustDomain).With(specgen.Approved(t, specgen.Any(t)), nil)
		for range rapid.IntRange(0, 3).Draw(t, "changes") {
			c := drawChange(t, v)
			v = v.With(c.Puts, c.Deletes)
		}
		for _, ns := range []string{"a", "ab", "b", spec.MeshNamespace} {
			tally, segments := v.Tally(ns), v.OfKind(spec.KindSegment)
			var want quota.Tally
			for d := range v.OfNamespace(ns) {
				if want.Documents++; d.IsApproval() {
					want.Approvals++
				}
			}
			if tally.Documents != want.Documents || tally.Approvals != want.Approvals || !tally.Within(quota.Limits(nil, ns), segments) {
				t.Fatalf("%s: got %+v, want %+v within the default quotas", ns, tally, want)
			}
			used := quota.Measure(ns, v.OfNamespace(ns), segments)
			for _, r := range []quota.Resource{quota.Documents, quota.Services, quota.Pairs} {
				limits := quota.Limits(nil, ns)
				if limits[r] = used.Amounts[r] - 1; tally.Within(limits, segments) {
					t.Fatalf("%s: %+v is within a limit of %d %s, which the namespace exceeds", ns, tally, limits[r], r)
				}
			}
		}
	})
}
