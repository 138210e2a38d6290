package policy_test

import (
	"reflect"
	"slices"
	"testing"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// TestDestinationsIn checks the two shortcuts that receipts take: the destinations of each namespace add up to all
// destinations, and Blocks change none of them.
func TestDestinationsIn(t *testing.T) {
	found := 0
	rapidtest.CheckUntil(t, func() bool { return found > 100 }, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Any(t))
		ix := policy.New(specgen.TrustDomain, docs)
		var namespaces []string
		for _, d := range docs {
			namespaces = append(namespaces, d.Ref().Namespace)
		}
		slices.Sort(namespaces)
		namespaces = slices.Compact(namespaces)
		for _, caller := range ix.AllWorkloads(ix) {
			var joined []policy.Destination
			for _, namespace := range namespaces {
				joined = append(joined, ix.DestinationsIn(caller, namespace)...)
			}
			want := ix.Destinations(caller)
			if found += len(want); !reflect.DeepEqual(joined, want) {
				t.Fatalf("%s has the destinations %+v by namespace, want %+v", caller, joined, want)
			}
			if unblocked := ix.WithoutBlocks().Destinations(caller); !reflect.DeepEqual(unblocked, want) {
				t.Fatalf("%s has the destinations %+v without Blocks, want %+v", caller, unblocked, want)
			}
		}
	})
}
