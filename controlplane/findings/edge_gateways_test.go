package findings_test

import (
	"slices"
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	publicGateway = `EdgeGateway edge/public {listeners: [{host: "*.corp.example", namespaces: [shop], acme: true}], ` +
		`acme: {directory: "https://ca.example/dir"}, login: {provider: corp, host: login.corp.example, client: edge}}` + "\n"
	ordersRoute  = "EdgeRoute shop/r {gateways: [edge/public], hosts: [shop.corp.example], rules: [{to: [{service: orders}]}]}\n"
	adaOnRequest = "Grant shop/g {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [db]}, onRequest: {approvers: {provider: corp, subjects: [ada]}}}\n"
)

func TestEdgeRules(t *testing.T) {
	grant := func(who, to string) string {
		return "Grant shop/g {from: {gateways: [edge/public], " + who + "}, to: {services: [" + to + "}}\n"
	}
	const reads = "orders], methods: [GET], paths: [/a]"
	ada, anonymous := grant("users: {provider: corp, subjects: [ada]}", reads), grant("anonymous: true", reads)
	with := func(field string) string { return strings.Replace(ordersRoute, "rules", field+", rules", 1) }
	sticky := func(affinity string) string {
		return strings.ReplaceAll(ordersRoute+ada, "orders", "cart") + "Workload shop/cart {serves: [{name: http, port: 8080, protocol: http, affinity: {" + affinity + "}}]}\n"
	}
	for _, tt := range []struct{ docs, want string }{
		{ordersRoute + ada, ""},
		{ordersRoute + anonymous, "anonymous-grant Grant shop/g; unlimited-route EdgeRoute shop/r"},
		{with("requestsPerMinute: 60") + anonymous, "anonymous-grant Grant shop/g"},
		{ordersRoute + grant("users: {provider: corp}", reads), "any-user Grant shop/g"},
		{ordersRoute + grant("users: {provider: corp}", `orders], userPaths: ["/u/{sub}"]`), ""},
		{ordersRoute, "route-without-grant EdgeRoute shop/r"},
		{sticky("cookie: S"), "address-cookie EdgeRoute shop/r"},
		{sticky("cookie: S, opaque: true"), ""},
		{ada, "grant-without-route Grant shop/g"},
		{strings.Replace(ada, "public", "*", 1), "grant-without-route Grant shop/g"},
		{strings.Replace(ada, "public", "*", 1) + ordersRoute + strings.Replace(publicGateway, "public", "second", 1), ""},
		{strings.Replace(anonymous, "edge/public", "empty/*", 1), "anonymous-grant Grant shop/g"},
		{grant("users: {provider: corp, subjects: [ada]}", "db]"), ""},
		{adaOnRequest, ""},
		{strings.Replace(adaOnRequest, ", subjects: [ada]", "", 1), "any-user Grant shop/g"},
		{ordersRoute + strings.Replace(adaOnRequest, "[db]", "[orders]", 1), ""},
		{with(`cors: {origins: ["https://a.example"], credentials: true}`) + ada, "cors-credentials EdgeRoute shop/r"},
		{with(`cors: {origins: ["*"]}`) + ada, ""},
		// An application cannot forward a login, so its callers and callees need no user.
		{ordersRoute + ada + "Grant shop/in {from: {workloads: [web]}, to: {services: [" + reads + "}}\n" +
			"Grant shop/out {from: {workloads: [orders]}, to: {services: [stock], methods: [a.B/Get]}}", ""},
	} {
		if got := names(of(findings.Audit(input(t, publicGateway+tt.docs)))); got != tt.want {
			t.Errorf("%s\ngot %q, want %q", tt.docs, got, tt.want)
		}
	}
	withPlain := strings.Replace(publicGateway, "[{host", `[{host: "*", scheme: http, namespaces: [shop]}, {host`, 1)
	for docs, want := range map[string]string{
		with("schemes: [http], requestsPerMinute: 60") + anonymous:                                          "anonymous-grant Grant shop/g; plain-route EdgeRoute shop/r",
		strings.Replace(with("schemes: [http]"), "to: [{service: orders}]", "redirect: {scheme: https}", 1): "",
	} {
		if got := names(of(findings.Audit(input(t, withPlain+docs)))); got != want {
			t.Errorf("%s\ngot %q, want %q", docs, got, want)
		}
	}
	for _, field := range []string{"trustedHops: 1", "proxyProtocol: true"} {
		if got := names(of(findings.Audit(input(t, strings.Replace(publicGateway, "acme: true", "acme: true, "+field, 1))))); got != "trusted-hops EdgeGateway edge/public" {
			t.Errorf("%s: got %q", field, got)
		}
		limited := ordersRoute + strings.Replace(ada, "}}\n", "}, when: {sourceCIDRs: [192.0.2.0/24]}}\n", 1)
		for ranges, want := range map[string]int{"": 1, ", loadBalancerCIDRs: [10.1.0.0/16]": 0} {
			docs := strings.Replace(publicGateway, "acme: true", "acme: true, "+field+ranges, 1) + limited
			if got := of(findings.Audit(input(t, docs)), "forgeable-client-address"); len(got) != want {
				t.Errorf("a grant with sourceCIDRs behind %s%s: got %q, want %d findings", field, ranges, names(got), want)
			}
		}
		for ranges, want := range map[string]int{"10.1.0.0/16": 0, "10.1.0.0/16, 0.0.0.0/0": 1} {
			docs := strings.Replace(publicGateway, "acme: true", "acme: true, "+field+", loadBalancerCIDRs: ["+ranges+"]", 1)
			if got := of(findings.Audit(input(t, docs))); len(got) != want {
				t.Errorf("%s with the ranges %s: got %q, want %d findings", field, ranges, names(got), want)
			}
		}
	}
	managed := strings.Replace(publicGateway, "login:", "destinations: [{hosts: [db.example], ports: [5432], namespaces: [shop]}], login:", 1) +
		"Service shop/managed {external: {hosts: [db.example], port: 5432, protocol: tcp}}\n"
	if got := names(of(findings.Audit(input(t, managed+strings.Replace(adaOnRequest, "[db]", "[managed]", 1))))); got != "gateway-enforced Grant shop/g" {
		t.Errorf("a grant for an external service: got %q", got)
	}
	untested := of(findings.Audit(input(t, publicGateway+ordersRoute+anonymous)), "untested-grant")
	if len(untested) != 1 || !strings.Contains(untested[0].Fix.Action, "{as: {gateway: edge/public}") {
		t.Errorf("got %+v", untested)
	}
}

// TestGatewayEnforcedFingerprint checks that a baseline entry stops matching when the service gains servers or ports.
func TestGatewayEnforcedFingerprint(t *testing.T) {
	gateway := strings.Replace(publicGateway, "login:", "destinations: [{addresses: [10.0.0.0/8], ports: [22, 443, 5432], namespaces: [shop]}], login:", 1)
	seen := map[string]string{}
	for _, servers := range []string{"[10.1.0.5], ports: [443, 5432]", "[10.1.0.0/16], ports: [443, 5432]", "[10.1.0.5], ports: [22, 443, 5432]"} {
		service := "Service shop/managed {external: {addresses: " + servers + ", tls: {passthrough: true}}}\n"
		got := of(findings.Audit(input(t, gateway+service+strings.Replace(adaOnRequest, "[db]", "[managed]", 1))), "gateway-enforced")
		if len(got) != 1 || seen[got[0].Fingerprint] != "" {
			t.Fatalf("%s: got %+v, want one finding whose fingerprint is not in %q", servers, got, seen)
		}
		seen[got[0].Fingerprint] = servers
	}
}

func TestEdgeClusterRules(t *testing.T) {
	in := input(t, publicGateway+adaOnRequest)
	approved, err := policy.ApprovedGrant(in.Docs[len(in.Docs)-1], "copy", "bob", now.Add(time.Hour), "r1", "corp/ada")
	if err != nil {
		t.Fatal(err)
	}
	in.Docs, in.Index = append(in.Docs, approved), in.Index.With([]*spec.Document{approved}, nil)
	in.Cluster = &findings.Cluster{
		Certificates: []*ztv1.GatewayCertificate{
			{Gateway: "edge/public", Name: "missing"},
			{Gateway: "edge/public", Name: "expired", NotAfter: timestamppb.New(now.Add(-time.Hour))},
			{Gateway: "edge/public", Name: "valid", NotAfter: timestamppb.New(now.Add(time.Hour))},
		},
		Sessions: []*ztv1.Session{{Gateway: "edge/public"}, {Gateway: "edge/public", Problem: "no refresh token"}},
	}
	const want = "missing-certificate EdgeGateway edge/public; missing-certificate EdgeGateway edge/public; " +
		"unchecked-login EdgeGateway edge/public; endless-grant Grant shop/g"
	if got := names(findings.Audit(in).Findings); got != want {
		t.Errorf("got %q", got)
	}
}

func TestUncheckedLoginLimit(t *testing.T) {
	const finding = "unchecked-login EdgeGateway edge/public"
	for _, test := range []struct{ fields, problem, want string }{
		{"", "no refresh token", finding},
		{"maxUnchecked: 1h, ", "no refresh token", ""},
		{"maxUnchecked: 8h, ", "no refresh token", finding},
		{"allowUnchecked: true, ", "", finding},
		{"allowUnchecked: true, maxUnchecked: 1h, ", "", ""},
	} {
		in := input(t, strings.Replace(publicGateway, "login: {", "login: {"+test.fields, 1))
		in.Cluster = &findings.Cluster{Sessions: []*ztv1.Session{{Gateway: "edge/public", Problem: test.problem}}}
		found := slices.DeleteFunc(findings.Audit(in).Findings, func(f findings.Finding) bool { return names([]findings.Finding{f}) != finding })
		if got := names(found); got != test.want {
			t.Errorf("the audit of a login with %q and the problem %q found %q, want %q", test.fields, test.problem, got, test.want)
		}
	}
}
