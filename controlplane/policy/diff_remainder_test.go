package policy_test

import (
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// checkAgainstDecide checks that the changes contain exactly the requests whose verdict changes, and that only sets
// marked with Overlaps share a request.
func checkAgainstDecide(t *rapid.T, was, is []*spec.Document, changes []policy.Change) {
	before, after := policy.New(specgen.TrustDomain, was), policy.New(specgen.TrustDomain, is)
	checkSets(t, before, after, changes)
	var witnesses []policy.Request
	for _, c := range changes {
		witnesses = append(witnesses, c.Witness)
	}
	generators := []*reqgen.Generator{reqgen.New(specgen.TrustDomain, was), reqgen.New(specgen.TrustDomain, is)}
	random := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
	for range requestsPerCheck {
		r, ok := requestNear(random, generators[random.IntN(2)], witnesses, reqgen.Start)
		if !ok {
			continue
		}
		checkQuestions(t, after, r)
		if before.NeedsAnyPath(r) || after.NeedsAnyPath(r) { // see Diff
			continue
		}
		allows := func(ix *policy.Index) bool { d := ix.Decide(r); return d.Allowed && d.Reason != policy.ReasonHealth }
		in := slices.DeleteFunc(slices.Clone(changes), func(c policy.Change) bool { return !c.Contains(r) })
		wrong := func(c policy.Change) bool { return c.Allowed != allows(after) || len(in) > 1 && !c.Overlaps }
		if (allows(before) != allows(after)) != (len(in) > 0) || slices.ContainsFunc(in, wrong) {
			t.Fatalf("%+v\nis %+v\nthen %+v\nbut is in\n%sof\n%s\nbefore:\n%s\nafter:\n%s", r, before.Decide(r), after.Decide(r),
				describeChanges(in), describeChanges(changes), specText(was), specText(is))
		}
	}
}

// TestDiffAsIfMany applies the methods for ports with many grants to random specs with every feature.
func TestDiffAsIfMany(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		was := specgen.Approved(t, specgen.Valid(t))
		is, overlap := specgen.Edited(t, specgen.Edited(t, was)), rapid.Bool().Draw(t, "overlap")
		changes, err := policy.DiffAsIfMany(policy.New(specgen.TrustDomain, was), policy.New(specgen.TrustDomain, is), changedKeys(was, is), reqgen.Start, overlap)
		if err != nil || !overlap && slices.ContainsFunc(changes, func(c policy.Change) bool { return c.Overlaps }) {
			t.Fatalf("%v\n%s", err, describeChanges(changes))
		}
		checkAgainstDecide(t, was, is, changes)
	})
}

// crowdedPort returns a spec in which the given grants let one caller reach one port.
func crowdedPort(t *testing.T, grants []string) []*spec.Document {
	docs, _ := validSpec(t, oneDocument("Workload", "shop/web", "")+servingWorkload("shop/orders", "")+
		oneDocument("IdentityProvider", "mesh/corp", `issuer: "https://corp.example", audiences: [shop], jwks: {uri: "https://corp.example/keys"}, `+
			"claims: [{name: groups, kind: list}, {name: scope, kind: words}]")+strings.Join(grants, ""))
	return docs
}

// randomGrants returns n grants for crowdedPort whose paths and conditions often overlap.
func randomGrants(random *rand.Rand, n int) (out []string) {
	pick := func(list ...string) string { return list[random.IntN(len(list))] }
	for i := range n {
		path := "/" + pick("a", "b", "*") + "/" + pick("a", "b", "c", "*")
		to := "paths: ['" + path + pick("", "/**", "/**") + "']"
		if random.IntN(8) == 0 {
			to = "paths: ['" + path + "/**'], except: [{paths: ['" + path + "/a']}]"
		}
		users := pick("", fmt.Sprintf(", users: {provider: corp, claims: {groups: [g%d], scope: [s%d]}}", random.IntN(4), random.IntN(4)))
		when := pick("", "", fmt.Sprintf(", when: {windows: [{zone: %s, start: '0%d:00', end: '1%d:30'}]}", pick("Europe/Berlin", "America/New_York"), random.IntN(9), random.IntN(9)))
		out = append(out, oneDocument("Grant", fmt.Sprint("shop/g", i), "from: {workloads: [web]"+users+"}, to: {services: [orders], "+to+pick("", ", methods: [GET]")+"}"+when))
	}
	return out
}

// TestDiffOfCrowdedPort adds and removes many overlapping grants on one port.
func TestDiffOfCrowdedPort(t *testing.T) {
	for _, seed := range trial.Seeds(t, 2, 6) { // each case takes too long for the 100 checks of rapid.Check
		random := rand.New(rand.NewPCG(seed, 0))
		grants := randomGrants(random, 40)
		was, is := crowdedPort(t, grants[:seed%6*8]), crowdedPort(t, grants[random.IntN(30):])
		check := rapid.MakeFuzz(func(t *rapid.T) { checkAgainstDecide(t, was, is, diffOf(t, was, is, reqgen.Start)) })
		check(t, []byte(strings.Repeat(fmt.Sprint("seed", seed), 20)))
	}
}

// TestDiffBudget checks that a budget of any size leads either to the complete result or to an error that names the port.
func TestDiffBudget(t *testing.T) {
	grants := randomGrants(rand.New(rand.NewPCG(1, 0)), 40)
	was, is := crowdedPort(t, grants[:20]), crowdedPort(t, grants[20:])
	before, after := policy.New(specgen.TrustDomain, was), policy.New(specgen.TrustDomain, is)
	diff := func(steps int) ([]policy.Change, error) {
		return policy.DiffWithin(before, after, changedKeys(was, is), time.Unix(1<<31, 0), 0, mdd.Budget(steps))
	}
	want, err := diff(1 << 30)
	if err != nil || want == nil {
		t.Fatal(want, err)
	}
	for steps := 1000; ; steps *= 2 {
		got, err := diff(steps)
		if err == nil {
			if steps == 1000 || describeChanges(got) != describeChanges(want) {
				t.Errorf("%d steps result in\n%s", steps, describeChanges(got))
			}
			return
		}
		if got != nil || !strings.HasPrefix(err.Error(), "shop/orders:http: ") || !strings.Contains(err.Error(), "change fewer grants at a time") {
			t.Fatalf("%d steps result in %d sets and the error %q", steps, len(got), err)
		}
	}
}
