package plan_test

import (
	"encoding/json"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestIrrelevantGrants plans a random change to one grant twice and compares the results. The second plan
// also adds an unused Service, which forces the planner to index all grants.
func TestIrrelevantGrants(t *testing.T) {
	idle := parse(t, "Service idle/idle {workloads: [none]}")
	rapidtest.Check(t, func(t *rapid.T) {
		stored := append(specgen.Valid(t), &spec.Document{Document: &ztv1.Document{
			Kind: spec.KindAssertion, Metadata: &ztv1.Metadata{Namespace: spec.MeshNamespace, Name: "a"},
			Spec: &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Never: []*ztv1.Statement{specgen.Statement(t)}}},
		}})
		grants := slices.DeleteFunc(specgen.Any(t), func(d *spec.Document) bool { return d.Kind != spec.KindGrant })
		written := []*spec.Document{rapid.SampledFrom(grants).Draw(t, "grant")}
		var texts [2]string
		for i, docs := range [][]*spec.Document{written, slices.Concat(written, idle)} {
			p, err := plan.Make(plan.Change{TrustDomain: specgen.TrustDomain, Stored: stored, Written: docs, Merge: true, Now: now}, func() error { return nil })
			if err != nil {
				t.Fatal(err)
			}
			p.Documents = nil
			text, _ := json.MarshalIndent(p, "", " ")
			texts[i] = string(text)
		}
		if diff := cmp.Diff(texts[1], texts[0]); diff != "" {
			t.Errorf("(-all grants +relevant ones):\n%s", diff)
		}
	})
}
