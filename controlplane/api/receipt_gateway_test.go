package api

import (
	"fmt"
	"strings"
	"testing"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

var publicInstance, spareInstance = strings.Repeat("3", 32), strings.Repeat("4", 32)

const (
	staffOfPublic = "from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}"
	ordersPorts   = "{serves: [{name: http, port: %d, protocol: http}, {name: db, port: 5432, protocol: tcp}]}"
)

func gatewayYAML(name, namespaces string) string {
	return documentYAML("EdgeGateway", "edge", name, `{listeners: [{host: "*.corp.example", namespaces: [`+namespaces+`], certificate: corp}]}`)
}

func routeYAML(gateway, fields string) string {
	return documentYAML("EdgeRoute", "shop", "site", "{gateways: [edge/"+gateway+"], hosts: [shop.corp.example], "+fields+"}")
}

// newTenants adds two disconnected gateways in the namespace edge. Both tenants publish a service through edge/public.
// The proxy of other/db is disconnected too.
func newTenants(t *testing.T) *twoTeams {
	m := newTwoTeams(t)
	applyYAML(t, m.log, gatewayYAML("public", "shop, other")+gatewayYAML("spare", "shop, other")+
		documentYAML("Credential", "edge", "corp", `{hosts: ["*.corp.example"], certificate: {}}`)+
		documentYAML("IdentityProvider", "mesh", "corp", `{issuer: "https://id.example", audiences: [api], jwks: {uri: "https://id.example/keys"}, claims: [{name: groups, kind: list}]}`)+
		documentYAML("Workload", "shop", "orders", fmt.Sprintf(ordersPorts, 8080))+
		documentYAML("Grant", "shop", "staff", "{"+staffOfPublic+", to: {services: [orders], ports: [http]}}")+
		documentYAML("Grant", "shop", "tunnels", "{"+staffOfPublic+", to: {services: [orders], ports: [db]}}")+
		routeYAML("public", "rules: [{to: [{service: orders}]}]")+
		documentYAML("Grant", "other", "public", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [db]}}")+
		documentYAML("EdgeRoute", "other", "site", "{gateways: [edge/public], hosts: [other.corp.example], rules: [{to: [{service: db}]}]}"))
	enroll(t, m.log, "edge/public", publicInstance)
	enroll(t, m.log, "edge/spare", spareInstance)
	return m
}

// TestReceiptRequiresGateways checks which changes wait for a disconnected gateway.
func TestReceiptRequiresGateways(t *testing.T) {
	t.Parallel()
	const (
		onlyGateway = "open, edge/public unconfirmed"
		withCallee  = onlyGateway + ", shop/orders enforced"
	)
	for name, c := range map[string]struct{ change, want string }{
		"paths":      {routeYAML("public", "rules: [{paths: [/a], to: [{service: orders}]}]"), onlyGateway},
		"headers":    {routeYAML("public", "rules: [{to: [{service: orders}], responseHeaders: {set: {x-a: b}}}]"), onlyGateway},
		"CORS":       {routeYAML("public", `rules: [{to: [{service: orders}]}], cors: {origins: ["https://a.example"]}`), onlyGateway},
		"rate limit": {routeYAML("public", "rules: [{to: [{service: orders}]}], requestsPerMinute: 5"), onlyGateway},
		"size limit": {routeYAML("public", "rules: [{to: [{service: orders}]}], maxBodyBytes: 5"), onlyGateway},
		"new route": {
			documentYAML("EdgeRoute", "shop", "old", "{gateways: [edge/spare], hosts: [old.corp.example], rules: [{redirect: {host: new.example}}]}"),
			"open, edge/spare unconfirmed",
		},
		"moved route":      {routeYAML("spare", "rules: [{to: [{service: orders}]}]"), onlyGateway + ", edge/spare unconfirmed, shop/orders enforced"},
		"backend's port":   {documentYAML("Workload", "shop", "orders", fmt.Sprintf(ordersPorts, 8081)), withCallee},
		"anonymous route":  {documentYAML("Grant", "shop", "all", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [orders], ports: [http]}}"), withCallee},
		"anonymous tunnel": {documentYAML("Grant", "shop", "all", "{from: {gateways: [edge/public], anonymous: true}, to: {services: [orders], ports: [db]}}"), withCallee},

		"narrowed Grant for open streams": {documentYAML("Grant", "shop", "staff", "{"+strings.Replace(staffOfPublic, "staff", "dba", 1)+", to: {services: [orders], ports: [http]}}"), withCallee},
		"blocked user": {
			documentYAML("Block", "mesh", "anna", "{users: {provider: corp, subjects: [anna]}, reason: r}"),
			onlyGateway + ", other/db unconfirmed, shop/orders enforced",
		},

		"additional Grant":     {documentYAML("Grant", "shop", "dev", "{"+strings.Replace(staffOfPublic, "staff", "dev", 1)+", to: {services: [orders], ports: [http]}}"), "complete, shop/orders enforced"},
		"Grant for a workload": {documentYAML("Grant", "shop", "web", "{from: {workloads: [web]}, to: {services: [orders], ports: [http]}}"), "complete, shop/orders enforced"},
		"blocked workload":     {documentYAML("Block", "shop", "web", "{workloads: [web], reason: r}"), "complete, other/db unconfirmed (optional)"},
	} {
		m := newTenants(t)
		revision := applyYAML(t, m.log, c.change)
		m.want(name, revision, c.want)

		progress, err := m.server.ProgressIn(revision, map[bool]string{true: "mesh", false: "shop"}[name == "blocked user"])
		if err != nil {
			t.Fatal(err)
		}
		if confirmed, affected := progress(); (confirmed == affected) != strings.HasPrefix(c.want, "complete") {
			t.Errorf("%s: the Kubernetes status counts %d of %d proxies, want it to agree with the receipt %q", name, confirmed, affected, c.want)
		}
	}
}

// TestReceiptAtSharedGateway checks that the owners and the tenants of a gateway wait only for the gateway.
func TestReceiptAtSharedGateway(t *testing.T) {
	t.Parallel()
	m := newTenants(t)
	m.proxies[publicInstance] = m.proxies[ordersInstance]
	narrowed := applyYAML(t, m.log, documentYAML("Grant", "shop", "staff", "{"+staffOfPublic+", to: {services: [orders], ports: [http], methods: [GET]}}"))
	m.want("a connected gateway only has to end streams", narrowed, "complete, shop/orders enforced")
	route := applyYAML(t, m.log, routeYAML("public", "rules: [{paths: [/a], to: [{service: orders}]}]"))
	m.want("a tenant changes its route", route, "complete, edge/public enforced")
	m.want("the owners remove a tenant", applyYAML(t, m.log, gatewayYAML("public", "shop")), "complete, edge/public enforced, other/db unconfirmed (optional)")

	for want, rejections := range map[string][]*ztv1.HeldProxy{
		"open, edge/public nacked": {rejecting(xds.RouteType, xds.PublicRoutes(443)), rejecting(xds.ListenerType, xds.PublicRoutes(443))},
		"complete, edge/public enforced": {
			rejecting(xds.ClusterType, xds.ClusterName("other/db", "http")), rejecting(xds.ListenerType, "edge/http"),
		},
	} {
		for _, m.proxies[publicInstance] = range rejections {
			m.want(fmt.Sprint("the gateway rejects ", m.proxies[publicInstance].Proxy.Nacks), route, want)
		}
	}
	m.proxies[publicInstance] = rejecting(xds.RouteType, xds.PublicRoutes(443))
	m.want("the gateway rejects routes that the revision did not change", narrowed, "complete, shop/orders enforced")
}
