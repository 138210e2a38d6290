package console

import (
	"fmt"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestReach checks the highlighted edges, and that the usage of a grant is unknown to an editor who cannot see its traffic.
func TestReach(t *testing.T) {
	for _, test := range []struct {
		name, from, to string
		user           *ztv1.AdminInfo
		want           []string
	}{
		{name: "from a workload", from: "shop/web", want: []string{
			"bank/payments 1 bank/pay used", "shop/cart 1 shop/fill unused", "shop/orders 1 shop/read used",
			"bank/cards 2 bank/charge unused", "bank/ledger 2 bank/books used",
			"bank/payments -> bank/cards", "bank/payments -> bank/ledger", "shop/* -> bank/payments", "shop/web -> shop/cart", "shop/web -> shop/orders",
		}},
		{name: "from anonymous callers, as an editor", from: "anonymous", user: &ztv1.AdminInfo{Role: "editor", Namespaces: []string{"shop"}}, want: []string{
			"shop/cart 1 shop/legacy", "bank/payments 2 bank/pay used", "bank/cards 3 bank/charge unknown", "bank/ledger 3 bank/books used",
			"bank/payments -> bank/cards", "bank/payments -> bank/ledger", "plaintext -> shop/cart", "shop/* -> bank/payments",
		}},
		{name: "to a workload", to: "shop/orders", want: []string{
			"ops/probe 1 mesh/probe unused", "shop/web 1 shop/read used", "ops/probe -> *", "shop/web -> shop/orders",
		}},
	} {
		s := stateOf(t, graphSpec)
		s.user = test.user
		g := newGraph(s, graphObservations())
		found, _, err := g.chains(&consolev1.GetReachRequest{From: test.from, To: test.to}, t.Context().Err)
		if err != nil {
			t.Fatal(err)
		}
		resp := g.reach(found, test.from+test.to)
		var got []string
		for _, c := range resp.Chains {
			last := c.Hops[len(c.Hops)-1]
			got = append(got, strings.TrimSpace(fmt.Sprintf("%s %d %s %s", c.Name, c.Length, last.Grant+last.Exception, last.Usage)))
		}
		for _, e := range resp.Edges {
			got = append(got, e.Caller+" -> "+e.Service)
		}
		if diff := cmp.Diff(test.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", test.name, diff)
		}
	}
	g := newGraph(stateOf(t, graphSpec), graphObservations())
	for _, name := range []string{"shop/nothing", "--help", "bank/cards"} {
		if _, _, err := g.chains(&consolev1.GetReachRequest{From: name}, t.Context().Err); err == nil {
			t.Errorf("the chains from %q succeeded, want an error", name)
		}
	}
}
