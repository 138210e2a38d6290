package learn_test

import (
	"math/rand/v2"
	"reflect"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestDeciderAgreesWithDecide checks the evaluator that every Judge uses against the reference, on random specs.
func TestDeciderAgreesWithDecide(t *testing.T) {
	allowed := 0
	rapidtest.CheckUntil(t, func() bool { return allowed > 0 }, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Valid(t))
		ix, requests := policy.New(specgen.TrustDomain, docs), reqgen.New(specgen.TrustDomain, docs)
		decider, random := ix.NewDecider(), rand.New(rand.NewPCG(rapid.Uint64().Draw(t, "seed"), 0))
		for range 100 {
			made, ok := requests.To(random.IntN, spec.Ref{})
			if !ok {
				continue
			}
			r := made.Request
			got, want := decider.Decide(&r), ix.Decide(r)
			if want.Hints = nil; !reflect.DeepEqual(got, want) {
				t.Fatalf("%+v\n got %+v\nwant %+v", r, got, want)
			}
			if got.Allowed {
				allowed++
			}
		}
	})
	if allowed == 0 {
		t.Error("no request was allowed")
	}
}
