package policy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

var (
	publicGateway = spec.Ref{Namespace: "edge", Name: "public"}
	shopDB        = spec.Ref{Namespace: "shop", Name: "db"}
	edgeNow       = time.Date(2029, 1, 1, 12, 0, 0, 0, time.UTC)
)

const (
	corpProvider = `issuer: "https://id.example/corp", audiences: [shop], jwks: {uri: "https://id.example/keys"},
  claims: [{name: groups, kind: list}, {name: scope}, {name: team, path: [org, team]}, {name: home}], forward: {headers: {x-team: team}}`
	throughPublic = "from: {gateways: [edge/public], "
	corpLogin     = "login: {provider: corp, host: login.corp.example, client: edge, credential: client}"
	dbOnRequest   = throughPublic + "users: {provider: corp, claims: {groups: [dev]}}}, to: {services: [db]}, onRequest: {approvers: {provider: corp, claims: {groups: [sre]}}}"
)

func gatewayAdmitting(namespaces, more string) string {
	return `listeners: [{host: "*.corp.example", certificate: wild, namespaces: [` + namespaces + "]}], " + more
}

func routeTo(host, backends string) string {
	return "gateways: [edge/public], hosts: [" + host + "], rules: [{to: [" + backends + "]}]"
}

// edgeSpec returns a spec with a gateway, an HTTP service and a TCP service. Later documents replace earlier ones.
func edgeSpec(t *testing.T, more ...string) ([]*spec.Document, *policy.Index) {
	t.Helper()
	docs, ix := validSpec(t, oneDocument("IdentityProvider", "mesh/corp", corpProvider)+
		oneDocument("Credential", "edge/wild", `hosts: ["*.corp.example"], certificate: {}`)+
		oneDocument("Credential", "edge/client", "hosts: [id.example], loginClient: {}")+
		oneDocument("EdgeGateway", "edge/public", gatewayAdmitting("shop, wiki", corpLogin))+
		oneDocument("Workload", "shop/web", "serves: [{name: http, port: 8080, protocol: http, hosts: [inside.example]}]")+
		oneDocument("Workload", "shop/db", "serves: [{name: ssh, port: 22, protocol: tcp, serverFirst: true}]")+
		oneDocument("EdgeRoute", "shop/web", `gateways: [edge/public], hosts: [shop.corp.example, www.corp.example], rules: [
  {paths: [/old], redirect: {path: /new}}, {methods: [GET, POST], to: [{service: web}]}]`)+
		oneDocument("Grant", "shop/inside", "from: {anyWorkload: true}, to: {services: [web]}")+
		oneDocument("Grant", "shop/visitors", throughPublic+"anonymous: true}, to: {services: [web], paths: [/public/**]}")+
		oneDocument("Grant", "shop/staff", throughPublic+`users: {provider: corp, claims: {groups: [staff], scope: [read]}}}, to: {services: [web], paths: [/docs], userPaths: ["/home/{home}"]}`)+
		oneDocument("Grant", "shop/admin", throughPublic+"users: {provider: corp, claims: {groups: [staff]}, acr: [gold], maxAge: 5m}}, to: {services: [web], paths: [/admin]}")+
		oneDocument("Grant", "shop/sre", throughPublic+"users: {provider: corp, claims: {groups: [sre]}}}, to: {services: [db]}, until: 2030-01-01T00:00:00Z")+
		oneDocument("Grant", "shop/dba", dbOnRequest))
	for _, text := range more {
		added := parseAll(t, text)
		docs, ix = append(docs, added...), ix.With(added, nil)
	}
	return docs, ix
}

// loggedIn returns a login token of the user ann.
func loggedIn(host string, groups ...any) policy.Token {
	return policy.Token{
		State: policy.TokenValid, Provider: "corp", Login: &policy.Login{Gateway: publicGateway, Host: host},
		Claims: map[string]any{"sub": "ann", "groups": groups, "scope": "read write", "auth_time": float64(edgeNow.Add(-time.Hour).Unix())},
	}
}

func pageRequest(path string, token policy.Token) policy.Request {
	return policy.Request{CallerID: policy.ID("shop.example", publicGateway), Service: shopWeb, Method: "GET", Path: path, Token: token, Time: edgeNow}
}

func tunnelRequest(token policy.Token) policy.Request {
	return policy.Request{CallerID: policy.ID("shop.example", publicGateway), Service: shopDB, TCP: true, Token: token, Time: edgeNow}
}

func TestDecideThroughGateway(t *testing.T) {
	staff, sre := loggedIn("shop.corp.example", "staff"), loggedIn("db.shop.mesh", "sre")
	with := func(r policy.Request, edit func(*policy.Request)) policy.Request {
		edit(&r)
		return r
	}
	asBearer := func(r *policy.Request) { r.Token.Login = nil }
	inner := oneDocument("Segment", "mesh/inner", "namespaces: [shop], admits: [dmz]")
	for name, tt := range map[string]struct {
		more, reason, hint string
		request            policy.Request
	}{
		"anonymous":              {request: pageRequest("/public/a", policy.Token{}), reason: "grant:shop/visitors"},
		"anonymous with a login": {request: pageRequest("/public/a", staff), reason: "grant:shop/visitors"},
		"anyWorkload":            {request: pageRequest("/other", staff), reason: "default"},
		"no user":                {request: pageRequest("/docs", policy.Token{}), reason: "default", hint: "log in or send a bearer token"},
		"login":                  {request: pageRequest("/docs", staff), reason: "grant:shop/staff"},
		"bearer":                 {request: with(pageRequest("/docs", staff), asBearer), reason: "grant:shop/staff"},
		"invalid login":          {request: with(pageRequest("/public/a", staff), func(r *policy.Request) { r.Token.State = policy.TokenInvalid }), reason: "token"},
		"other host":             {request: with(pageRequest("/docs", staff), func(r *policy.Request) { r.Authority = "www.corp.example" }), reason: "token"},
		"other service":          {request: pageRequest("/docs", loggedIn("wiki.corp.example", "staff")), reason: "token"},
		"other gateway":          {request: with(pageRequest("/docs", staff), func(r *policy.Request) { r.Token.Login = &policy.Login{Gateway: shopDB} }), reason: "token"},
		"login from a workload":  {request: with(pageRequest("/docs", staff), func(r *policy.Request) { r.CallerID = policy.ID("shop.example", shopDB) }), reason: "token"},
		"tunnel":                 {request: tunnelRequest(sre), reason: "grant:shop/sre"},
		"tunnel with a bearer":   {request: with(tunnelRequest(sre), asBearer), reason: "grant:shop/sre"},
		"tunnel without a user":  {request: tunnelRequest(policy.Token{}), reason: "default"},
		"tunnel with a cookie":   {request: tunnelRequest(loggedIn("shop.corp.example", "sre")), reason: "token"},
		"expired tunnel":         {request: with(tunnelRequest(sre), func(r *policy.Request) { r.Time = edgeNow.AddDate(2, 0, 0) }), reason: "default"},
		"on request":             {request: tunnelRequest(loggedIn("db.shop.mesh", "dev")), reason: "default", hint: "ztctl access request shop/dba"},
		"blocked user": {
			more: oneDocument("Block", "mesh/b", "users: {provider: corp, subjects: [ann]}, reason: r"), request: tunnelRequest(sre), reason: "block:mesh/b",
		},
		"blocked gateway":   {more: oneDocument("Block", "edge/b", "workloads: [public], reason: r"), request: pageRequest("/docs", staff), reason: "block:edge/b"},
		"blocked namespace": {more: oneDocument("Block", "mesh/b", "namespaces: [edge], reason: r"), request: tunnelRequest(sre), reason: "block:mesh/b"},
		"withdrawn": {
			more: oneDocument("EdgeGateway", "edge/public", gatewayAdmitting("wiki", corpLogin)), request: pageRequest("/docs", staff),
			reason: "default", hint: "no listener of EdgeGateway edge/public admits namespace shop",
		},
		"segment":          {more: inner, request: pageRequest("/docs", staff), reason: "default", hint: "segment inner"},
		"admitted segment": {more: inner + oneDocument("Segment", "mesh/dmz", "workloads: [edge/public]"), request: pageRequest("/docs", staff), reason: "grant:shop/staff"},
		"grant for its segment": {
			more:    oneDocument("Segment", "mesh/dmz", "workloads: [edge/public]") + oneDocument("Grant", "shop/g", "from: {segments: [dmz]}, to: {services: [web]}"),
			request: pageRequest("/other", staff), reason: "default",
		},
		"shadow": {
			more:    oneDocument("Grant", "shop/g", throughPublic+"anonymous: true}, to: {services: [web]}, mode: shadow"),
			request: pageRequest("/other", staff), reason: "default", hint: "shadow mode",
		},
	} {
		_, ix := edgeSpec(t, tt.more)
		if d := ix.Decide(tt.request); d.Reason != tt.reason || !strings.Contains(strings.Join(d.Hints, "\n"), tt.hint) {
			t.Errorf("%s: got %s with the hints %q, want %s and %q", name, d.Reason, d.Hints, tt.reason, tt.hint)
		}
	}
}

func TestApprovedGrant(t *testing.T) {
	docs, before := edgeSpec(t)
	approved, err := policy.ApprovedGrant(docs[len(docs)-1], "dba-1", "ann", edgeNow.Add(time.Hour), "1", "corp/bob")
	if err != nil || !approved.IsApproval() || !approved.HeldAt(edgeNow) || approved.HeldAt(edgeNow.Add(time.Hour)) {
		t.Fatalf("got %v, %v", approved, err)
	}
	if _, problems := spec.Parse([]spec.File{{Content: []byte(spec.YAML(approved))}}); len(problems) == 0 {
		t.Error("a file can contain an approved grant")
	}
	ix := before.With([]*spec.Document{approved}, nil)
	request := tunnelRequest(loggedIn("db.shop.mesh", "dev"))
	if d := ix.Decide(request); d.Reason != "grant:shop/dba-1" {
		t.Errorf("after the approval: %+v", d)
	}
	if touched := ix.Touched(before, []spec.Key{approved.Key()}); !slices.Equal(touched, []spec.Ref{shopDB}) {
		t.Errorf("the approval touches %v, want only the callee", touched)
	}
	other, late := tunnelRequest(loggedIn("db.shop.mesh", "dev")), request
	other.Token.Claims["sub"], late.Time = "bob", edgeNow.Add(time.Hour)
	changed := parseAll(t, oneDocument("Grant", "shop/dba", strings.Replace(dbOnRequest, "[dev]", "[dev, qa]", 1)))
	for name, d := range map[string]policy.Decision{
		"another user":         ix.Decide(other),
		"after its end":        ix.Decide(late),
		"removed from a group": ix.Decide(tunnelRequest(loggedIn("db.shop.mesh", "staff"))),
		"changed original":     ix.With(changed, nil).Decide(request),
		"deleted original":     ix.With(nil, []spec.Key{changed[0].Key()}).Decide(request),
	} {
		if d.Allowed {
			t.Errorf("%s: %+v", name, d)
		}
	}
	list := ix.RequestableGrants(publicGateway)
	if len(list) != 1 || list[0].MaxDuration != time.Hour || ix.Unmet(request.Token, list[0].Users, edgeNow) != nil || ix.Unmet(request.Token, list[0].Approvers, edgeNow) == nil {
		t.Errorf("RequestableGrants = %+v", list)
	}
}

func TestAssertionsAboutGateways(t *testing.T) {
	for body, want := range map[string]string{
		"never: [{from: {anonymous: true}, to: {services: [db]}}]":                                                             "",
		"never: [{from: {anonymous: true}, to: {services: [web], paths: [/docs]}}]":                                            "",
		"never: [{from: {anonymous: true}, to: {services: [web]}}]":                                                            "allowed by grant shop/visitors",
		"never: [{from: {anyWorkload: true}, to: {services: [db]}}]":                                                           "",
		"never: [{from: {gateways: [edge/public]}, to: {services: [web], paths: [/other]}}]":                                   "",
		`never: [{from: {gateways: ["*"]}, to: {services: [db]}}]`:                                                             "shop/dba when a request for access is approved",
		"always: [{from: {gateways: [edge/public]}, to: {services: [web], paths: [/public/a]}}]":                               "",
		"always: [{from: {gateways: [edge/public]}, to: {services: [web], paths: [/docs]}}]":                                   "not allowed by any unconditional grant",
		"tests: [{as: {gateway: edge/public, user: {provider: corp, claims: {groups: [sre]}}}, request: TCP db, want: allow}]": "",
		"tests: [{as: {gateway: edge/public, user: {provider: corp, claims: {groups: [dev]}}}, request: TCP db, want: allow}]": "from edge/public with a user from corp: got deny",
	} {
		docs, ix := edgeSpec(t, oneDocument("Assertion", "shop/a", body))
		if got := policy.TestProblems(policy.RunTests(ix, docs, edgeNow)).Error(); (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("%s: got %q, want %q", body, got, want)
		}
	}
	docs, ix := validSpec(t, oneDocument("Workload", "shop/db", "serves: [{name: a, port: 1, protocol: tcp}]")+
		oneDocument("Assertion", "shop/a", "never: [{from: {anonymous: true}, to: {services: [db]}}]"))
	if problems := policy.TestProblems(policy.RunTests(ix, docs, edgeNow)); problems != nil {
		t.Errorf("without any gateway: %v", problems)
	}
}

func TestRoute(t *testing.T) {
	rival := func(ref string) string {
		return oneDocument("EdgeRoute", ref, "gateways: [edge/public], hosts: [shop.corp.example], rules: [{redirect: {host: b.example}}]")
	}
	for _, tt := range []struct{ more, request, want, warning string }{
		{"", "GET SHOP.corp.example:443 /a?b", "shop/web 1 [{shop/web http 1 true  }]", ""},
		{"", "GET www.corp.example /%6Fld", "shop/web 0 []", ""},
		{"", "GET www.corp.example //old;x", "shop/web 0 []", ""},
		{"", "GET www.corp.example /Old/", "shop/web 1", ""},
		{
			oneDocument("EdgeRoute", "shop/web", `gateways: [edge/public], hosts: [shop.corp.example], rules: [{paths: [/a], redirect: {path: "/a;v=2"}}]`),
			"GET shop.corp.example /a;v=2", "no rule", "",
		},
		{"", "PUT shop.corp.example /a", "no rule", ""},
		{"", "GET shop.corp.example /.ztmesh/login", "the gateway serves", ""},
		{"", "GET shop.corp.example /a/../b", "is rejected", ""},
		{"", "GET wiki.corp.example /", "no EdgeRoute", ""},
		{"", "GET a.shop.corp.example /", "no listener", ""},
		{rival("hr/a"), "GET shop.corp.example /", "shop/web 1", "does not admit namespace hr"},
		{rival("edge/a"), "GET shop.corp.example /", "edge/a 0", "EdgeRoute edge/a has the same host"},
		{rival("wiki/a"), "GET shop.corp.example /", "no EdgeRoute", "EdgeRoute wiki/a has the same host"},
		{oneDocument("Workload", "shop/web", ""), "GET shop.corp.example /", "shop/web 1 [{shop/web missing 1 false  }]", ""},
	} {
		_, ix := edgeSpec(t, tt.more)
		words := strings.Fields(tt.request)
		routed, err := ix.Route(publicGateway, policy.Request{Method: words[0], Authority: words[1], Path: words[2]})
		if got := fmt.Sprintln(routed.Route, routed.Index, routed.Backends, err); !strings.Contains(got, tt.want) {
			t.Errorf("%s: got %s, want %s", tt.request, got, tt.want)
		}
		if got := ix.Lint(); (got == nil) != (tt.warning == "") || !strings.Contains(fmt.Sprint(got), tt.warning) {
			t.Errorf("%s: got the warnings %v, want %q", tt.request, got, tt.warning)
		}
	}
	_, ix := edgeSpec(t)
	for authority, want := range map[string]bool{"db.shop.mesh:22": true, "DB.shop.mesh": true, "db.shop.mesh:23": false, "web.shop.mesh:8080": false, "db.shop:22": false, ".mesh": false} {
		if got, ok := ix.Tunnel(publicGateway, authority); ok != want || ok && got != (policy.Tunnel{Service: shopDB, Port: "ssh"}) {
			t.Errorf("Tunnel(%s) = %v, %t", authority, got, ok)
		}
	}
}

func TestRoutesForTheLoginHost(t *testing.T) {
	const host = "login.corp.example"
	route := oneDocument("EdgeRoute", "shop/login", routeTo(host, "{service: web}"))
	ownListener := oneDocument("EdgeGateway", "edge/public", `listeners: [{host: "*.corp.example", certificate: wild, namespaces: [shop]}, `+
		"{host: "+host+", certificate: wild, namespaces: [shop]}], "+corpLogin)
	for name, tt := range map[string]struct {
		more   []string
		served bool
	}{
		"a wildcard listener":     {[]string{route}, false},
		"a listener of its own":   {[]string{route, ownListener}, true},
		"the gateway's namespace": {[]string{oneDocument("EdgeRoute", "edge/login", "gateways: [public], hosts: ["+host+"], rules: [{redirect: {host: shop.corp.example}}]")}, true},
	} {
		_, ix := edgeSpec(t, tt.more...)
		if _, err := ix.Route(publicGateway, policy.Request{Authority: host, Method: "GET", Path: "/"}); (err == nil) != tt.served {
			t.Errorf("%s: the error is %v", name, err)
		}
	}
}

func TestLoginClaims(t *testing.T) {
	_, ix := edgeSpec(t)
	user := map[string]any{
		"groups": []any{"sre", "staff", "dev", "chess"}, "scope": "read write", "home": "a", "org": map[string]any{"team": "blue", "floor": "3"}, "phone": "1",
	}
	for host, want := range map[string]map[string]any{
		"shop.corp.example":  {"groups": []any{"staff"}, "scope": []any{"read"}, "home": "a", "org": map[string]any{"team": "blue"}},
		"db.shop.mesh":       {"groups": []any{"dev", "sre"}},
		"login.corp.example": {"groups": []any{"dev", "sre"}},
		"wiki.corp.example":  {},
	} {
		needed, ok := ix.LoginClaims(publicGateway, host)
		if diff := cmp.Diff(want, needed.Select(user)); diff != "" || ok != (len(want) > 0) {
			t.Errorf("%s: served is %t; -want +got:\n%s", host, ok, diff)
		}
	}
}

// TestLoginFingerprints pins the fingerprints, which issued tokens carry. With other values, an upgrade would ask users to
// log in again.
func TestLoginFingerprints(t *testing.T) {
	_, ix := edgeSpec(t)
	for host, want := range map[string]string{"shop.corp.example": "jjvkUkAP", "db.shop.mesh": "Wt8a5C1c", "login.corp.example": "7AlmDOt2", "": "pRa7zQ6E"} {
		if got := ix.LoginNeeds(publicGateway, host).Fingerprint; got != want {
			t.Errorf("the fingerprint of the host %q is %s, want %s", host, got, want)
		}
	}
}

// TestReducedTokenAfterRemoval removes a grant that covers the grant of a user's group. The reduced token must then either
// have the group or be outdated, so that the user is not locked out until it expires.
func TestReducedTokenAfterRemoval(t *testing.T) {
	const host, to = "shop.corp.example", "}}, to: {services: [web], paths: [/x]}"
	ops := oneDocument("Grant", "shop/ops", throughPublic+"users: {provider: corp, claims: {groups: [ops]}"+to+", until: 2029-01-01T12:30:00Z")
	for name, cover := range map[string]string{
		"another group": "users: {provider: corp, claims: {groups: [dev]}" + to,
		"all users":     "users: {provider: corp" + to,
		"a subject":     "users: {provider: corp, subjects: [ada]" + to,
		"an approval":   "users: {provider: corp, claims: {groups: [dev]}" + to + ", onRequest: {approvers: {provider: corp, subjects: [bob]}}",
	} {
		docs, ix := edgeSpec(t, ops, oneDocument("Grant", "shop/cover", throughPublic+cover))
		removed := docs[len(docs)-1]
		if approved, err := policy.ApprovedGrant(removed, "approved", "ada", edgeNow.Add(time.Hour), "1", "corp/bob"); err == nil {
			ix, removed = ix.With([]*spec.Document{approved}, nil), approved
		}
		needs := ix.LoginNeeds(publicGateway, host)
		claims, fingerprint := needs.Reduce("ada", map[string]any{"groups": []any{"dev", "ops"}})
		if !needs.IsCurrent(fingerprint) {
			t.Errorf("%s: a new token is outdated, want it to be current", name)
		}
		after := ix.With(nil, []spec.Key{removed.Key()}).LoginNeeds(publicGateway, host)
		if after.IsCurrent(fingerprint) && !strings.Contains(fmt.Sprint(claims), "ops") {
			t.Errorf("%s: after the removal, the token with %v is current, want the group ops or an outdated token", name, claims)
		}
	}
}

func TestStepUpForPage(t *testing.T) {
	grant := func(name, users, more string) string {
		return oneDocument("Grant", "shop/"+name, throughPublic+"users: {provider: corp, "+users+"}}, to: {services: [web], paths: [/x]}"+more)
	}
	route := func(changes string) string {
		return oneDocument("EdgeRoute", "shop/web", "gateways: [edge/public], hosts: [shop.corp.example], rules: [{to: [{service: web}], requestHeaders: "+changes+"}]")
	}
	header := grant("a", "acr: [gold]", ", when: {headers: {x-tier: [a]}}")
	for name, tt := range map[string]struct {
		more []string
		want string
	}{
		"the order of preference":   {[]string{grant("a", "acr: [silver, gold]", "")}, "{[silver gold] 0s false}"},
		"a requirement that is met": {[]string{grant("a", "acr: [bronze], maxAge: 5m", "")}, "{[bronze] 5m0s false}"},
		"a method":                  {[]string{grant("a", "amr: [hwk]", "")}, "{[] 0s true}"},
		"the easiest grant":         {[]string{grant("a", "acr: [gold]", ""), grant("b", "maxAge: 5m", "")}, "{[] 5m0s false}"},
		"an unknown header":         {[]string{header}, "{[gold] 0s false}"},
		"a removed header":          {[]string{header, route("{remove: [x-tier]}")}, "{[] 0s false}"},
		"a header for CEL":          {[]string{grant("a", "acr: [gold]", `, when: {cel: 'request.headers["x-tier"] == "a"'}`), route("{set: {x-tier: a}}")}, "{[gold] 0s false}"},
	} {
		_, ix := edgeSpec(t, tt.more...)
		r := pageRequest("/x", loggedIn("shop.corp.example", "dev"))
		r.Authority, r.Token.Claims["acr"] = "shop.corp.example", "bronze"
		if s, _ := ix.StepUpForPage(publicGateway, r); fmt.Sprint(s.Demand) != tt.want {
			t.Errorf("%s: StepUpForPage demands %v, want %s", name, s.Demand, tt.want)
		}
	}
}

func TestStepUp(t *testing.T) {
	_, ix := edgeSpec(t)
	for _, tt := range []struct{ path, group, want string }{{"/admin", "staff", "acr gold, at most 5m old"}, {"/admin", "dev", ""}, {"/docs", "staff", ""}, {"/other", "staff", ""}} {
		if got, ok := ix.StepUp(pageRequest(tt.path, loggedIn("shop.corp.example", tt.group))); got.String() != tt.want || ok != (tt.want != "") {
			t.Errorf("%s as %s: got %q, %t", tt.path, tt.group, got, ok)
		}
	}
}

func TestGatewayCredentials(t *testing.T) {
	wild, client := spec.Ref{Namespace: "edge", Name: "wild"}, spec.Ref{Namespace: "edge", Name: "client"}
	_, ix := edgeSpec(t)
	exceeded := func(from *policy.Index, credential spec.Ref, more string) bool {
		_, next := edgeSpec(t, more)
		before, _ := from.Binding(credential)
		after, _ := next.Binding(credential)
		return before.ExceededBy(after) != ""
	}
	otherTenant := oneDocument("IdentityProvider", "mesh/corp", strings.Replace(corpProvider, "/corp", "/other", 1))
	unused := ix.With(nil, []spec.Key{{Kind: spec.KindEdgeGateway, Namespace: "edge", Name: "public"}})
	if !exceeded(ix, client, otherTenant) || !exceeded(unused, client, otherTenant) || exceeded(unused, client, "") {
		t.Error("a client secret is not bound to exactly its provider")
	}
	if exceeded(ix, wild, oneDocument("Credential", "edge/wild", `hosts: ["*.corp.example", b.example], certificate: {}`)) {
		t.Error("adding a host erases a certificate")
	}
	if c, err := ix.LoginSecret(publicGateway, "https://id.example:8443/token"); err != nil || c.Ref != client {
		t.Errorf("LoginSecret = %v, %v", c, err)
	}
	if _, err := ix.LoginSecret(publicGateway, "https://other.example/token"); err == nil {
		t.Error("the client secret may go to another host")
	}
	_, ix = edgeSpec(t, oneDocument("Workload", "edge/thief", "")+externalService("edge/leak", "hosts: [id.example], port: 443, credential: client")+
		oneDocument("Grant", "edge/leak", "from: {workloads: [thief]}, to: {services: [leak]}"))
	if needs := ix.CredentialNeeds(spec.Ref{Namespace: "edge", Name: "thief"}, edgeNow); len(needs) > 0 || len(ix.CredentialHolders(client, edgeNow)) > 0 {
		t.Errorf("a workload receives %v", needs)
	}
}
