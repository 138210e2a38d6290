package console

import (
	"testing"

	"github.com/google/go-cmp/cmp"
)

// TestBlockedMemberOfGroup checks that a service's page does not show a group's access as if it applied to a blocked member.
func TestBlockedMemberOfGroup(t *testing.T) {
	g := newGraph(stateOf(t, graphSpec+block("shop/b", "workloads: [web]")+block("shop/c", "services: [cart]")), graphObservations())
	for workload, want := range map[string]string{"shop/web": stateBlocked, "shop/cart": stateUsed} {
		if _, out := g.edgesOf([]string{workload}); out[0].Caller != "shop/*" || out[0].State != want {
			t.Errorf("the calls of %s are %q, want the group's edge to be %s", workload, describe(out), want)
		}
	}
	for service, want := range map[string]string{"shop/cart": stateBlocked, "shop/orders": stateUnused} {
		if in, _ := g.edgesOf([]string{service}); in[0].Service != "*" || in[0].State != want {
			t.Errorf("the callers of %s are %q, want the group's edge to be %s", service, describe(in), want)
		}
	}
}

func TestEdgesOfPort(t *testing.T) {
	s := stateOf(t, twoPorts+doc("Workload", "shop/cart", "")+
		doc("Grant", "shop/read", "from: {workloads: [web]}, to: {services: [orders], ports: [http]}")+
		doc("Grant", "shop/cart", "from: {workloads: [cart]}, to: {services: [orders], ports: [http, admin]}")+
		doc("Grant", "mesh/probe", "from: {anyWorkload: true}, to: {allServices: true, ports: [http]}"))
	g := newGraph(s, &observations{history: minute(), recent: minute(
		onPort("admin", row("shop/web", "shop/orders", "shop/read", 1, 0)), onPort("http", row("shop/cart", "shop/orders", "shop/cart", 1, 0)),
	)})
	for port, want := range map[string][]string{
		"admin": {"shop/cart -> shop/orders unused shop/cart", "shop/web -> shop/orders revoked"},
		"http":  {"* -> * unused mesh/probe", "shop/cart -> shop/orders used mesh/probe,shop/cart", "shop/web -> shop/orders unused mesh/probe,shop/read"},
	} {
		in, _ := g.onPort(port).edgesOf([]string{"shop/orders"})
		if diff := cmp.Diff(want, describe(in)); diff != "" {
			t.Errorf("the callers of port %s (-want +got):\n%s", port, diff)
		}
	}
}
