package policy_test

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestSplitCallers checks that the two parts of a gate hold each of its identities exactly once, also after a change
// has added or removed workloads.
func TestSplitCallers(t *testing.T) {
	sets := 0
	rapidtest.CheckUntil(t, func() bool { return sets > 0 }, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Any(t))
		c := drawChange(t, docs)
		old := policy.New(specgen.TrustDomain, docs)
		for _, ix := range []*policy.Index{old.With(c.puts, c.deletes), old} {
			ix.Workloads(func(w *policy.Workload) bool {
				for _, p := range w.Ports {
					rules := ix.Rules(w.Ref, p.Name)
					shared, got := ix.SplitCallers(rules, 1)
					for _, id := range shared {
						for _, domain := range append([]string{specgen.TrustDomain}, ix.Trust().Aliases...) {
							got = append(got, strings.Replace(id, specgen.TrustDomain, domain, 1))
						}
					}
					slices.Sort(got)
					if want := ix.Callers(rules); !slices.Equal(got, want) {
						t.Fatalf("%s:%s: got %v, of which %v are shared, want %v", w.Ref, p.Name, got, shared, want)
					}
					sets += len(shared)
				}
				return true
			})
		}
	})
	if sets == 0 {
		t.Error("no gate had a shared part")
	}
}
