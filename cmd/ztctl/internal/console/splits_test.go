package console

import (
	"fmt"
	"slices"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestSplit(t *testing.T) {
	s := stateOf(t, doc("Workload", "shop/orders", servesHTTP)+
		doc("ServiceRoute", "shop/canary", "service: orders, rules: [{paths: [/beta], to: [{service: orders, weight: 3}, {service: orders, subset: canary}]}]"))
	proxy := func(connected bool, subsets ...string) *ztv1.Proxy {
		return &ztv1.Proxy{Workload: "shop/orders", Connected: connected, Subsets: subsets}
	}
	g := newGraph(s, &observations{status: &ztv1.GetStatusResponse{Proxies: []*ztv1.Proxy{proxy(true), proxy(true, "blue"), proxy(true, "canary"), proxy(false, "canary")}}})
	counted := func(subset, port string, requests, errors uint64) *ztv1.TrafficRow {
		return &ztv1.TrafficRow{Service: "shop/orders", Subset: subset, Port: port, Counts: &ztv1.TrafficCounts{Requests: requests, ServerErrors: errors}}
	}
	traffic := minute(counted("", "http", 120, 0), counted("blue", "http", 60, 0), counted("canary", "http", 60, 30), counted("canary", "admin", 60, 0))
	routes := g.index.SplitsOf(spec.Ref{Namespace: "shop", Name: "orders"})
	if len(routes) != 1 || !slices.ContainsFunc(routes, divides) {
		t.Fatalf("got the routes %v, want one that divides the requests", routes)
	}
	var got []string
	for _, b := range g.split(routes[0], traffic).Backends {
		text := fmt.Sprintf("%q: %d ready, %g requests, %g errors", b.Subset, b.GetReady(), b.Rates.GetRequests(), b.Rates.GetErrors())
		for _, w := range b.Weights {
			text += fmt.Sprintf(", %g of %q", w.Share, w.Match)
		}
		got = append(got, text)
	}
	want := []string{`"": 2 ready, 3 requests, 0 errors, 0.75 of "/beta", 1 of ""`, `"canary": 1 ready, 1 requests, 0.5 errors, 0.25 of "/beta"`}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the backends (-want +got):\n%s", diff)
	}
}
