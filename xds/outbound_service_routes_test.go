package xds

import (
	"fmt"
	"slices"
	"testing"
)

// TestIdleShares checks that only an idle backend's requests move, in proportion, and never to a status or to the weight 0.
func TestIdleShares(t *testing.T) {
	rule := SiteRule{
		Backends: []Backend{{Subset: "b", Weight: 30}, {Subset: "c", Weight: 10}, {Subset: "d"}},
		Idle:     []Backend{{Subset: "a", Weight: 40}},
	}
	var got []string
	for _, r := range splitRanges(rule.shares(Backend.Cluster), 80) {
		got = append(got, fmt.Sprint(r.Subset, r.end))
	}
	if want := []string{"b30", "c40", "b70", "c80"}; !slices.Equal(got, want) {
		t.Errorf("got the ranges %v, want %v", got, want)
	}
	rule.Statuses = map[uint32]uint32{500: 20}
	for weight, want := range map[uint64]uint32{20: 200_000, 50: 800_000, 60: 0} { // the last route has no fraction
		if got := rule.fraction(weight).GetDefaultValue().GetNumerator(); got != want {
			t.Errorf("the routes up to the weight %d match %d of a million requests, want %d", weight, got, want)
		}
	}
}
