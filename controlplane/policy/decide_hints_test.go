package policy_test

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
)

func TestHints(t *testing.T) {
	ix := policy.New("shop.example", parse(t, shop))
	for _, c := range []struct{ caller, request, want string }{
		{"web", "DELETE orders /orders/7", "grant shop/web-reads-orders allows GET, not DELETE: add DELETE to the grant's methods"},
		{"web", "GET orders /x", "grant shop/web-reads-orders allows /orders/**, not /x: add /x to the grant's paths"},
		{"web", "PUT orders /x", "grant shop/admin-any allows calls from shop/admin, not from shop/web: add shop/web to the grant's callers"},
		{"ghost", "GET orders /x", "workload shop/ghost is not declared"},
		{"admin", "GRPC multi:rpc s.Stock/Get", "grant shop/web-stock allows calls from shop/web, not from shop/admin: add shop/admin to the grant's callers"},
		{"web", "GRPC multi:rpc s.Stock/Put", "grant shop/web-stock allows s.Stock/Get, s.Stock/List, not s.Stock/Put: add s.Stock/Put to the grant's methods"},
		{"web", "TCP multi:raw", "grant shop/web-stock applies to ports [rpc], not to port raw: add a separate grant for port raw"},
		{"web", "GRPC multi s.Stock/Get", "shop/multi has the ports rpc, raw; specify which port to call"},
		{"web", "GET multi:nope /", "shop/multi has no port named nope; it has the ports rpc, raw"},
		{"web", "GET nobody /", "workload shop/nobody is not declared"},
		{"orders", "GET web /", `shop/web serves no ports, so it can only be a caller; to make it a service, add a port to its "serves" list`},
		{"web", "TRACE orders /orders/7", "TRACE requests are always rejected"},
		{"web", "TCP orders", "port http of shop/orders uses the http protocol"},
		{"web", "GET orders /a%20b", "grant shop/web-reads-orders allows /orders/**, not /a%20b: widen its paths"},
		{"web", "GET orders /a/../b", `the path "/a/../b" is rejected because an application could interpret it as a different path`},
		{"web", "GET orders /a%2fb", `the path "/a%2fb" contains an encoded slash; to accept it, set "encodedSlashes: allow" on port http of shop/orders`},
	} {
		d, err := policy.Can(ix, "shop", newTest(c.caller, c.request), noon)
		if err != nil || d.Allowed || len(d.Hints) == 0 || d.Hints[0] != c.want {
			t.Errorf("%s %s: got %+v, %v\nwant %s", c.caller, c.request, d, err, c.want)
		}
	}
}

// TestHintsOfAmbiguousPaths checks that a grant is mentioned only if one can help, and together with its effect.
func TestHintsOfAmbiguousPaths(t *testing.T) {
	archive, err := os.ReadFile("testdata/decisions/ambiguous-paths.txtar")
	if err != nil {
		t.Fatal(err)
	}
	s, err := script.Parse("ambiguous-paths.txtar", archive)
	if err != nil {
		t.Fatal(err)
	}
	ix := policy.New(s.TrustDomain, s.Docs)
	for call, opens := range map[string]bool{"web -> files POST": true, "web -> vault GET": false, "edge/public -> files GET": true, "- -> files GET": false} {
		i := slices.IndexFunc(s.Lines, func(l script.Line) bool { return strings.HasPrefix(l.Text, "deny "+call+" /a/./b") })
		if hints := ix.Decide(s.Lines[i].Request).Hints; strings.Contains(strings.Join(hints, "\n"), "a grant that opens every path") != opens {
			t.Errorf("%s: got the hints %q", call, hints)
		}
	}
}

// TestHintOfNoGrant checks that the hint suggests adding a grant when the service has none.
func TestHintOfNoGrant(t *testing.T) {
	docs := parse(t, shop)
	docs = slices.DeleteFunc(docs, func(d *spec.Document) bool { return d.GetGrant() != nil })
	d, err := policy.Can(policy.New("shop.example", docs), "shop", newTest("web", "GET orders /"), noon)
	want := "no grant allows calls to shop/orders: add a grant in namespace shop from shop/web to orders"
	if err != nil || len(d.Hints) != 1 || d.Hints[0] != want {
		t.Errorf("got %+v, %v", d, err)
	}
}

// TestHintsOfEveryField checks the hint for each field of a grant that does not match a request.
func TestHintsOfEveryField(t *testing.T) {
	ix := policy.New("shop.example", parse(t, hinted))
	web, orders := "spiffe://shop.example/ns/shop/sa/web", spec.Ref{Namespace: "shop", Name: "orders"}
	base := policy.Request{CallerID: web, Service: orders, Method: "GET", Time: at(t, "2026-06-01T12:00:00Z")}
	user := policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": "eve", "groups": []any{"dev"}}}
	for _, c := range []struct {
		path string
		edit func(*policy.Request)
		want string
	}{
		{"/user", nil, "grant shop/user requires a user from corp, but the request has no valid JWT: send a JWT for a matching user, or widen the grant's from.users"},
		{"/user", func(r *policy.Request) { r.Token = user }, "grant shop/user requires a user from corp with groups in [sre], but the JWT has [dev]: send a JWT for a matching user, or widen the grant's from.users"},
		{"/header", nil, "grant shop/header requires header x-env to be one of [prod], but the header is missing: send a matching header, or widen the grant's when.headers"},
		{"/source", nil, "grant shop/source requires a source address in [10.0.0.0/8], not 127.0.0.1: add 127.0.0.1/32 to the grant's sourceCIDRs"},
		{"/until", nil, "grant shop/until expired at 2026-01-01T00:00:00Z, before the request at 2026-06-01T12:00:00Z: set the grant's until field to a later time"},
		{"/window", nil, "grant shop/window is active during 00:00-01:00 UTC, not at 2026-06-01T12:00:00Z: widen the grant's when.windows"},
		{"/cel", nil, "grant shop/cel requires request.query == 'a': widen the grant's when.cel expression"},
		{"/shadow", nil, "grant shop/shadow is in shadow mode: set the grant's mode to \"enforce\""},
		{"/live", nil, "grant shop/live allows only websocket upgrade requests: add a separate grant that omits the upgrades field"},
		{"/plain", func(r *policy.Request) { r.Upgrade = "websocket" }, "grant shop/plain does not allow upgrade requests: add a separate grant with upgrades: [websocket]"},
		{"/plain", func(r *policy.Request) { r.Upgrade = "h2c" }, "port http of shop/orders does not accept upgrades to h2c"},
		{"/plain", func(r *policy.Request) { r.Token.State = policy.TokenInvalid }, "the JWT is invalid; send a valid JWT, or send no JWT if a grant allows the request without a user"},
		{"/plain", func(r *policy.Request) { r.Token = policy.Token{State: policy.TokenValid, Provider: "other"} }, "JWTs from provider other are not accepted by shop/orders"},
		{"/plain", func(r *policy.Request) { r.Denied = true }, "the external authorizer of shop/orders denied the request or did not respond"},
		{"/plain", func(r *policy.Request) { r.CallerID = "spiffe://shop.example/ns/shop/sa/lost" }, "block shop/lost denies shop/lost until 2099-01-01T00:00:00Z: its key is out"},
		{"/plain", func(r *policy.Request) {
			r.Token = policy.Token{State: policy.TokenValid, Provider: "corp", Claims: map[string]any{"sub": "mallory"}}
		}, "block shop/no-mallory denies users mallory of provider corp: she has left"},
		{"/", func(r *policy.Request) { r.Service.Name = "pay" }, "grant shop/pay allows /v1/**, not /: add / to the grant's paths"},
		{"/", func(r *policy.Request) { r.Service.Name = "both" }, "shop/both is a Service, so each of its member workloads authorizes requests separately: shop/orders"},
		{"/plain", func(r *policy.Request) { r.CallerID = ""; r.Plaintext = true }, "the caller at 127.0.0.1 has no mesh identity, and no plaintext Exception for shop/orders:http covers that address"},
	} {
		r := base
		r.Path = c.path
		if c.edit != nil {
			c.edit(&r)
		}
		if d := ix.Decide(r); d.Allowed || len(d.Hints) == 0 || d.Hints[0] != c.want {
			t.Errorf("%s: got %+v\nwant %s", c.path, d, c.want)
		}
	}
}

var hinted = strings.ReplaceAll(`
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
kind: Workload
metadata: {namespace: shop, name: lost}
spec: {}
---
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves: [{name: http, port: 8080, protocol: http, upgrades: [websocket]}]
  externalAuthorizer: {target: "127.0.0.1:9191"}
---
kind: Service
metadata: {namespace: shop, name: both}
spec: {workloads: [orders]}
---
kind: Service
metadata: {namespace: shop, name: pay}
spec: {external: {hosts: [pay.example], port: 443}}
---
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: https://corp.example
  audiences: [shop]
  jwks: {uri: "https://corp.example/keys"}
  claims: [{name: groups, kind: list}]
---
kind: Grant
metadata: {namespace: shop, name: user}
spec:
  from: {workloads: [web], users: {provider: corp, claims: {groups: [sre]}}}
  to: {services: [orders], paths: [/user]}
---
kind: Grant
metadata: {namespace: shop, name: header}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/header]}
  when: {headers: {x-env: [prod]}}
---
kind: Grant
metadata: {namespace: shop, name: source}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/source]}
  when: {sourceCIDRs: [10.0.0.0/8]}
---
kind: Grant
metadata: {namespace: shop, name: until}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/until]}
  until: 2026-01-01T00:00:00Z
---
kind: Grant
metadata: {namespace: shop, name: window}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/window]}
  when: {windows: [{zone: UTC, start: "00:00", end: "01:00"}]}
---
kind: Grant
metadata: {namespace: shop, name: cel}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/cel]}
  when: {cel: "request.query == 'a'"}
---
kind: Grant
metadata: {namespace: shop, name: shadow}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/shadow]}
  mode: shadow
---
kind: Grant
metadata: {namespace: shop, name: live}
spec:
  from: {workloads: [web]}
  to: {services: [orders], paths: [/live], upgrades: [websocket]}
---
kind: Grant
metadata: {namespace: shop, name: plain}
spec:
  from: {anyWorkload: true}
  to: {services: [orders], paths: [/plain]}
---
kind: Grant
metadata: {namespace: shop, name: pay}
spec:
  from: {workloads: [web]}
  to: {services: [pay], paths: [/v1/**]}
---
kind: Block
metadata: {namespace: shop, name: lost}
spec: {workloads: [lost], reason: its key is out, until: "2099-01-01T00:00:00Z"}
---
kind: Block
metadata: {namespace: shop, name: no-mallory}
spec: {users: {provider: corp, subjects: [mallory]}, services: [orders], reason: she has left}
`, "\nkind:", "\napiVersion: ztmesh.dev/v1alpha1\nkind:")
