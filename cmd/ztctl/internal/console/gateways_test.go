package console

import (
	"fmt"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var gatewaySpec = doc("IdentityProvider", "mesh/corp", "issuer: 'https://id.corp.example', audiences: [api], jwks: {uri: 'https://id.corp.example/keys'}") +
	doc("Credential", "edge/wild", "hosts: ['*.corp.example'], certificate: {}") +
	doc("EdgeGateway", "edge/public", "listeners: [{host: '*.corp.example', namespaces: [shop], certificate: wild}]") +
	doc("EdgeGateway", "edge/out", "egress: {namespaces: [shop]}") +
	doc("Workload", "shop/web", servesHTTP) + doc("Workload", "shop/canary", servesHTTP) + doc("Workload", "edge/probe", "") +
	doc("Workload", "shop/db", "serves: [{name: pg, port: 5432, protocol: tcp}]") +
	doc("EdgeRoute", "shop/site", "gateways: [edge/public], hosts: [shop.corp.example], rules: [{paths: [/old], redirect: {path: /new}}, "+
		"{methods: [GET], paths: [/**], headers: {x-beta: ['1']}, to: [{service: web, weight: 9}, {service: canary}]}]") +
	doc("Grant", "shop/everyone", "from: {gateways: [edge/public], anonymous: true}, to: {services: [web], methods: [GET]}") +
	doc("Grant", "shop/probe", "from: {namespaces: [edge]}, to: {services: [web]}") +
	doc("Grant", "shop/dba", "from: {gateways: [edge/public], users: {provider: corp, subjects: [ada]}}, to: {services: [db]}, "+
		"onRequest: {approvers: {provider: corp, subjects: [bob]}}")

func TestGatewayOnMap(t *testing.T) {
	g := newGraph(stateOf(t, gatewaySpec), &observations{recent: minute(row("edge/public", "shop/web", "", 5, 0)), history: minute()})
	var got []string
	for i, line := range describe(g.wholeMap().Edges) {
		e := g.wholeMap().Edges[i]
		got = append(got, fmt.Sprint(line, " ", e.Anonymous, e.OnRequest))
	}
	// The grant for the gateway's namespace does not apply to the gateway, so the gateway's traffic does not use it.
	want := []string{
		"edge/* -> shop/web unused shop/probe false false",
		"edge/public -> shop/db requestable shop/dba false true",
		"edge/public -> shop/web used shop/everyone true false",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("edges (-want +got):\n%s", diff)
	}
	if in, out := g.node("edge/public").Kind, g.node("edge/out").Kind; in != "gateway" || out != "egress" {
		t.Errorf("the gateways have the kinds %q and %q", in, out)
	}
	_, calls := g.edgesOf([]string{"edge/public"})
	if permissions := new(views).permissions(g, calls); len(permissions) != 2 || permissions[0].Usage != "requestable" || permissions[0].Removal != nil {
		t.Errorf("the gateway has the permissions %v", permissions)
	}

	login := &observations{recent: minute(row("edge/public", "shop/web", "", 0, 1)), history: minute(), denied: &ztv1.ListDeniedResponse{}}
	if e := newGraph(stateOf(t, gatewaySpec), login).edge(pair{"edge/public", "shop/web"}); e.State != stateUnused {
		t.Errorf("after a request without a login, the edge is %v, want its access to be shown", e)
	}
	staff := doc("Grant", "shop/staff", "from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [db]}")
	if e := newGraph(stateOf(t, gatewaySpec+staff), &observations{}).edge(pair{"edge/public", "shop/db"}); e.OnRequest || !e.MoreOnRequest {
		t.Errorf("with standing access, the edge is %v, want only more access to be on request", e)
	}
	if b := must(newGraph(stateOf(t, gatewaySpec+block("shop/b", "services: [db]")), &observations{}).gatewayView("", time.Now())).Tunnels[0]; !b.Blocked {
		t.Errorf("a blocked service is %v, want it to be marked", b)
	}

	stray := doc("EdgeRoute", "bank/stray", "gateways: [edge/public], hosts: [bank.corp.example], rules: [{redirect: {host: bank.example}}]")
	view := must(newGraph(stateOf(t, gatewaySpec+stray), &observations{}).gatewayView("", time.Now()))
	if r := view.Routes[1]; r.Hosts != nil || len(r.UnservedHosts) != 1 || !view.StatusUnknown {
		t.Errorf("without a status, and with a route that the gateway does not admit, the view is %v", view)
	}
}

func TestGatewayView(t *testing.T) {
	t.Parallel()
	m := mesh.New(t, mesh.Config{})
	b := open(t, m.Contexts(m.Servers[0]))
	if view := get(b, &consolev1.GetGatewayResponse{}, "/console/v1/gateway"); view.Node != nil {
		t.Errorf("without gateways, the view is %v", view)
	}
	m.Apply(doc("Mesh", "mesh/mesh", "trustDomain: "+m.TrustDomain) + gatewaySpec)
	view := get(b, &consolev1.GetGatewayResponse{}, "/console/v1/gateway")
	got := view.Names
	describeBackend := func(b *consolev1.GatewayBackend) {
		line := fmt.Sprint(b.Service, ":", b.Port, " ", b.Weight)
		for _, g := range b.Grants {
			line += fmt.Sprint(" ", g.Name, " ", g.Anonymous, g.OnRequest)
		}
		got = append(got, line)
	}
	for _, route := range view.Routes {
		got = append(got, fmt.Sprint(route.Name, route.Hosts))
		for _, rule := range route.Rules {
			got = append(got, rule.Match+"|"+rule.Redirect)
			for _, backend := range rule.Backends {
				describeBackend(backend)
			}
		}
	}
	for _, tunnel := range view.Tunnels {
		describeBackend(tunnel)
	}
	want := []string{
		"edge/public", "edge/out", "shop/site[shop.corp.example]", "/old|302 to /new", "GET /** with x-beta: 1|",
		"shop/canary:http 1", "shop/web:http 9 shop/everyone true false", "shop/db:pg 0 shop/dba false true",
	}
	if diff := cmp.Diff(want, got); diff != "" {
		t.Errorf("the view (-want +got):\n%s", diff)
	}
	if failed := b.try(view, "/console/v1/gateway", "name", "shop/web"); failed.GetReason() != "not-found" {
		t.Errorf("a workload's name gets %v", failed)
	}
	if names := get(b, &consolev1.ListNamesResponse{}, "/console/v1/names"); !cmp.Equal(names.Gateways, []string{"edge/public"}) {
		t.Errorf("the suggested gateways are %q", names.Gateways)
	}

	check := &consolev1.CheckAccessRequest{Question: "can", Caller: "edge/public", Request: "GET shop/web /"}
	if resp := must(b.views.CheckAccess(t.Context(), check)); !resp.Can.Allowed {
		t.Errorf("an anonymous request: %v", resp)
	}
	check.Request, check.User = "POST shop/web /", &ztv1.User{Provider: "corp", Subject: "ada"}
	resp := must(b.views.CheckAccess(t.Context(), check))
	if from := parseDocument(resp.Fix.GetYaml()); from == nil || !cmp.Equal(from.GetGrant().GetFrom().GetGateways(), []string{"edge/public"}) {
		t.Errorf("a user's denied request: %v", resp)
	}
}
