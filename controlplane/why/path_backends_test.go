package why_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/why"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestBackendsOfServiceRoutes checks that a diagnosis covers exactly the instances that the matching rule leads to.
func TestBackendsOfServiceRoutes(t *testing.T) {
	const (
		subsets = "service: orders, rules: [{paths: [/new/**], to: [{service: orders, subset: canary}]}, " +
			"{paths: [/both], to: [{service: orders, weight: 3}, {service: orders, subset: canary, weight: 1}]}]"
		members = "service: any, rules: [{paths: [/new/**], to: [{service: next}]}, {to: [{service: orders, weight: 1}, {service: next, weight: 0}]}]"
	)
	canary := func(f *fleet) {
		f.addPod("orders", "orders2", "10.0.0.18").Record.Pod.Services = []string{"front", "canary"}
	}
	brokenCanary := func(f *fleet) {
		canary(f)
		f.proxies["orders"][1].Nacks = []*ztv1.Nack{{Resource: "in/http", Message: "address in use"}}
	}
	startingCanary := func(f *fleet) {
		brokenCanary(f)
		pod := f.proxies["orders"][1].Record.Pod
		pod.Services, pod.Subsets = []string{"front"}, []string{"canary"}
	}
	nodePort := func(local bool) func(*fleet) {
		return func(f *fleet) {
			s := f.call.Network.Services[0]
			s.LocalNodePorts, s.Ports[0].NodePort, f.call.Network.Nodes = local, 30080, &logv1.KubernetesNodes{Addresses: []string{"10.1.0.1"}}
		}
	}
	onlyCanary := func(f *fleet) { f.proxies["orders"][0].Record.Pod.Services = []string{"front", "canary"} }
	blocked := func(f *fleet) { f.put("Block", "next", "services: [next], reason: test") }
	for _, tt := range []struct {
		route, request string
		spoil          func(*fleet)
		passes, want   string // a check that must pass, and the worst result
	}{
		{subsets, "GET http://orders.shop.mesh:15001/new/1", canary, "rule 1 of ServiceRoute shop/r sends 100% of these requests to the subset canary of shop/orders", ""},
		{subsets, "GET http://orders.shop.mesh:15001/new/1", nil, "", "wrong: shop/orders has no instance in the subset canary"},
		{subsets, "GET http://orders.shop.mesh:15001/both", nil, "sends 25% of these requests to the subset canary", ""},
		{subsets, "GET http://orders.shop.mesh:15001/old", brokenCanary, "no rule of ServiceRoute shop/r matches", ""},
		{subsets, "GET http://orders.shop.mesh:15001/old", onlyCanary, "no rule of ServiceRoute shop/r matches", ""},
		{subsets, "GET http://orders.shop.mesh:15001/new/1", brokenCanary, "", "wrong: the proxy of shop/orders (instance orders2) rejected"},
		{subsets, "GET http://10.0.0.8:8080/new/1", nil, "", ""},
		{subsets, "GET http://front/new/1", nil, "", ""},
		{"kubernetesService: front, " + subsets, "GET http://orders.shop.mesh:15001/new/1", nil, "", ""},
		{"kubernetesService: front, " + subsets, "GET http://front/new/1", nil, "", "wrong: shop/orders has no instance in the subset canary"},
		{"kubernetesService: front, " + subsets, "GET http://front/new/1", canary, "to the subset canary", ""},
		{"kubernetesService: front, " + subsets, "GET http://front/old", brokenCanary, "no rule of", ""},
		{"kubernetesService: front, " + subsets, "GET http://front/old", startingCanary, "no rule of", ""},
		{"kubernetesService: front, " + subsets, "GET http://10.1.0.1:30080/new/1", nodePort(false), "", "wrong: shop/orders has no instance in the subset canary"},
		{"kubernetesService: front, " + subsets, "GET http://10.1.0.1:30080/new/1", nodePort(true), "", "unknown: Kubernetes Service shop/front sets"},
		{"service: orders, rules: [{name: gone, to: [{status: 404}]}]", "GET http://orders.shop.mesh:15001/", nil, "", `wrong: rule 1 ("gone") of ServiceRoute shop/r responds to 100%`},
		{"service: orders, rules: [{to: [{service: orders}, {status: 500}]}]", "GET http://orders.shop.mesh:15001/", nil, "sends 50%", "partly: rule 1 of ServiceRoute shop/r responds to 50%"},
		{members, "GET http://any.shop.mesh:15001/old", blocked, "rule 2 of ServiceRoute shop/r sends 100% of these requests to shop/orders", ""},
		{members, "GET http://any.shop.mesh:15001/new/1", blocked, "to shop/next", "wrong: "},
		{members, "GET http://any.shop.mesh:15001/new/1", nil, "to shop/next", "wrong: shop/next has no proxy"},
	} {
		f := newPods(t)
		f.put("Workload", "next", "serves: [{name: http, port: 8080, protocol: http}]")
		f.put("Service", "any", "workloads: [orders, next]")
		f.put("Grant", "any", "from: {workloads: [web]}, to: {services: [any]}")
		f.put("ServiceRoute", "r", tt.route)
		for _, name := range []string{
			"backend/shop/orders/http+subset=canary", "backend/shop/orders/http+without=canary", "backend/shop/orders/http+via=svc/shop/any/http",
			"backend/shop/orders/http+subset=canary+via=kubernetes/main/shop/front/80", "backend/shop/orders/http+without=canary+within=kubernetes/main/shop/front/80",
		} {
			f.readings["web1"].Clusters = append(f.readings["web1"].Clusters, &ztv1.ClusterReading{Name: name, Hosts: []*ztv1.HostReading{{Address: "10.0.0.8:8080"}}})
		}
		if tt.spoil != nil {
			tt.spoil(f)
		}
		f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "web"}, Request: tt.request}
		resp, err := why.Follow(f.call)
		if err != nil {
			t.Fatalf("%s: %v", tt.request, err)
		}
		got := ""
		for _, state := range []string{"unknown", "partly", "wrong"} {
			if i := slices.IndexFunc(resp.Checks, func(c *ztv1.WayCheck) bool { return c.State == state }); i >= 0 {
				got = state + ": " + resp.Checks[i].Message
			}
		}
		routed := slices.ContainsFunc(resp.Checks, func(c *ztv1.WayCheck) bool { return c.State == "ok" && strings.Contains(c.Message, tt.passes) })
		if !routed || !strings.HasPrefix(got, tt.want) || tt.want == "" && got != "" {
			t.Errorf("%s with %s: got %q, want %q and %q in %v", tt.request, tt.route, got, tt.want, tt.passes, resp.Checks)
		}
	}
}
