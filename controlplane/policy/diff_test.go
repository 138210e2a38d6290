package policy_test

import (
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// requestsPerCheck is the number of requests that each iteration of TestDiff evaluates. "make fuzz-plan"
// depends on this value.
const requestsPerCheck = 200

func changedKeys(a, b []*spec.Document) []spec.Key {
	texts := map[spec.Key]string{}
	for _, d := range a {
		texts[d.Key()] = string(spec.Canonical(d))
	}
	var out []spec.Key
	for _, d := range b {
		if texts[d.Key()] != string(spec.Canonical(d)) {
			out = append(out, d.Key())
		}
		delete(texts, d.Key())
	}
	for k := range texts {
		out = append(out, k)
	}
	return out
}

func diffOf(t rapid.TB, a, b []*spec.Document, now time.Time) []policy.Change {
	changes, err := policy.Diff(policy.New(specgen.TrustDomain, a), policy.New(specgen.TrustDomain, b), changedKeys(a, b), now, notCanceled)
	if err != nil {
		t.Fatal(err)
	}
	return changes
}

// describeChanges returns one line for each change, with its witness.
func describeChanges(changes []policy.Change) string {
	var b strings.Builder
	for _, c := range changes {
		fmt.Fprintf(&b, "%v %v → %s:%s if %s, except %q; by %v, may %v; %+v\n", c.Allowed, c.Callers, c.Service, c.Port, c.Where, c.Except, c.By, c.May, c.Witness)
	}
	return b.String()
}

func specText(docs []*spec.Document) string {
	var texts []string
	for _, d := range docs {
		texts = append(texts, spec.YAML(d))
	}
	return strings.Join(texts, "---\n")
}

// shift returns the effect of changes on a request: 1 if it becomes allowed, -1 if it becomes denied, and 0
// otherwise.
func shift(t *rapid.T, changes []policy.Change, r policy.Request) (n int) {
	for _, c := range changes {
		if !c.Contains(r) {
			continue
		}
		if n != 0 {
			t.Fatalf("%+v is in two sets of\n%s", r, describeChanges(changes))
		}
		if n = -1; c.Allowed {
			n = 1
		}
	}
	return n
}

// TestDiff edits random specs twice, from a to b to c. For each request, the three diffs must agree exactly
// with Decide, and so must WhoCan and WhatCan.
func TestDiff(t *testing.T) {
	var sets, may, requests, changed int
	rapidtest.CheckUntil(t, func() bool { return changed*20 >= requests }, func(t *rapid.T) {
		now := rapid.SampledFrom([]time.Time{reqgen.Start, time.Date(2019, 5, 1, 0, 0, 0, 0, time.UTC)}).Draw(t, "now")
		specs := [3][]*spec.Document{specgen.Approved(t, specgen.Valid(t))}
		specs[1] = specgen.Edited(t, specs[0])
		if specs[2] = specgen.Edited(t, specs[1]); rapid.IntRange(0, 4).Draw(t, "unrelated") == 4 {
			specs[2] = specgen.Valid(t)
		}
		var indexes [3]*policy.Index
		var generators [3]*reqgen.Generator
		for i, docs := range specs {
			indexes[i], generators[i] = policy.New(specgen.TrustDomain, docs), reqgen.New(specgen.TrustDomain, docs)
		}
		pairs := [3][2]int{{0, 1}, {1, 2}, {0, 2}}
		var diffs [3][]policy.Change
		var witnesses []policy.Request
		for i, p := range pairs {
			diffs[i] = diffOf(t, specs[p[0]], specs[p[1]], now)
			checkSets(t, indexes[p[0]], indexes[p[1]], diffs[i])
			for _, c := range diffs[i] {
				if witnesses, sets = append(witnesses, c.Witness), sets+1; c.May {
					may++
				}
			}
		}
		if again := diffOf(t, specgen.Shuffled(t, specs[0]), specgen.Shuffled(t, specs[1]), now); describeChanges(again) != describeChanges(diffs[0]) {
			t.Fatalf("reordering changes\n%sto\n%s", describeChanges(diffs[0]), describeChanges(again))
		}
		if none := diffOf(t, specs[0], specgen.Shuffled(t, specs[0]), now); none != nil {
			t.Fatalf("reordering alone changes\n%s", describeChanges(none))
		}

		random := rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		for range requestsPerCheck {
			r, ok := requestNear(random, generators[random.IntN(3)], witnesses, now)
			if !ok || slices.ContainsFunc(indexes[:], func(ix *policy.Index) bool { return ix.NeedsAnyPath(r) }) { // see Diff
				continue
			}
			var verdicts, shifts [3]int
			for i, ix := range indexes {
				if d := ix.Decide(r); d.Allowed && d.Reason != policy.ReasonHealth {
					verdicts[i] = 1
				}
			}
			for i, p := range pairs {
				if shifts[i] = shift(t, diffs[i], r); shifts[i] != verdicts[p[1]]-verdicts[p[0]] {
					t.Fatalf("%+v\nis %+v\nthen %+v\nbut the sets say %d:\n%s\nbefore:\n%s\nafter:\n%s", r, indexes[p[0]].Decide(r), indexes[p[1]].Decide(r),
						shifts[i], describeChanges(diffs[i]), specText(specs[p[0]]), specText(specs[p[1]]))
				}
			}
			if shifts[0]+shifts[1] != shifts[2] {
				t.Fatalf("%+v: two steps differ from one: %v", r, shifts)
			}
			if requests++; shifts != [3]int{} {
				changed++
			}
			checkQuestions(t, indexes[0], r)
			checkLogin(t, indexes[0], r)
		}
	})
	t.Logf("%d requests, %d of them changed; %d sets, %d of them may", requests, changed, sets, may)
	if changed*20 < requests {
		t.Errorf("only %d of %d requests changed their verdict", changed, requests)
	}
}

// requestNear returns either a random request or a witness with some parts replaced by random values.
func requestNear(random *rand.Rand, g *reqgen.Generator, witnesses []policy.Request, now time.Time) (policy.Request, bool) {
	var w policy.Request
	if len(witnesses) > 0 {
		w = witnesses[random.IntN(len(witnesses))]
	}
	made, ok := g.To(random.IntN, w.Service)
	if !ok || random.IntN(4) == 0 {
		made, ok = g.To(random.IntN, spec.Ref{})
	}
	r := made.Request
	r.Token.Unverified = "" // see Diff
	if w.Port != "" && (!ok || random.IntN(2) == 0) {
		for _, take := range []func(){
			func() { w.CallerID, w.Plaintext = r.CallerID, r.Plaintext }, func() { w.Method = r.Method }, func() { w.Path = r.Path },
			func() { w.Path += []string{"/", "/a", "/B", "%2Fb", ";a", "//", "/ada"}[random.IntN(7)] }, func() { w.Upgrade = r.Upgrade },
			func() { w.Token = r.Token }, func() { w.Headers = r.Headers }, func() { w.Source = r.Source }, func() { w.Denied = !w.Denied },
			func() { w.Time = w.Time.Add(time.Duration(random.IntN(400*24*60)) * time.Minute) },
		} {
			if random.IntN(6) == 0 {
				take()
			}
		}
		if r, ok = w, true; r.TCP {
			r.Method, r.Path, r.Upgrade = "", "", ""
		}
	}
	if r.Time.Before(now) {
		r.Time = now
	}
	if r.Authority == "" { // an empty authority means the primary host, which can differ between specs
		r.Authority = r.Service.Name + "." + r.Service.Namespace + ".mesh"
		if w.Service == r.Service && w.Port == r.Port && w.Authority != "" {
			r.Authority = w.Authority
		}
	}
	r.Instances = g.Instances(random.IntN)
	return r, ok && r.Port != "" && r.Path != policy.HealthPath
}

// checkSets checks each witness, and checks that no two sets could be merged.
func checkSets(t *rapid.T, before, after *policy.Index, changes []policy.Change) {
	seen := map[string]bool{}
	for i, c := range changes {
		text, _ := json.Marshal(c.Requests)
		opaque := slices.ContainsFunc([]string{`"cel"`, `"authorizerDenies"`, `"side"`, `"instance"`, `"intercepting"`, `"approval"`}, func(word string) bool {
			return strings.Contains(string(text), word)
		})
		if c.May && !opaque {
			t.Fatalf("this depends only on the spec:\n%s%+v\n%+v", describeChanges(changes[i:i+1]), c.Before, c.After)
		}
		if !c.May && (!c.Contains(c.Witness) || before.Decide(c.Witness).Allowed == c.Allowed || after.Decide(c.Witness).Allowed != c.Allowed) {
			t.Fatalf("the witness is wrong:\n%s", describeChanges(changes[i:i+1]))
		}
		key := fmt.Sprint(c.Allowed, c.Service, c.Port, c.Protocol, c.Callers == nil, c.Gateway, c.May, c.Witness.Authority, c.Where, c.Except)
		if seen[key] && c.Port != spec.ExternalPort { // callers of an external service can have different hosts
			t.Fatalf("two sets differ only in their callers:\n%s", describeChanges(changes))
		}
		seen[key] = true
	}
}

// TestDiffMergesGateways adds and removes a grant for two gateways, of which only edge/public may pass an invalid JWT.
func TestDiffMergesGateways(t *testing.T) {
	without, _ := edgeSpec(t, oneDocument("EdgeGateway", "edge/second", gatewayAdmitting("shop", "")))
	grant := oneDocument("Grant", "shop/both", "from: {gateways: [edge/public, edge/second], users: {provider: corp}}, to: {services: [web], paths: [/both]}")
	with := slices.Concat(without, parseAll(t, grant))
	for _, changes := range [][]policy.Change{diffOf(t, without, with, edgeNow), diffOf(t, with, without, edgeNow)} {
		if len(changes) != 1 || len(changes[0].Callers) != 2 {
			t.Fatalf("want one set for both gateways, got:\n%s", describeChanges(changes))
		}
		r := changes[0].Witness
		if r.Token.State = policy.TokenInvalid; changes[0].Contains(r) {
			t.Errorf("the set contains a request with an invalid JWT:\n%s", describeChanges(changes))
		}
	}
}

// checkLogin checks that the sets for a bearer token also describe the user's login. If a port accepts both tokens, it
// must reach the same decision.
func checkLogin(t *rapid.T, ix *policy.Index, bearer policy.Request) {
	gateway, _ := ix.WorkloadOf(bearer.CallerID)
	if !ix.IsGateway(gateway) || bearer.Token.State != policy.TokenValid || bearer.TCP {
		return
	}
	login, anonymous := bearer, bearer
	login.Token.Login, anonymous.Token = &policy.Login{Gateway: gateway}, policy.Token{}
	a, b := ix.Decide(bearer), ix.Decide(login)
	ignored := ix.IgnoresBearer(bearer) && a.Reason == ix.Decide(anonymous).Reason
	if a.Reason != b.Reason && a.Reason != policy.ReasonToken && b.Reason != policy.ReasonToken && !ignored {
		t.Fatalf("%+v\nis %+v\nbut with a login %+v", bearer, a, b)
	}
}

// checkQuestions checks that WhoCan and WhatCan agree with the decision for a workload's request.
func checkQuestions(t *rapid.T, ix *policy.Index, r policy.Request) {
	text, ok := requestText(r)
	caller, own := ix.WorkloadOf(r.CallerID)
	if _, declared := ix.Workload(caller); !ok || !own || !declared || r.Plaintext {
		return
	}
	who, err := policy.WhoCan(ix, "", text, r.Time, notCanceled)
	if err != nil {
		t.Fatalf("%s: %v", text, err)
	}
	if ix.Decide(r).Allowed && slices.Equal(ix.Resolve(r.Service), []spec.Ref{r.Service}) && !callerNamed(who, caller.String()).All {
		t.Fatalf("%+v is allowed, but WhoCan says %v", r, who)
	}
	compare(t, ix, who, caller.String(), text, r)
}
