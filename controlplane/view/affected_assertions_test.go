package view_test

import (
	"fmt"
	"slices"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestImpactThroughRoutes removes and restores each document of random specs. Every test through a gateway whose result or
// notes change must be among those that run again. The Assertions belong to a namespace that no change targets.
func TestImpactThroughRoutes(t *testing.T) {
	specs, now, changed := rapid.Custom(specgen.Valid), time.Date(2030, 1, 1, 12, 0, 0, 0, time.UTC), map[string]int{}
	for seed := int(trial.Seed(t)); min(changed[spec.KindEdgeRoute], changed[spec.KindGrant]) < 40; seed++ {
		docs := specs.Example(seed)
		assertions := assertionsThroughRoutes(t, policy.New(specgen.TrustDomain, docs), docs)
		if assertions == nil {
			continue
		}
		with := view.New(specgen.TrustDomain).With(slices.Concat(docs, assertions), nil)
		before := policy.RunTests(with.Index, assertions, now)
		for _, d := range docs {
			without := with.With(nil, []spec.Key{d.Key()})
			impacts := []*view.Impact{with.Impact(without, view.Change{Deletes: []spec.Key{d.Key()}}), without.Impact(with, view.Change{Puts: []*spec.Document{d}})}
			for i, r := range policy.RunTests(without.Index, assertions, now) {
				if outcomeOf(r) == outcomeOf(before[i]) {
					continue
				}
				changed[d.Kind]++
				for _, impact := range impacts {
					if _, others := impact.Assertions(); !slices.Contains(others, assertions[i]) || !impact.Alters(assertions[i], spec.Mentions(assertions[i])) {
						t.Fatalf("spec %d: %s turns %q into %q for %v, but the test does not run again", seed, d.Key(), outcomeOf(before[i]), outcomeOf(r), r.Test)
					}
				}
			}
		}
	}
}

func outcomeOf(r policy.TestResult) string { return fmt.Sprint(r.Problem == nil, r.Notes) }

// assertionsThroughRoutes returns Assertions with one test each, for the hosts and the backends of the routes.
func assertionsThroughRoutes(t *testing.T, ix *policy.Index, docs []*spec.Document) []*spec.Document {
	var lines []string
	for _, d := range docs {
		for _, name := range d.GetEdgeRoute().GetGateways() {
			gateway, _ := spec.ParseRef(name, d.Ref().Namespace)
			user := ""
			if login, ok := ix.Login(gateway); ok {
				user = ", user: {subject: ada, provider: " + login.Provider + "}"
			}
			requests := []string{"https://" + d.GetEdgeRoute().GetHosts()[0] + "/a"}
			if to := d.GetEdgeRoute().GetRules()[0].GetTo(); to != nil && to[0].GetPort() != "" {
				service, _ := spec.ParseRef(to[0].GetService(), d.Ref().Namespace)
				requests = append(requests, fmt.Sprintf("GET %s:%s /a", service, to[0].GetPort()))
			}
			for _, request := range requests {
				for _, want := range []string{"allow", "deny"} {
					lines = append(lines, fmt.Sprintf("Assertion audit/a%d tests: [{as: {gateway: %s%s}, request: %q, want: %s}]", len(lines), gateway, user, request, want))
				}
			}
		}
	}
	if lines == nil {
		return nil
	}
	return edgeChange(t, lines...).Puts
}
