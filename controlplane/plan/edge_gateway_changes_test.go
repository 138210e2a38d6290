package plan_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/plan"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

const (
	corp    = "IdentityProvider mesh/corp {issuer: 'https://corp.example', audiences: [a], jwks: {uri: 'https://corp.example/keys'}, claims: [{name: groups, kind: list}]}"
	gateway = "EdgeGateway edge/public {listeners: [{host: '*.corp.example', namespaces: [shop], acme: true}], acme: {directory: 'https://ca.example/dir'}, " +
		"login: {provider: corp, host: login.corp.example, client: edge}}"
	route     = "EdgeRoute shop/orders {gateways: [edge/public], hosts: [shop.corp.example], rules: [{to: [{service: orders}]}]}"
	devs      = "Grant shop/g {from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [dev]}}}, to: {services: [db]}}"
	isDev     = "; if the request has a valid JWT from corp; if the user's groups claim matches dev"
	bySRE     = "approved by users of corp with groups sre, for at most 1h"
	connects  = " gateway edge/public > db: any connection"
	onRequest = "Grant shop/g {from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [dev]}}}, to: {services: [db]}, " +
		"onRequest: {approvers: {provider: corp, claims: {groups: [sre]}}, maxDuration: 1h}}"
)

func withGateway(docs ...string) []string { return append([]string{corp, gateway}, docs...) }

func TestGatewayAccess(t *testing.T) {
	const toOrders = "Grant shop/g {from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [orders], methods: [GET]}}"
	anonymous := strings.Replace(toOrders, "users: {provider: corp}", "anonymous: true", 1)
	for name, tt := range map[string]struct{ before, after, want []string }{
		"a tunnel for users": {nil, []string{devs}, []string{"+" + connects + isDev}},
		"on request":         {nil, []string{onRequest}, []string{"+" + connects + isDev + "; if a request for access is " + bySRE + " (may) on request"}},
		"onRequest removed":  {[]string{onRequest}, []string{devs}, []string{"+" + connects + isDev + "; if no request for access is " + bySRE}},
		"onRequest added":    {[]string{devs}, []string{onRequest}, []string{"-" + connects + isDev + "; if no request for access is " + bySRE}},
		"renamed":            {[]string{onRequest}, []string{strings.Replace(onRequest, "shop/g", "shop/h", 1)}, nil},
		"more approvers": {[]string{onRequest}, []string{strings.Replace(onRequest, "[sre]", "[sre, dev]", 1)}, []string{
			"+" + connects + isDev + "; if a request for access is approved by users of corp with groups dev or sre, for at most 1h" +
				"; if no request for access is " + bySRE + " (may) on request",
		}},
		"longer approvals": {[]string{onRequest}, []string{strings.Replace(onRequest, "1h", "8h", 1)}, []string{
			"+" + connects + isDev + "; if a request for access is approved by users of corp with groups sre, for at most 8h" +
				"; if no request for access is " + bySRE + " (may) on request",
		}},
		"a blocked user": {
			[]string{devs},
			[]string{devs, "Block shop/b {users: {provider: corp, subjects: [eve]}, services: [db], reason: left}"},
			[]string{"-" + connects + isDev + "; if the user's sub claim matches eve"},
		},
		"a gateway and a workload": {nil, []string{anonymous, grant("w", "methods: [GET]", "")}, []string{
			"+ gateway edge/public > orders: GET anonymous", "+ web > orders: GET",
		}},
		"users replace anonymous": {[]string{anonymous}, []string{toOrders}, []string{
			"- gateway edge/public > orders: GET; if the request has no valid JWT from corp anonymous",
		}},
	} {
		p := makePlan(t, withGateway(tt.before...), withGateway(tt.after...))
		got := lines(p)
		for i, r := range slices.Concat(p.Allowed, p.Denied) {
			if r.Anonymous {
				got[i] += " anonymous"
			}
			if r.OnRequest {
				got[i] += " on request"
			} else if strings.HasPrefix(r.Witness.Before, "grant:") == strings.HasPrefix(r.Witness.After, "grant:") {
				t.Errorf("%s: the evaluator does not confirm %+v", name, r.Witness)
			}
		}
		if diff := cmp.Diff(tt.want, got); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}

func TestEdgeLines(t *testing.T) {
	edited := func(doc, old, with string) string { return strings.Replace(doc, old, with, 1) }
	twoRules := func(a, b string) string {
		return edited(route, "{to: [{service: orders}]}", "{paths: ["+a+"], to: [{service: orders}]}, {paths: ["+b+"], to: [{service: orders}]}")
	}
	const plain = "EdgeRoute shop/plain {gateways: [edge/public], hosts: ['*'], schemes: [http], rules: [{redirect: {scheme: https}}]}"
	const bank = "EdgeRoute bank/pay {gateways: [edge/public], hosts: [pay.example], schemes: [http], rules: [{redirect: {host: bank.example}}]}"
	withPlain := func(docs ...string) []string {
		return append(docs, corp, edited(gateway, "acme: true}", "acme: true}, {host: '*', scheme: http, namespaces: [shop, bank]}"))
	}
	for want, tt := range map[string]struct{ before, after []string }{
		"": {withGateway(route), withGateway(edited(route, "shop/orders", "shop/renamed"))},
		"The wildcard http://* on edge/public now excludes pay.example (EdgeRoute bank/pay).\n" +
			"The host http://pay.example is now published on edge/public: /** redirected to bank.example (302).": {withPlain(plain), withPlain(plain, bank)},
		"The wildcard http://* on edge/public no longer excludes pay.example (EdgeRoute bank/pay).\n" +
			"The host http://pay.example is no longer published on edge/public.": {withPlain(plain, bank), withPlain(plain, "Workload bank/rest {}")},
		"The listener for http://* on edge/public is added: port 80, namespace bank, namespace shop.": {withGateway(), withPlain()},
		"The host shop.corp.example is now published on edge/public: /** to shop/orders:http. Some of its requests need no user.": {
			withGateway(), withGateway(route, "Grant shop/g {from: {gateways: [edge/public], anonymous: true}, to: {services: [orders]}}"),
		},
		"The host shop.corp.example is no longer published on edge/public.": {withGateway(route), withGateway()},
		"The routing of shop.corp.example on edge/public has /** to shop/orders:http (75%) and shop/stock:rpc (25%) instead of /** to shop/orders:http.": {
			withGateway(route), withGateway(edited(route, "{service: orders}", "{service: orders, weight: 3}, {service: stock}")),
		},
		"The routing of shop.corp.example on edge/public has /b to shop/orders:http, /a to shop/orders:http instead of /a to shop/orders:http, /b to shop/orders:http.": {
			withGateway(twoRules("/a", "/b")), withGateway(twoRules("/b", "/a")),
		},
		"The CORS policy of shop.corp.example on edge/public gains origin https://b.example.": {
			withGateway(edited(route, "rules", "cors: {origins: ['https://a.example']}, rules")),
			withGateway(edited(route, "rules", "cors: {origins: ['https://a.example', 'https://b.example']}, rules")),
		},
		"The listener for *.corp.example on edge/public gains namespace bank.": {withGateway(), []string{corp, edited(gateway, "[shop]", "[shop, bank]")}},
		"The login on edge/public has provider other (https://other.example) instead of provider corp (https://corp.example).": {
			withGateway(), []string{corp, strings.ReplaceAll(corp, "corp", "other"), edited(gateway, "provider: corp", "provider: other")},
		},
	} {
		if got := strings.Join(makePlan(t, tt.before, tt.after).EdgeLines(func(s string) string { return s }), "\n"); got != want {
			t.Errorf("got  %s\nwant %s", got, want)
		}
	}
}

// TestApprovedCopies checks that approvals, whether active or expired, affect neither a plan of files nor its saved form.
func TestApprovedCopies(t *testing.T) {
	files := parse(t, append(withGateway(onRequest), common...)...)
	c := plan.Change{TrustDomain: "td.example", Stored: slices.Clone(files), Written: append(parse(t, grant("w", "methods: [GET]", "")), files...), Now: now}
	saved := plan.Save(c, nil, "")
	for name, until := range map[string]time.Time{"active": now.Add(time.Hour), "expired": now.Add(-time.Hour)} {
		d, err := policy.ApprovedGrant(files[2], name, "ada", until, "r1", "corp/bob")
		if err != nil {
			t.Fatal(err)
		}
		c.Stored = append(c.Stored, d)
	}
	p, err := plan.Make(c, t.Context().Err)
	if err != nil || c.Problems() != nil {
		t.Fatal(err, c.Problems())
	}
	if len(p.Denied) > 0 || len(p.Documents) != 1 || p.Documents[0].Kind != spec.KindGrant || p.Documents[0].Name != "w" {
		t.Errorf("denied %v, documents %v", p.Denied, p.Documents)
	}
	if err := saved.Verify(c); err != nil {
		t.Error(err)
	}
}

// TestEndedApprovals checks that a plan lists the approvals that end with a changed Grant, and warns about later ones.
func TestEndedApprovals(t *testing.T) {
	stored := parse(t, append(withGateway(onRequest), common...)...)
	approved, err := policy.ApprovedGrant(stored[2], "g-r1", "ada", now.Add(time.Hour), "r1", "corp/bob")
	if err != nil {
		t.Fatal(err)
	}
	for name, written := range map[string]string{"changed": strings.Replace(onRequest, "1h", "8h", 1), "renamed": strings.Replace(onRequest, "shop/g", "shop/h", 1)} {
		c := plan.Change{TrustDomain: "td.example", Stored: append(stored, approved), Written: parse(t, append(withGateway(written), common...)...), Now: now}
		p, err := plan.Make(c, t.Context().Err)
		if err != nil {
			t.Fatal(err)
		}
		if !slices.ContainsFunc(p.Documents, func(d plan.Document) bool { return d.Action == "remove" && d.Name == "g-r1" }) {
			t.Errorf("%s: got the documents %v, want the removal of the approval", name, p.Documents)
		}
		if len(p.LoginWarnings) != 1 || p.LoginWarnings[0].Code != spec.WarnApprovalsEnd {
			t.Errorf("%s: got the warnings %v, want %s", name, p.LoginWarnings, spec.WarnApprovalsEnd)
		}
	}
}

var targetGateway = []string{
	`Credential shop/wild {hosts: ["*.corp.example"], certificate: {}}`,
	`EdgeGateway shop/public {listeners: [{host: "*.corp.example", certificate: wild}], ` +
		`destinations: [{addresses: [10.0.0.0/8], hosts: ["*.vm.example"], ports: [22, 443]}]}`,
}

func TestServersMoveBetweenTargets(t *testing.T) {
	service := func(name, servers string) string {
		return "Service shop/" + name + " {external: {" + servers + ", protocol: tcp, tls: {passthrough: true}}}"
	}
	const addresses, hosts = "addresses: [10.1.0.0/16], port: 22", `hosts: ["*.vm.example"], port: 22`
	one, half := service("prod", "addresses: [10.1.0.5], port: 22"), service("prod", "addresses: [10.1.0.0/25], port: 22")
	subnet := service("subnet", "addresses: [10.1.0.0/24], port: 22")
	for name, tc := range map[string]struct {
		fleet         string
		before, after []string
		want          string
	}{
		"deleted":        {addresses, []string{one}, nil, "[{10.1.0.5:22 [shop/public] shop/prod shop/fleet}]"},
		"added":          {addresses, nil, []string{one}, "[{10.1.0.5:22 [shop/public] shop/fleet shop/prod}]"},
		"still excluded": {addresses, []string{one, subnet}, []string{subnet}, "[]"},
		"partly":         {addresses, []string{half, subnet}, []string{half}, "[{10.1.0.128/25:22 [shop/public] shop/subnet shop/fleet}]"},
		"another port":   {addresses, []string{service("prod", "addresses: [10.1.0.5], port: 443")}, nil, "[]"},
		"host":           {hosts, []string{service("prod", "hosts: [a.vm.example], port: 22")}, nil, "[{a.vm.example:22 [shop/public] shop/prod shop/fleet}]"},
	} {
		base := slices.Concat(targetGateway, []string{service("fleet", tc.fleet), "Grant shop/g {from: {gateways: [public], anonymous: true}, to: {services: [fleet]}}"})
		if got := fmt.Sprint(makePlan(t, slices.Concat(base, tc.before), slices.Concat(base, tc.after)).Rerouted); got != tc.want {
			t.Errorf("%s: got %s, want %s", name, got, tc.want)
		}
	}
}

func TestRouteWarningsForTargets(t *testing.T) {
	base := slices.Concat(targetGateway, []string{
		"Service shop/a {external: {hosts: [a.vm.example], port: 443}}", "Service shop/b {external: {hosts: [b.vm.example], port: 443}}",
		"EdgeRoute shop/r {gateways: [public], hosts: [r.corp.example], rules: [{to: [{service: a}, {service: b}]}]}",
	})
	granted := func(services string) []string {
		return append(slices.Clone(base), "Grant shop/g {from: {gateways: [public], anonymous: true}, to: {services: ["+services+"]}}")
	}
	if got := makePlan(t, granted("a, b"), granted("a")).RouteWarnings; len(got) != 1 || got[0].Code != spec.WarnRouteSplit {
		t.Errorf("got %v, want a warning that the route's backends have different grants", got)
	}
}
