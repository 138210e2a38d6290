package policy_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestRefusesUDP(t *testing.T) {
	const refuse = "intercept: all, otherDestinations: refuse"
	for _, test := range []struct {
		fields          string
		fresh, upgraded bool
	}{
		{"intercept: all", false, false},
		{refuse, true, false},
		{refuse + ", otherUDP: pass", false, false},
		{refuse + ", otherUDP: refuse", true, true},
		{refuse + `, udpDestinations: ["10.0.0.5:123"]`, true, true},
	} {
		// Changing the routing mode of an upgraded cluster is not an opt-in.
		docs := parseAll(t, oneDocument("Workload", "shop/web", test.fields)+oneDocument("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: address"))
		for routing, want := range map[string]bool{spec.RoutingAddress: test.fresh, "": test.upgraded} {
			ix := policy.New("shop.example", docs).WithDefaultRouting(routing)
			if w, _ := ix.Workload(shopWeb); ix.RefusesUDP(w) != want {
				t.Errorf("%s with the default routing %q: got %t, want %t", test.fields, routing, !want, want)
			}
		}
	}
}
