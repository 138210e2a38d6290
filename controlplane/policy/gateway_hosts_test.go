package policy_test

import (
	"fmt"
	"maps"
	"math/rand/v2"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

var hostsGateway = spec.Ref{Namespace: "edge", Name: "a"}

// hostsBase has everything but the gateway, its routes and its grants.
var hostsBase = []string{
	"IdentityProvider mesh/corp {issuer: 'https://corp.example', audiences: [a], jwks: {uri: 'https://corp.example/keys'}, claims: [{name: groups, kind: list}]}",
	"Credential edge/wild {hosts: ['*.corp.example', '*.p.corp.example'], certificate: {}}",
	"Workload shop/v1 {serves: [{name: http, port: 80, protocol: http, upgrades: [websocket]}]}", "Workload shop/v2 {serves: [{name: http, port: 80, protocol: http}]}",
	"Workload bank/pay {serves: [{name: http, port: 80, protocol: http}]}",
}

func hostsIndex(t *testing.T, more ...string) *policy.Index {
	t.Helper()
	docs, problems := documentsOf(slices.Concat(hostsBase, []string{
		"EdgeGateway edge/a {listeners: [{host: '**.corp.example', namespaces: [shop, bank], certificate: wild}, " +
			"{host: closed.corp.example, certificate: wild}, {host: far.corp.example, namespaces: [shop], certificate: wild, port: 8443}, " +
			"{host: '*.acme.corp.example', namespaces: [shop], acme: true}, {host: '*', scheme: http, namespaces: [shop, bank]}], " +
			"acme: {directory: 'https://ca.example/dir'}, login: {provider: corp, host: login.corp.example, client: edge}}",
		"Grant shop/users {from: {gateways: [edge/a], users: {provider: corp}}, to: {services: [v1, v2]}}",
		"Grant shop/hooks {from: {gateways: [edge/a], anonymous: true}, to: {services: [v1], paths: [/hook]}}",
		"Grant bank/users {from: {gateways: [edge/a], users: {provider: corp}}, to: {services: [pay]}}",
	}, more)...)
	if problems != nil {
		t.Fatal(problems)
	}
	return policy.New("td.example", docs)
}

func hostsRoute(name, hosts, schemes, rules string) string {
	return fmt.Sprintf("EdgeRoute %s {gateways: [edge/a], hosts: [%s], schemes: [%s], rules: [%s]}", name, hosts, schemes, rules)
}

const toV1, toV2, toPay = "{to: [{service: v1}]}", "{to: [{service: v2}]}", "{to: [{service: pay}]}"

func TestVisitHosts(t *testing.T) {
	ix := hostsIndex(t,
		hostsRoute("shop/deep", "'**.corp.example'", "https", toV1), hostsRoute("shop/docs", "'**.corp.example'", "https", "{paths: [/docs/**], to: [{service: v2}]}"),
		hostsRoute("shop/one", "'*.p.corp.example'", "https", "{paths: [/one], to: [{service: v2}]}"),
		hostsRoute("shop/plain", "'*'", "http", "{paths: [/up], redirect: {scheme: https}}, "+toV1),
		hostsRoute("shop/solver", "own.corp.example", "http", toV2), hostsRoute("shop/cert", "a.acme.corp.example", "https", toV1),
		hostsRoute("bank/secure", "bank.corp.example", "https", toPay), hostsRoute("bank/plain", "old.corp.example", "http", toPay),
	)
	user := policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": "ada"}}
	for url, want := range map[string]string{
		"https://a.corp.example/":                "shop/deep grant:shop/users",
		"https://a.b.c.corp.example/":            "shop/deep grant:shop/users",
		"https://a.corp.example/docs/x":          "shop/docs grant:shop/users",
		"https://corp.example/":                  "listener",
		"https://*.corp.example/":                "listener",
		"https://a.p.corp.example/one":           "shop/one grant:shop/users",
		"https://a.p.corp.example/other":         "route", // no fall-through
		"https://a.b.p.corp.example/":            "shop/deep grant:shop/users",
		"https://far.corp.example:8443/":         "shop/deep grant:shop/users",
		"https://closed.corp.example/":           "route",
		"https://login.corp.example/":            "route",
		"https://b.acme.corp.example/":           "route",
		"https://bank.corp.example/":             "bank/secure grant:bank/users",
		"https://old.corp.example/":              "route", // another namespace has it under the other scheme
		"https://own.corp.example/":              "shop/deep grant:shop/users",
		"http://own.corp.example/":               "shop/solver default",
		"http://bank.corp.example/hook":          "redirect https://bank.corp.example/hook",
		"http://login.corp.example/hook":         "redirect https://login.corp.example/hook",
		"http://a.corp.example/":                 "shop/plain default",
		"http://a.corp.example/hook":             "shop/plain grant:shop/hooks",
		"ws://a.corp.example/hook":               "shop/plain default",
		"http://closed.corp.example/hook":        "route", // its HTTPS listener is more specific
		"http://10.0.0.1/hook":                   "shop/plain grant:shop/hooks",
		"http://a.corp.example:81/hook":          "listener",
		"http://v1.shop.mesh/hook":               "listener",
		"http://a.corp.example/.ztmesh/":         "route",
		"http://a.corp.example:80/up":            "shop/plain redirect https://a.corp.example/up",
		"http://far.corp.example/up?q":           "shop/plain redirect https://far.corp.example:8443/up?q",
		"http://a.acme.corp.example" + challenge: "gateway",
		"http://b.acme.corp.example" + challenge: "shop/plain default",
	} {
		public, err := policy.ParsePublicRequest(url)
		if err != nil {
			t.Fatal(err)
		}
		r := policy.Request{Method: "GET", Path: public.Path, Token: user, Time: routedNow}
		if public.Method == "WS" {
			r.Upgrade = "websocket"
		}
		v, route := ix.VisitWith(hostsGateway, public, r), ""
		if v.Route != (spec.Ref{}) {
			route = v.Route.String()
		}
		if got := strings.TrimSpace(route + " " + v.Reason + " " + v.Location); got != want {
			t.Errorf("%s: got %q with the hints %q, want %q", url, got, v.Hints, want)
		}
	}
	var certificates []string
	for _, c := range ix.Certificates(hostsGateway) {
		certificates = append(certificates, c.Name())
	}
	if want := []string{"acme/a.acme.corp.example", "credential/wild", "credential/wild"}; !slices.Equal(certificates, want) {
		t.Errorf("got the certificates %q, want %q", certificates, want)
	}
}

// TestListenerOfOtherScheme checks that a wide listener for one scheme does not open the hosts of a dedicated one for the other.
func TestListenerOfOtherScheme(t *testing.T) {
	ix := hostsIndex(t, hostsRoute("shop/r", "'*.corp.example'", "https", toV1), hostsRoute("bank/r", "far.corp.example", "http", toPay))
	if v := ix.VisitWith(hostsGateway, policy.PublicRequest{Host: "far.corp.example"}, policy.Request{Method: "GET", Path: "/hook", Time: routedNow}); !v.Allowed {
		t.Errorf("a plain route of a namespace that the HTTPS listener does not admit changed the host to %+v", v)
	}
	warnings := ix.LintOf([]spec.Key{{Kind: spec.KindEdgeRoute, Namespace: "bank", Name: "r"}})
	if want := "the host's listener does not admit namespace bank"; !strings.Contains(fmt.Sprint(warnings), want) {
		t.Errorf("got the warnings %v, want %q", warnings, want)
	}
}

// plainSpec has a wildcard with both schemes, and a plain listener that does not share the httpPort.
func plainSpec(t *testing.T, more ...string) ([]*spec.Document, *policy.Index) {
	t.Helper()
	docs, problems := documentsOf(slices.Concat(hostsBase[1:], []string{
		"EdgeGateway edge/a {listeners: [{host: '*.corp.example', namespaces: [shop], certificate: wild}, {host: '*.corp.example', scheme: http, namespaces: [shop]}, " +
			"{host: far.corp.example, scheme: http, port: 8080, namespaces: [shop]}]}",
		"Grant shop/users {from: {gateways: [edge/a], users: {provider: corp}}, to: {services: [v1]}}",
		"Grant shop/hooks {from: {gateways: [edge/a], anonymous: true}, to: {services: [v1, v2], paths: [/hook]}}",
		hostsRoute("shop/all", "'*.corp.example'", "http, https", toV1),
		hostsRoute("shop/far", "far.corp.example", "http", "{paths: [/pub/**], rewrite: {prefix: /}, to: [{service: v2}]}"),
	}, more)...)
	if problems != nil {
		t.Fatal(problems)
	}
	return docs, policy.New("td.example", docs)
}

func TestAssertionsWithHosts(t *testing.T) {
	test := func(user, request, want string) string {
		return fmt.Sprintf("tests: [{as: {gateway: edge/a%s}, request: %q, want: %s}]", user, request, want)
	}
	const ada = ", user: {provider: corp, subject: ada}"
	for _, tt := range []struct{ assertion, failure, note string }{
		{test(ada, "https://a.corp.example/x", "allow, by: users"), "", ""},
		{test(ada, "https://a.b.corp.example/x", "allow"), "no listener of EdgeGateway edge/a matches", ""},
		{test(ada, "http://a.corp.example/x", "deny"), "", ""},
		{test(ada, "http://a.corp.example/x", "allow"), "never has a user", ""},
		{test("", "http://a.corp.example/hook", "allow, by: hooks"), "", ""},
		{test("", "http://a.corp.example/hook", "deny"), "rule 1 of EdgeRoute shop/all sends the request to shop/v1:http", ""},
		{test("", "http://far.corp.example:8080/pub/hook", "allow"), "", ""},
		{test("", "http://far.corp.example/pub/hook", "allow"), "redirects the request to https://far.corp.example/pub/hook", ""},
		{test("", "GET v1 /hook", "allow"), "", ""},
		{test("", "GET v2 /hook", "allow"), "", ""},
		{"never: [{from: {anonymous: true}, to: {services: [v2], paths: [/pub/**]}}]", "", "rewrites GET http://far.corp.example:8080/pub/hook to /hook"},
	} {
		docs, ix := plainSpec(t, hostsBase[0], "Assertion shop/a {"+tt.assertion+"}")
		r := policy.RunTests(ix, docs, routedNow)[0]
		if (r.Problem == nil) != (tt.failure == "") || !strings.Contains(fmt.Sprint(r.Problem), tt.failure) ||
			(r.Notes == nil) != (tt.note == "") || !strings.Contains(fmt.Sprint(r.Notes), tt.note) {
			t.Errorf("%s: got the failure %v and the notes %q, want %q and %q", tt.assertion, r.Problem, r.Notes, tt.failure, tt.note)
		}
	}
}

func TestPlainPathAtBackend(t *testing.T) {
	_, ix := plainSpec(t, hostsBase[0])
	r := policy.Request{Service: spec.Ref{Namespace: "shop", Name: "v2"}, Port: "http", Method: "GET", Authority: "far.corp.example:8080", Path: "/pub/x", PlainHTTP: true}
	if got := ix.PathAtBackend(hostsGateway, r); got != "/x" {
		t.Errorf("the record has the path %s, want /x", got)
	}
}

// TestOwnTokensOverPlainHTTP checks that queries and plans know that a plain port forwards the bearer tokens that are not JWTs.
func TestOwnTokensOverPlainHTTP(t *testing.T) {
	old, before := plainSpec(t, hostsBase[0])
	docs, after := plainSpec(t, keepingProvider)
	changes, err := policy.DiffWithRoutes(before, after, changedKeys(old, docs), routedNow, notCanceled)
	if err != nil {
		t.Fatal(err)
	}
	for header, want := range map[string]bool{"Bearer key": false, "Bearer a.b.c": true} {
		r := clientRequest{hostsGateway, policy.Request{
			CallerID: policy.ID("td.example", hostsGateway), Method: "GET", Authority: "a.corp.example", Path: "/hook", PlainHTTP: true, Time: routedNow,
			Token: policy.Token{State: policy.TokenInvalid, Unverified: header},
		}}
		if was, is := r.visit(before), r.visit(after); !was.Allowed || is.Allowed != want {
			t.Errorf("%s: got %+v and then %+v, want allowed and then allowed: %t", header, was.Decision, is.Decision, want)
		}
		if problem := checkVerdict(before, after, changes, r, map[string]int{}); problem != "" {
			t.Error(problem)
		}
	}
}

var keepingProvider = strings.Replace(hostsBase[0], "claims:", "forward: {token: true}, claims:", 1)

const challenge = "/.well-known/acme-challenge/0123456789012345678901"

// TestWildcardBackends checks that the backend of a wildcard does not depend on other namespaces, and accepts only its own tokens.
func TestWildcardBackends(t *testing.T) {
	own, v1 := hostsRoute("shop/all", "'*.corp.example'", "https", toV1), spec.Ref{Namespace: "shop", Name: "v1"}
	alone := hostsIndex(t, own)
	shared := hostsIndex(t, own, hostsRoute("bank/r", "bank.corp.example, '*.corp.example'", "https", toPay))
	if diff := cmp.Diff(fmt.Sprint(alone.Entrances(v1, "http")), fmt.Sprint(shared.Entrances(v1, "http"))); diff != "" {
		t.Errorf("another namespace changed the backend (-alone +shared):\n%s", diff)
	}
	for login, want := range map[policy.Login]bool{
		{Host: "a.corp.example", Namespace: "shop"}: true,
		{Host: "b.corp.example", Namespace: "shop"}: false,
		{Host: "a.corp.example", Namespace: "bank"}: false,
		{Host: "a.corp.example"}:                    false,
	} {
		login.Gateway = hostsGateway
		d := alone.Decide(policy.Request{
			CallerID: policy.ID("td.example", hostsGateway), Service: v1, Method: "GET", Path: "/", Authority: "A.corp.example:443", Time: routedNow,
			Token: policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": "ada"}, Login: &login},
		})
		if d.Allowed != want {
			t.Errorf("%+v: got %+v, want allowed: %t", login, d, want)
		}
	}
}

// TestAmbiguousPathsByHost checks that a route with paths keeps ambiguous paths from its backend, although a wildcard or another
// scheme without paths leads there too.
func TestAmbiguousPathsByHost(t *testing.T) {
	const withPaths = "{paths: [/x], redirect: {host: elsewhere.example}}, " + toV2
	ix := hostsIndex(t, "Grant shop/open {from: {gateways: [edge/a], anonymous: true}, to: {services: [v2]}}",
		hostsRoute("shop/all", "'*.corp.example'", "https", toV2), hostsRoute("shop/a", "a.corp.example", "https", withPaths),
		hostsRoute("shop/b", "b.corp.example", "http", withPaths))
	for url, want := range map[string]bool{"https://a": false, "https://b": true, "http://b": false, "https://c": true} {
		public, _ := policy.ParsePublicRequest(url + ".corp.example/a%2Fb")
		if v := ix.VisitWith(hostsGateway, public, policy.Request{Method: "GET", Path: public.Path, Time: routedNow}); v.Allowed != want {
			t.Errorf("%s: got %+v, want allowed: %t", public, v.Decision, want)
		}
	}
}

func TestLintHosts(t *testing.T) {
	for _, tt := range []struct{ route, want string }{
		{hostsRoute("shop/r", "'*.corp.example'", "http, https", toV1), ""},
		{hostsRoute("shop/r", "a.corp.example", "http", "{redirect: {scheme: https}}"), ""},
		{hostsRoute("shop/r", "a.corp.example", "http", toV2), "ZT3052 the plain HTTP requests for shop/v2:http are denied"},
		{hostsRoute("shop/r", "'**.corp.example'", "https", toV1), "ZT3013 EdgeGateway edge/a does not serve *.acme.corp.example (a part of **.corp.example)"},
		{hostsRoute("shop/r", "'*.other.example'", "https", toV1), "ZT3013 EdgeGateway edge/a does not serve *.other.example with this route, because no listener"},
		{hostsRoute("shop/r", "'*.corp.example'", "https", "{redirect: {host: www.corp.example}}"), "ZT3053 on EdgeGateway edge/a, the redirect leads GET https://www.corp.example/x back"},
		{hostsRoute("shop/r", "a.corp.example", "https", "{redirect: {scheme: http}}"), "ZT3053 on EdgeGateway edge/a, the redirect leads GET https://a.corp.example/x back"},
	} {
		var got []string
		for _, w := range hostsIndex(t, tt.route).LintOf([]spec.Key{{Kind: spec.KindEdgeRoute, Namespace: "shop", Name: "r"}}) {
			got = append(got, w.Code+" "+w.Message)
		}
		if tt.want == "" && got != nil || tt.want != "" && (len(got) != 1 || !strings.HasPrefix(got[0], tt.want)) {
			t.Errorf("%s: got %q, want %q", tt.route, got, tt.want)
		}
	}
}

// hostParts returns the documents of a random spec by name, apart from the gateway, which has parts of its own.
func (g routedSpecs) hostParts() map[string]string {
	admitted := func() string {
		return "namespaces: [" + g.pick("shop, bank", "shop, bank", "shop, bank", "shop", "bank") + "]"
	}
	secure := func(host string) string {
		return "{host: '" + host + "', " + g.sometimes(5, "port: 8443, ") + admitted() + ", " + g.pick("certificate: wild", "certificate: wild", "certificate: wild", "acme: true") + "}"
	}
	plain := func(host string) string {
		return "{host: '" + host + "', scheme: http, " + g.sometimes(4, "port: 8080, ", "port: 8081, publicPort: 80, ") + admitted() + "}"
	}
	parts := map[string]string{
		"listener 0": secure(g.pick("*.corp.example", "**.corp.example", "*")), "listener 1": g.sometimes(2, secure("*.p.corp.example"), secure("one.corp.example")),
		"listener 2": g.pick("", plain("*"), plain("*"), plain("**.corp.example")), "listener 3": g.sometimes(3, plain("one.corp.example"), plain("*.p.corp.example")),
		"provider": g.pick(hostsBase[0], hostsBase[0], keepingProvider),
		"block":    g.sometimes(4, "Block shop/b {users: {provider: corp, subjects: [eve]}, services: [v1], reason: left}"),
	}
	names := []string{"one.corp.example", "two.corp.example", "'*.corp.example'", "'*.corp.example'", "'**.corp.example'", "'*.p.corp.example'", "'*'"}
	for i, name := range []string{"shop/a", "shop/b", "bank/c"} {
		rule, services := g.rule("{service: v1}", "{service: v2}"), g.pick("v1", "v2", "v1, v2")
		if i == 2 {
			rule, services = g.rule("{service: pay}"), "pay"
		}
		written := name
		if g.IntN(3) == 0 {
			written, rule = name+fromAPI, g.rule("{service: shop/v1}", "{service: bank/pay}")
		}
		route := hostsRoute(written, strings.Join(slices.Compact([]string{g.pick(names...), g.pick(names...)}[:1+g.IntN(2)]), ", "), g.pick("https", "https", "http", "http, https"), rule)
		parts[name] = strings.Replace(route, "rules:", g.sometimes(4, "cors: {origins: ['https://app.example', 'https://two.corp.example'], credentials: true}, ")+"rules:", 1)
		parts["grant "+name] = strings.NewReplacer("edge/a, edge/b", "edge/*", "partner", "corp").Replace(g.grant(name, services))
	}
	return parts
}

func hostDocuments(parts map[string]string) ([]*spec.Document, spec.Problems) {
	lines, listeners := slices.Clone(hostsBase[1:]), ""
	for _, name := range slices.Sorted(maps.Keys(parts)) {
		if !strings.HasPrefix(name, "listener") {
			lines = append(lines, parts[name])
		} else if parts[name] != "" {
			listeners += parts[name] + ", "
		}
	}
	return documentsOf(append(lines, "EdgeGateway edge/a {listeners: ["+listeners+"], acme: {directory: 'https://ca.example/dir'}, "+
		"login: {provider: corp, host: login.corp.example, client: edge}}")...)
}

// TestDiffWithHosts is like TestDiffWithRoutes for wildcards and plain HTTP.
func TestDiffWithHosts(t *testing.T) {
	g, counts := routedSpecs{Rand: rand.New(rand.NewPCG(trial.Seed(t), 0))}, map[string]int{}
	hosts := []string{"one", "two", "other", "login", "a.p", "a.b.p", "a.b"}
	for rounds := trial.Length(t, "ZT_ROUTE_SPECS", 150, 1500); rounds > 0 || counts["plain"] == 0 || counts["excluding"] == 0; rounds-- {
		parts, other := g.hostParts(), g.hostParts()
		old, problems := hostDocuments(parts)
		for range 1 + g.IntN(2) {
			name := g.pick(slices.Sorted(maps.Keys(parts))...)
			parts[name] = other[name]
		}
		docs, more := hostDocuments(parts)
		if problems != nil || more != nil {
			continue
		}
		before, after := policy.New("td.example", old), policy.New("td.example", docs)
		changes, err := policy.DiffWithRoutes(before, after, changedKeys(old, docs), routedNow, notCanceled)
		if err != nil {
			t.Fatal(err)
		}
		sets, problem := publicChanges(changes), checkExamples(before, after, changes, counts)
		for _, c := range sets {
			counts["excluding"] += len(c.Public.ExceptHosts)
			if c.Public.Plain {
				counts["plain"]++
			}
		}
		for i := 0; i < 400 && problem == ""; i++ {
			r := g.request(sets)
			if r.gateway, r.CallerID = hostsGateway, policy.ID("td.example", hostsGateway); g.IntN(2) == 0 {
				r.Authority, r.PlainHTTP = g.pick(g.pick(hosts...)+".corp.example", g.pick(hosts...)+".corp.example", "x.example", "v1.shop.mesh"), g.IntN(2) == 0
				r.Authority += g.sometimes(4, ":80", ":8080", ":443", ":8443")
			}
			if r.Token.Provider != "partner" {
				problem = checkVerdict(before, after, changes, r, counts)
			}
		}
		if problem != "" {
			t.Fatalf("%s\nsets:\n%s\nbefore:\n%s\nafter:\n%s", problem, describeChanges(sets), specText(old), specText(docs))
		}
	}
	t.Log(counts)
}

// routeAtListeners returns a random gateway, and the route r with one host and one scheme.
func (g routedSpecs) routeAtListeners() (parts map[string]string, plain bool) {
	names := []string{"'*'", "'**.corp.example'", "'*.corp.example'", "'*.p.corp.example'", "login.corp.example", "one.corp.example"}
	parts = map[string]string{"provider": hostsBase[0]}
	for _, name := range names {
		for scheme, settings := range []string{g.pick("certificate: wild", "acme: true"), "scheme: http"} {
			listener := fmt.Sprintf("{host: %s, namespaces: [%s], %s}", name, g.pick("shop", "bank", "'*'"), settings)
			parts[fmt.Sprint("listener ", scheme, name)] = g.sometimes(3, listener)
		}
	}
	derived := g.sometimes(2, fromAPI, strings.Replace(fromAPI, `"namespace":"any"`, `"namespace":"edge"`, 1))
	plain = g.IntN(3) == 0
	parts["route"] = hostsRoute(g.pick("shop/r", "shop/r", "edge/r")+derived, g.pick(names...), spec.Scheme(plain), "{redirect: {host: other.example}}")
	return parts, plain
}

// TestValidationAgreesWithGateway checks that validation accepts a route's host exactly if the gateway serves a part of it.
// Otherwise, the warning about the stored route must name the same cause as validation.
func TestValidationAgreesWithGateway(t *testing.T) {
	g, counts := routedSpecs{Rand: rand.New(rand.NewPCG(trial.Seed(t), 0))}, map[string]int{}
	hosts := []string{"other.example", "a.b.corp.example", "a.corp.example", "a.p.corp.example", "login.corp.example", "one.corp.example"}
	cause := func(message string) int {
		causes := []string{"matches the host", "uses ACME", "never receives", "is the login host", "does not admit"}
		return slices.IndexFunc(causes, func(s string) bool { return strings.Contains(message, s) })
	}
	for rounds := 10 * trial.Length(t, "ZT_ROUTE_SPECS", 150, 1500); rounds > 0 || len(counts) < 4; rounds-- {
		parts, plain := g.routeAtListeners()
		docs, invalid := hostDocuments(parts)
		if invalid != nil {
			continue
		}
		var rejection spec.Problem
		for _, p := range spec.Check(docs, "td.example") {
			if p.Path == "spec.hosts[0]" {
				rejection = p
			}
		}
		counts[rejection.Code]++
		ix := policy.New("td.example", docs)
		served := slices.ContainsFunc(hosts, func(host string) bool {
			_, err := ix.Route(hostsGateway, policy.Request{Authority: host, Method: "GET", Path: "/", PlainHTTP: plain})
			return err == nil
		})
		if served != (rejection.Code == "") {
			t.Fatalf("the gateway serves the route: %t, but validation reports %q for %v", served, rejection.Message, parts)
		}
		if served {
			continue
		}
		warnings := ix.Lint()
		i := slices.IndexFunc(warnings, func(w policy.Warning) bool { return w.Code == spec.WarnRoute && w.Path == "spec.hosts" })
		if i < 0 || cause(rejection.Message) < 0 || cause(warnings[i].Message) != cause(rejection.Message) {
			t.Fatalf("validation reports %q, but the warnings are %v for %v", rejection.Message, warnings, parts)
		}
	}
}
