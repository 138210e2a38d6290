package policy_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestWitnessOfWords checks that the witness for a claim of kind words matches exactly the intended values.
func TestWitnessOfWords(t *testing.T) {
	// Each grant is a map of claims. The claims scope and again are the same field of the JWT.
	specOf := func(t *testing.T, kind string, grants ...string) ([]*spec.Document, *policy.Index) {
		text := oneDocument("Workload", "shop/web", "") + servingWorkload("shop/orders", "") +
			oneDocument("IdentityProvider", "mesh/corp", `issuer: "https://corp.example", audiences: [shop], jwks: {uri: "https://corp.example/keys"}, `+
				"claims: [{name: scope, kind: "+kind+"}, {name: again, kind: words, path: [scope]}]")
		for i, claims := range grants {
			text += oneDocument("Grant", fmt.Sprint("shop/g", i), "from: {workloads: [web], users: {provider: corp, claims: {"+claims+"}}}, to: {services: [orders]}")
		}
		return validSpec(t, text)
	}
	for name, c := range map[string]struct {
		kind          string // the kind of scope before the change
		before, after []string
		want          any      // the witness's claim
		values        []string // the claim in the result of UserOf
	}{
		"one word":  {"words", nil, []string{"scope: [a]"}, "a", []string{"a"}},
		"two words": {"words", nil, []string{"scope: [b], again: [a]"}, "a b", []string{"a", "b"}},
		"a phrase":  {"words", nil, []string{"scope: [b a]"}, "b a", []string{"b a"}},
		"a phrase without its words": {
			"words", []string{"scope: [a]"}, []string{"scope: [a, a b]"}, []any{"a b"}, []string{"a b"},
		},
		"words without their phrase": {
			"words", []string{"scope: [a b]"}, []string{"scope: [a b]", "scope: [a], again: [b]"}, []any{"a", "b"}, []string{"a", "b"},
		},
		"a phrase and another word": {"words", nil, []string{"scope: [a b], again: [c]"}, []any{"a b", "c"}, []string{"a b", "c"}},
		"formerly a list":           {"list", []string{"scope: [a]"}, []string{"scope: [a]"}, "a", []string{"a"}},
		"formerly a string":         {"string", []string{"scope: [a]"}, []string{"scope: [a]"}, []any{"a"}, []string{"a"}},
	} {
		t.Run(name, func(t *testing.T) {
			was, before := specOf(t, c.kind, c.before...)
			is, after := specOf(t, "words", c.after...)
			changes, err := policy.Diff(before, after, changedKeys(was, is), time.Now(), notCanceled)
			if err != nil || len(changes) == 0 {
				t.Fatalf("%d changes, %v", len(changes), err)
			}
			opened := changes[0]
			if !opened.Allowed || opened.May || !opened.Contains(opened.Witness) {
				t.Fatalf("the witness is not confirmed:\n%s", describeChanges(changes))
			}
			token := opened.Witness.Token
			if diff := cmp.Diff(c.want, token.Claims["scope"]); diff != "" {
				t.Errorf("the claim (-want +got):\n%s", diff)
			}
			if diff := cmp.Diff(c.values, after.UserOf(token).GetClaims()["scope"].GetValues()); diff != "" {
				t.Errorf("UserOf (-want +got):\n%s", diff)
			}
			if _, list := c.want.([]any); list != (len(after.ListedWords(token)) > 0) {
				t.Errorf("ListedWords returns %q for %#v", after.ListedWords(token), c.want)
			}
		})
	}
}
