package why_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/why"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestIngress checks that each missing part between a client and an application is the only problem reported.
func TestIngress(t *testing.T) {
	const (
		url   = "https://shop.example/orders/7"
		route = "gateways: [public], hosts: [shop.example], rules: [{paths: [/old], redirect: {path: /orders}}, {paths: [/orders/**], to: [{service: orders}]}]"
		corp  = `{apiVersion: ztmesh.dev/v1alpha1, kind: IdentityProvider, metadata: {namespace: mesh, name: corp}, ` +
			`spec: {issuer: "https://corp.example", audiences: [a], jwks: {uri: "https://corp.example/keys"}}}`
	)
	var certificate *ztv1.GatewayCertificate
	noSecret := func(f *fleet) {
		f.call.Credential = func(spec.Ref) *ztv1.CredentialStatus { return &ztv1.CredentialStatus{} }
	}
	unusable := func(reserved bool) func(*fleet) {
		return func(f *fleet) {
			f.call.ProviderProblem = func(spec.Ref) (string, bool) { return "no discovery", reserved }
		}
	}
	for _, tt := range []struct {
		request, user     string
		spoil             func(*fleet)
		part, state, text string
	}{
		{url, "ada", nil, "connection", "ok", "shop/public can reach shop/orders"},
		{url, "", nil, "policy", "unknown", "requires a user"},
		{url, "eve", nil, "policy", "wrong", "no grant allows the call to shop/orders"},
		{"postgres://db.shop.mesh", "ada", nil, "route", "ok", "ztctl connect db.shop.mesh"},
		{"TCP db.shop.mesh:1", "ada", nil, "names", "wrong", "has no port 1"},
		{"GET orders /orders/7", "ada", nil, "route", "unknown", "the host shop.example leads to"},
		{"https://other.example/", "", nil, "listener", "wrong", "no listener"},
		{"https://shop.example:8443/", "", nil, "listener", "wrong", "at port 443, not 8443"},
		{"https://shop.example/a", "", nil, "route", "wrong", "add a rule to EdgeRoute shop/r"},
		{"https://shop.example/old?a", "", nil, "route", "note", "redirects the request to https://shop.example/orders?a"},
		{"https://shop.example/api/7?a", "ada", func(f *fleet) {
			f.put("EdgeRoute", "r", strings.Replace(route, "paths: [/orders/**]", "paths: [/api/**], rewrite: {prefix: /orders}", 1))
		}, "route", "ok", "rewrites the path to /orders/7?a"},
		{"http://shop.example/a", "", nil, "route", "note", "https://shop.example/a with status 308"},
		{url, "ada", func(*fleet) { certificate.NotAfter = nil }, "certificate", "wrong", "no certificate for shop.example"},
		{url, "ada", func(*fleet) { certificate.NotAfter = timestamppb.New(now) }, "certificate", "wrong", "expired"},
		{url, "ada", noSecret, "login", "wrong", "ztctl credential set shop/client"},
		{url, "", noSecret, "login", "wrong", "ztctl credential set shop/client"},
		{url, "ada", unusable(false), "login", "wrong", "cannot use provider corp: no discovery"},
		{url, "", unusable(true), "login", "wrong", `"finding: reserved-address", "subject: mesh/corp"`},
		{"https://shop.example/old", "", unusable(true), "login", "ok", "people log in"}, // the request needs no login
		{url, "ada", func(f *fleet) { f.proxies["public"] = nil }, "gateway", "wrong", "on the gateway's host"},
		{url, "ada", func(f *fleet) {
			f.put("EdgeRoute", "r", strings.Replace(route, "{service: orders}", "{service: orders}, {service: orders, subset: canary}", 1))
			empty := &ztv1.ClusterReading{Name: xds.Backend{Service: "shop/orders", Port: "http", Subset: "canary"}.Cluster()}
			f.readings["public1"].Clusters = append(f.readings["public1"].Clusters, empty)
		}, "callee", "note", "the subset canary of shop/orders has no ready instance, so the rule's other backends receive its requests"},
		{url, "ada", func(f *fleet) {
			f.put("EdgeRoute", "r", strings.Replace(route, "{service: orders}", "{service: orders, weight: 0}, {service: orders, subset: canary}", 1))
		}, "callee", "wrong", "shop/orders has no instance in the subset canary"},
		{url, "ada", func(f *fleet) { f.proxies["orders"] = nil }, "callee", "wrong", "shop/orders has no proxy"},
		{url, "ada", func(f *fleet) {
			f.put("Workload", "next", "serves: [{name: http, port: 8080, protocol: http}]")
			f.proxies["next"] = []*why.Instance{f.instance("next", "next1")}
			f.put("EdgeRoute", "r", strings.Replace(route, "{service: orders}", "{service: orders}, {service: next}", 1))
		}, "policy", "partly", "gateways: [shop/public]"},
	} {
		f := newFleet(t)
		docs, _ := spec.Parse([]spec.File{{Content: []byte(corp)}})
		f.call.Index = f.call.Index.With(docs, nil)
		f.put("EdgeGateway", "public", `listeners: [{host: shop.example, acme: true}], acme: {directory: "https://ca.example/dir"}, `+
			"login: {provider: corp, host: shop.example, client: edge, credential: client}")
		f.put("EdgeRoute", "r", route)
		f.put("Grant", "ada", "from: {gateways: [public], users: {provider: corp, subjects: [ada]}}, to: {services: [orders, db]}")
		f.proxies["public"] = []*why.Instance{f.instance("public", "public1")}
		certificate = &ztv1.GatewayCertificate{Gateway: "shop/public", Name: "shop.example", NotAfter: timestamppb.New(now.Add(time.Hour))}
		f.call.Certificates = func() []*ztv1.GatewayCertificate { return []*ztv1.GatewayCertificate{certificate} }
		f.call.Credential = func(spec.Ref) *ztv1.CredentialStatus { return &ztv1.CredentialStatus{Version: 1} }
		if tt.spoil != nil {
			tt.spoil(f)
		}
		f.call.Test = &ztv1.Test{As: &ztv1.Subject{Workload: "public"}, Request: tt.request}
		if tt.user != "" {
			f.call.Test.As.User = &ztv1.User{Provider: "corp", Subject: tt.user}
		}
		got, err := why.Follow(f.call)
		if err != nil {
			t.Fatal(err)
		}
		wanted := func(c *ztv1.WayCheck) bool {
			return c.Part == tt.part && c.State == tt.state && strings.Contains(c.Message+c.Hint+c.Grant, tt.text)
		}
		other := func(c *ztv1.WayCheck) bool { return (c.State == "wrong" || c.State == "partly") && !wanted(c) }
		if !slices.ContainsFunc(got.Checks, wanted) || slices.ContainsFunc(got.Checks, other) {
			t.Errorf("%s by %q: got %v, want a %s check that is %s and contains %q", tt.request, tt.user, got.Checks, tt.part, tt.state, tt.text)
		}
	}
}

// TestNoTunnelAtGatewayAPI checks that the diagnosis recommends neither a tunnel nor a Grant for a gateway that has no tunnels.
func TestNoTunnelAtGatewayAPI(t *testing.T) {
	f := newFleet(t)
	docs, _ := spec.Parse([]spec.File{{Content: []byte(`{apiVersion: ztmesh.dev/v1alpha1, kind: EdgeGateway, metadata: {namespace: shop, name: public}, ` +
		`spec: {listeners: [{host: shop.example, certificate: tls}]}}`)}})
	docs[0].Metadata.DerivedFrom = &ztv1.DerivedFrom{Kind: "Gateway", Namespace: "shop", Name: "public"}
	f.call.Index = f.call.Index.With(docs, nil)
	f.proxies["public"] = []*why.Instance{f.instance("public", "public1")}
	f.wantCheck(t, "public", "TCP db.shop.mesh:5432", "wrong", "declare an EdgeGateway for the tunnels")
	got, _ := why.Follow(f.call)
	if slices.ContainsFunc(got.Checks, func(c *ztv1.WayCheck) bool { return c.Grant != "" || strings.Contains(c.Message, "ztctl connect") }) {
		t.Errorf("got %v, want no tunnel and no Grant", got.Checks)
	}
}
