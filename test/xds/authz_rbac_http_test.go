package xds_test

import (
	"encoding/json"
	"fmt"
	"strconv"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// decision is a request to orders and its expected result: a grant name, a deny action name, "health", or a
// status code.
type decision struct{ caller, method, host, path, want string }

func decisions() []decision {
	const http, grpc = xdstest.OrdersHost, xdstest.GRPCHost
	return []decision{
		{"shop/web", "GET", http, "/orders", "a-read"},
		{"shop/web", "GET", http, "/orders/", "a-read"},
		{"shop/web", "GET", http, "/orders/7?x=%2F;\\", "a-read"},
		{"shop/web", "GET", http, "/orders/7/8", "a-read"},
		{"shop/web", "GET", http, "/ordersX", "default-deny"},
		{"shop/web", "GET", http, "/", "default-deny"},
		{"shop/web", "HEAD", http, "/orders", "default-deny"},
		{"shop/web", "OPTIONS", http, "/orders", "default-deny"},
		// If the most specific entry does not match, the proxy tries a shorter prefix, then the namespace, then
		// the entries for any caller.
		{"shop/web", "PUT", http, "/orders/deep", "b-deep"},
		{"shop/web", "PUT", http, "/orders/deep/x", "b-deep"},
		{"shop/web", "GET", http, "/orders/deep/x", "a-read"},
		{"shop/web", "POST", http, "/orders/deep/x", "c-shop"},
		{"shop/web", "POST", http, "/orders", "c-shop"},
		{"shop/web", "PATCH", http, "/orders/deep/x", "f-patch"},
		{"shop/web", "GET", http, "/public", "d-public"},
		{"shop/web", "PUT", http, "/one", "b-deep"},
		{"shop/web", "PUT", http, "/one/", "default-deny"},
		{"shop/web", "PUT", http, "/orders", "default-deny"},
		{"shop/web", "PURGE", http, "/all", "g-all"},
		{"shop/cart", "POST", http, "/orders", "c-shop"},
		{"shop/cart", "GET", http, "/orders", "default-deny"},
		{"shop/cart", "GET", http, "/public", "d-public"},
		{"ops/probe", "DELETE", http, "/anything/at/all", "e-ops"},
		{"far/stranger", "GET", http, "/public", "d-public"},
		{"far/stranger", "POST", http, "/orders", "default-deny"},
		{"far/stranger", "PATCH", http, "/x", "f-patch"},
		// A rule without paths allows ambiguous paths. Malformed requests are denied before any rule applies.
		{"ops/probe", "GET", http, "/a%3Bb", "e-ops"},
		{"ops/probe", "GET", http, "/%2561", "e-ops"},
		{"ops/probe", "GET", http, "/a/.;/b", "e-ops"},
		{"ops/probe", "GET", http, "/a\\b", "form"},
		{"ops/probe", "GET", http, "/%c0%ae", "e-ops"},
		{"ops/probe", "TRACE", http, "/x", "form"},
		{"ops/probe", "GET", http + ",x", "/x", "form"},
		{"ops/probe", "GET", "u@" + http, "/x", "form"},
		{"ops/probe", "GET", http, "/a%2fb", "form"},
		{"ops/probe", "GET", http, "/a%5cb", "form"},
		{"ops/probe", "GET", "other.shop.mesh", "/x", "404"},
		// Rules compare the normalized path, and the application receives the original path.
		{"shop/web", "GET", http, "/x/../orders", "form"},
		{"shop/web", "GET", http, "//orders", "default-deny"},
		{"shop/web", "GET", http, "/orders/../admin", "form"},
		{"shop/web", "GET", http, "/%6frders", "a-read"},
		{"shop/web", "GET", http + ":8080", "/orders", "a-read"},
		{"shop/web", "GET", http + ".", "/orders", "a-read"},
		{"shop/web", "GET", "HTTP.Orders.shop.mesh", "/orders", "a-read"},
		{"shop/web", "GET", http, "/ORDERS", "default-deny"},
		// A rule for exactly one non-empty segment, combined with a rule for all subpaths of the same prefix.
		{"shop/web", "POST", grpc, "/pkg.S/M", "h-grpc"},
		{"shop/web", "POST", grpc, "/pkg.S/", "default-deny"},
		{"shop/web", "POST", grpc, "/pkg.S/M/N", "default-deny"},
		{"shop/web", "POST", grpc, "/pkg.S", "default-deny"},
		{"shop/web", "POST", grpc, "/pkg.SX/M", "default-deny"},
		{"shop/web", "PUT", grpc, "/pkg.S/M", "i-rest"},
		{"shop/web", "PUT", grpc, "/pkg.S/M/N", "i-rest"},
		{"shop/web", "GET", grpc, "/pkg.S/M", "default-deny"},
		{"shop/cart", "POST", grpc, "/pkg.S/M", "default-deny"},
		// Any peer that passes the gate may send health checks, but only to this exact path.
		{"far/stranger", "GET", http, xds.HealthPath, "health"},
		{"far/stranger", "GET", http, xds.HealthPath + "?x", "default-deny"},
	}
}

// TestDecisions checks which rule decides each request, and that the application receives the same request
// that was authorized.
func TestDecisions(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	db := newTCPApp(t)
	orders := newProxy(t, p, c, xdstest.OrdersConfig(newApp(t), db.target))

	decisions := decisions()
	var answers []answer
	for i, tt := range decisions {
		port := uint32(8080)
		if tt.host == xdstest.GRPCHost {
			port = 9090
		}
		request := strings.Replace(get(tt.method, tt.host, tt.path), "\r\n", "\r\nX-Request-Id: "+strconv.Itoa(i)+"\r\n", 1)
		answers = append(answers, orders.raw(port, p.svid(t, id(tt.caller)), request))
	}
	check(t, orders.Stop(patience)) // stopping Envoy flushes its access log
	log := accessLog(t, orders.Log())
	for i, tt := range decisions {
		got, line := answers[i], log[strconv.Itoa(i)]
		name := fmt.Sprintf("%s %s %s%s", tt.caller, tt.method, tt.host, tt.path)
		if v := decidedBy(got, line); v != tt.want {
			t.Errorf("%s: got %s (%d %q %+v), want %s", name, v, got.status, got.reason, line, tt.want)
			continue
		}
		if got.status != 200 || tt.want == "health" {
			continue
		}
		// The application must receive the same request that was authorized.
		first, xfcc, _ := strings.Cut(got.body, "\n")
		path, _, _ := strings.Cut(strings.Fields(first)[1], "?")
		if path != line.Path || line.Caller != id(tt.caller) || !strings.HasSuffix(xfcc, ";URI="+id(tt.caller)) {
			t.Errorf("%s: the application got %q, the log says %+v", name, got.body, line)
		}
	}
}

// decidedBy returns the reason for a response: a grant name without its namespace, a deny action name,
// "health", or the status code.
func decidedBy(a answer, line logLine) string {
	if a.status == 200 && a.body == "" && line == (logLine{}) {
		return "health" // the proxy responded itself and did not log the request
	}
	if name, ok := strings.CutPrefix(line.Matched, "grant:shop/"); ok && a.status == 200 && a.reason == "" {
		return name
	}
	if a.status == 403 && a.reason == "rbac_access_denied_matched_policy["+line.Matched+"]" {
		return line.Matched
	}
	return strconv.Itoa(a.status)
}

// logLine contains the fields of an access log entry that these tests need.
type logLine struct {
	Log, Caller, Path, Matched, RequestID string
}

// accessLog returns the entries by request ID.
func accessLog(t *testing.T, log string) map[string]logLine {
	t.Helper()
	out := map[string]logLine{}
	for l := range strings.Lines(log) {
		if !strings.HasPrefix(l, "{") {
			continue
		}
		var line logLine
		check(t, json.Unmarshal([]byte(l), &line))
		if line.Log != "ztmesh.access.http" {
			t.Errorf("an entry without the name of the log: %s", l)
		}
		out[line.RequestID] = line
	}
	return out
}

// TestShadow checks that Envoy counts the decisions of shadow rules, and that shadow rules never affect a
// response, even while their resource is missing.
func TestShadow(t *testing.T) {
	conf := xdstest.RulesConfig(newApp(t), xds.Rule{Grant: "shop/a", Callers: xdstest.ByWeb(), Paths: []xds.Path{{Value: "/a", Kind: xds.Exact}}})
	conf.Inbound[0].Shadow = &xds.Shadow{Rules: []xds.Rule{
		{Grant: "shop/b", Callers: xdstest.ByWeb(), Paths: []xds.Path{{Value: "/*/b/c", Kind: xds.Pattern}}},
	}}
	cases := []requestCase{
		{request: ask("GET", "/a"), want: "200"},
		{request: ask("GET", "/x/b/c"), want: "default-deny"},
		{request: ask("GET", "/x/b/d"), want: "default-deny"},
	}
	p := newPKI(t)
	c := newControl(t, p)
	orders := newProxy(t, p, c, conf, "shadow/")
	orders.testRequests(8080, cases)
	count := func(name string) int {
		n, err := orders.Stat(t.Context(), "http.in_http.rbac.zt_."+name)
		check(t, err)
		return int(n)
	}
	if n := count("shadow_allowed") + count("shadow_denied"); n != 0 {
		t.Errorf("%d shadow decisions without a shadow policy", n)
	}
	orders.apply(orders.build(conf).Get(xds.ExtensionType, xds.ShadowName(conf.Workload, "http")))
	orders.testRequests(8080, cases)
	if a, d := count("shadow_allowed"), count("shadow_denied"); a != 1 || d != 2 {
		t.Errorf("shadow allowed %d and denied %d, want 1 and 2", a, d)
	}
	if a, d := count("allowed"), count("denied"); a != 2 || d != 4 {
		t.Errorf("allowed %d and denied %d, want 2 and 4", a, d)
	}
}

// TestEachMissing checks that all requests are denied while any one of the authorization resources is
// missing.
func TestEachMissing(t *testing.T) {
	one := newSigner(t, "one")
	conf := xdstest.RulesConfig(newApp(t), xds.Rule{Grant: "shop/all", Callers: xds.Callers{Any: true}})
	conf.Providers = []xds.Provider{xdstest.Provider("one", one.jwks())}
	conf.Inbound[0].Blocks = []xds.Block{{Name: "shop/mallory", Users: &xds.Users{Provider: "one", Claims: []xds.Claim{xdstest.Claim(xds.StringClaim, "sub", "mallory")}}}}
	names := []string{"block", "jwt", "userblock", "policy", "authz"}
	p := newPKI(t)
	c := newControl(t, p)
	var hold []string
	for _, n := range names {
		hold = append(hold, n+"/")
	}
	orders := newProxy(t, p, c, conf, hold...)
	pair := p.svid(t, id("shop/web"))
	requests := map[string]string{
		"without a token": ask("GET", "/x"),
		"with a token":    ask("GET", "/x", "Authorization: Bearer "+one.token(t, claims(), nil)),
	}
	all := orders.build(conf)
	resource := func(n string) *xds.Resource {
		return all.Get(xds.ExtensionType, n+"/shop/orders/http")
	}
	for i, n := range names {
		for with, r := range requests {
			if got := orders.raw(8080, pair, r); got.status != 403 && got.status != 401 {
				t.Errorf("without %v, %s: %+v", names[i:], with, got)
			}
		}
		orders.apply(resource(n))
	}
	for with, r := range requests {
		if got := orders.raw(8080, pair, r); got.status != 200 {
			t.Errorf("with all resources, %s: %+v", with, got)
		}
	}
	for _, n := range names {
		c.remove(orders.in.ID, xds.ExtensionType, resource(n).Name)
		orders.until(func() bool { return orders.raw(8080, pair, requests["without a token"]).status >= 400 })
		if got := orders.raw(8080, pair, requests["with a token"]); got.status != 403 && got.status != 401 {
			t.Errorf("after %s was removed: %+v", n, got)
		}
		orders.apply(resource(n))
		orders.until(func() bool { return orders.raw(8080, pair, requests["without a token"]).status == 200 })
	}
}
