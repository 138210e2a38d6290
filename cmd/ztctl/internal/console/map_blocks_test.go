package console

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func blockNames(blocks []*consolev1.ActiveBlock) string {
	var names []string
	for _, b := range blocks {
		names = append(names, b.Name)
	}
	return strings.Join(names, ",")
}

func block(name, fields string) string { return doc("Block", name, fields+", reason: incident") }

func TestBlockedEdges(t *testing.T) {
	const partner = "spiffe://partner.example"
	yaml := graphSpec + doc("Mesh", "mesh/mesh", "trustDomain: shop.example, federation: [{trustDomain: partner.example, endpoint: {url: 'https://partner.example/b'}}]") +
		doc("Grant", "shop/partner", "from: {spiffeIDs: ["+partner+"/a, "+partner+"/b]}, to: {services: [cart]}")
	for _, c := range []struct{ name, fields, caller, service, want string }{
		{"shop/b", "workloads: [web]", "shop/web", "shop/orders", "blocked shop/b"},
		{"shop/b", "workloads: [web]", "shop/web", "shop/cart", "blocked shop/b"},
		{"shop/b", "workloads: [web]", "shop/*", "bank/payments", "used shop/b"},
		{"shop/b", "workloads: [web]", "shop/orders", "bank/payments", "used"},
		{"shop/b", "workloads: [web], services: [baskets]", "shop/web", "shop/cart", "blocked shop/b"},
		{"shop/b", "workloads: [web], services: [baskets]", "shop/web", "shop/orders", "used"},
		{"shop/b", "workloads: [web], until: '2020-01-01T00:00:00Z'", "shop/web", "shop/orders", "used"},
		{"shop/b", "workloads: [cart]", "shop/cart", "shop/orders", "denied shop/b"}, // no grant would allow the calls
		{"shop/b", "namespaces: [shop]", "shop/*", "bank/payments", "blocked shop/b"},
		{"shop/b", "namespaces: [shop]", "shop/orders", "bank/payments", "blocked shop/b"},
		{"shop/b", "services: [cart]", "plaintext", "shop/cart", "blocked shop/b"},
		{"shop/b", "services: [cart]", "ops/probe", "*", "unused shop/b"},
		{"ops/b", "workloads: [probe]", "ops/probe", "*", "blocked ops/b"},
		{"bank/b", "services: [cards]", "bank/payments", "bank/cards", "blocked bank/b"},
		{"mesh/b", "trustDomains: [shop.example]", "bank/payments", "bank/ledger", "blocked mesh/b"},
		{"mesh/b", "trustDomains: [partner.example]", partner, "shop/cart", "blocked mesh/b"},
		{"mesh/b", "spiffeIDs: [" + partner + "/a]", partner, "shop/cart", "unused mesh/b"},
		{"mesh/b", "spiffeIDs: [" + partner + "/a, " + partner + "/b]", partner, "shop/cart", "blocked mesh/b"},
	} {
		e := newGraph(stateOf(t, yaml+block(c.name, c.fields)), graphObservations()).edge(pair{c.caller, c.service})
		if got := strings.TrimSpace(e.State + " " + blockNames(e.Blocks)); got != c.want {
			t.Errorf("with the Block {%s}, the edge from %s to %s is %q, want %q", c.fields, c.caller, c.service, got, c.want)
		}
	}
}

func TestBlockedUsers(t *testing.T) {
	staff := doc("Grant", "shop/staff", "from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [canary]}")
	for _, c := range []struct{ fields, service, want string }{
		{"users: {provider: corp, subjects: [ada]}", "shop/db", "blocked mesh/b"}, // the grant lists only ada
		{"users: {provider: corp, subjects: [eve]}", "shop/db", "requestable"},
		{"users: {provider: corp, subjects: [eve]}", "shop/canary", "unused mesh/b"},
		{"users: {provider: corp, subjects: [eve]}", "shop/web", "unused"},
		{"workloads: [edge/public]", "shop/web", "blocked mesh/b"},
	} {
		g := newGraph(stateOf(t, gatewaySpec+staff+block("mesh/b", c.fields)), &observations{recent: minute(), history: minute()})
		e := g.edge(pair{"edge/public", c.service})
		if got := strings.TrimSpace(e.State + " " + blockNames(e.Blocks)); got != c.want {
			t.Errorf("with the Block {%s}, the edge to %s is %q, want %q", c.fields, c.service, got, c.want)
		}
	}
}

func TestBlockedNodes(t *testing.T) {
	g := newGraph(stateOf(t, graphSpec+block("shop/caller", "workloads: [web], until: SOON")+block("shop/callee", "services: [baskets]")+
		block("bank/pair", "workloads: [payments], services: [ledger]")), graphObservations())
	for id, want := range map[string]string{
		"shop/web": "from shop/caller", "shop/cart": "to shop/callee", "shop/baskets": "to shop/callee",
		"bank/payments": "bank/pair", "bank/ledger": "bank/pair", "shop/orders": "", "shop/*": "", "plaintext": "",
	} {
		n := g.node(id)
		if got := map[bool]string{true: "from "}[n.CallsBlocked] + map[bool]string{true: "to "}[n.CallersBlocked] + blockNames(n.Blocks); got != want {
			t.Errorf("the Blocks of %s are %q, want %q", id, got, want)
		}
	}
	if b := g.node("shop/web").Blocks[0]; b.Rule != "shop/web may call nothing" || b.Reason != "incident" || b.Until == nil {
		t.Errorf("the Block of shop/web is %v, want its rule, reason and expiration", b)
	}
	gate := &ztv1.DecisionRecord{Caller: "spiffe://shop.example/ns/shop/sa/web", Service: "shop/orders", Port: "http", Reason: "default"}
	if got := g.summaryOf(gate); !strings.Contains(got, "The Block shop/caller") {
		t.Errorf("a blocked caller's connection is explained as %q, want the Block", got)
	}
	gate.Reason = "block" // the Block was removed before the servers could name it
	if got, want := g.summaryOf(gate), "A Block denied the call from shop/web to shop/orders."; got != want {
		t.Errorf("a denial by an unnamed Block is explained as %q, want %q", got, want)
	}
	if p := new(views).permissions(g, []*consolev1.Edge{g.edge(pair{"shop/web", "shop/cart"})})[0]; p.Removal != nil {
		t.Errorf("a grant whose caller is blocked is %v, want no advice to remove it", p)
	}
}
