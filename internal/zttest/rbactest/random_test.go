package rbactest_test

import (
	"slices"
	"strings"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// requests is the number of requests per spec.
const requests = 1000

// TestRandom compares the compiled configuration of random specs with the evaluator, on requests that try to
// bypass the policy. If they disagree, rapid prints its seed and the smallest spec and request that it finds.
func TestRandom(t *testing.T) {
	reasons := map[string]int{}
	pairs := 0
	// A short run can miss a rare reason, such as an Exception, so only the full tier waits for every reason.
	// TestDecisions covers the same reasons with fixed cases.
	covered := func() bool { return trial.ByTier(t, true, len(uncovered(reasons)) == 0) }
	rapidtest.CheckUntil(t, covered, func(t *rapid.T) { pairs += compare(t, reasons) })
	t.Logf("%d pairs: %v", pairs, reasons)
	if !covered() {
		t.Errorf("no request was decided for the reasons %q: the generators don't cover them", uncovered(reasons))
	}
}

// TestRandomCrowded is like TestRandom, but one namespace has so many workloads that gates hold them as a set.
func TestRandomCrowded(t *testing.T) {
	reasons, sets := map[string]int{}, 0
	rapidtest.CheckUntil(t, func() bool { return reasons["grant"] > 0 && reasons["default"] > 0 }, func(t *rapid.T) {
		docs := specgen.Crowded(t, specgen.Approved(t, specgen.Valid(t)))
		ix, found := policy.New(specgen.TrustDomain, docs), false
		ix.Workloads(func(w *policy.Workload) bool {
			c, err := compile.NewBatch(ix, nil, nil, parallel.NewMemo()).Workload(w.Ref)
			if err != nil {
				t.Fatal(err)
			}
			found = slices.ContainsFunc(c.Inbound, func(in xds.Inbound) bool { return in.GateSet != nil })
			return !found
		})
		if found {
			sets++
			compareSpec(t, docs, requests/5, reasons)
		}
	})
	t.Logf("%d specs with sets: %v", sets, reasons)
	if !t.Failed() && (reasons["grant"] == 0 || reasons["default"] == 0) {
		t.Error("the specs with sets must both allow and deny requests: the generators don't cover that")
	}
}

func FuzzRandom(f *testing.F) {
	f.Fuzz(rapid.MakeFuzz(func(t *rapid.T) { compare(t, map[string]int{}) }))
}

// compare sends requests to a random spec and compares the decisions.
func compare(t *rapid.T, reasons map[string]int) int {
	return compareSpec(t, specgen.Approved(t, specgen.Valid(t)), requests, reasons)
}

// compareSpec sends a number of requests to a spec and compares the decisions.
func compareSpec(t *rapid.T, docs []*spec.Document, requests int, reasons map[string]int) int {
	authorize(t, docs)
	g := reqgen.New(specgen.TrustDomain, docs)
	if rapid.IntRange(0, 3).Draw(t, "lengthened") == 3 {
		docs = specgen.Lengthened(docs)
	}
	j := newSpecProxies(specgen.TrustDomain, docs)
	random := func(n int) int { return rapid.IntRange(0, n-1).Draw(t, "pick") }
	j.instances = g.Instances(random)
	pairs := 0
	for range requests {
		r, ok := g.To(random, spec.Ref{})
		if !ok {
			return pairs
		}
		r = g.WithLogin(random, r)
		r.Instances = j.instances
		asked, err := j.compare(r, reasons)
		if err != nil {
			t.Fatalf("%v\nauthorization %q\n%s", err, r.Authorization, text(docs))
		}
		if asked {
			pairs++
		}
	}
	return pairs
}

// authorize gives some workloads an external authorizer.
func authorize(t *rapid.T, docs []*spec.Document) {
	for _, d := range docs {
		http := slices.ContainsFunc(d.GetWorkload().GetServes(), func(p *ztv1.Port) bool { return p.GetProtocol() != policy.TCP })
		if http && rapid.IntRange(0, 2).Draw(t, "authorized") == 2 {
			d.GetWorkload().ExternalAuthorizer = &ztv1.ExternalAuthorizer{Target: "127.0.0.1:9191"}
		}
	}
}

func text(docs []*spec.Document) string {
	var out []string
	for _, d := range docs {
		out = append(out, spec.YAML(d))
	}
	return strings.Join(out, "---\n")
}
