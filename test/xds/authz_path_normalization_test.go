package xds_test

import (
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestPaths checks that the application receives the original path, that rules compare the normalized path,
// and that ambiguous paths are denied.
func TestPaths(t *testing.T) {
	paths := []xds.Path{{Value: "/a", Kind: xds.Rest}, {Value: "/*/c", Kind: xds.Pattern}, {Value: "/*/b/**", Kind: xds.Pattern}, {Value: "/one/", Kind: xds.OneSegment}, {Value: "/~x@y", Kind: xds.Exact}}
	conf := xdstest.RulesConfig(newApp(t), xds.Rule{Grant: "shop/a", Callers: xdstest.ByWeb(), Paths: paths})
	conf.Inbound = append(conf.Inbound, conf.Inbound[0])
	conf.Inbound[1].Name, conf.Inbound[1].Port, conf.Inbound[1].EncodedSlashes = "slashes", 8081, true
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf)
	var cases, slashed []requestCase
	for want, paths := range map[string]string{
		"200": `/a/%20 /a/x%3By /a/b;v=1 /a/%25 /a/100%25/x /a/%c3%a4 /a/%E2%82%AC /a/%f0%9f%98%80 /a/"<>^{x}|[y] /a//b /a/;x /a/... /a/..x /%61/b ` +
			"/%20/c /b;x/c /x/b//c /x/b /%7ex%40y /~x@y /one/a%20b",
		"default-deny": "/%20 /b/%20 /a%20 /a;x //a /x//c /;x/c /%3bx/c /one/ /one/;x /one/a/b /one/;x/b/c /~X@y /x/b;/c",
		"form": "/a/./b /a/../b /a/%2e%2E/b /a/.. /. /a/..;/b /a/..%3bx/b /a/%%32e /a/% /a/%zz /a/%2 /a/%00 /a/%0a /a/%7F /a/%2541 /a/%25%34%31 /a/%252fb /a/%252e " +
			"/a/%c0%ae /a/%C1%9c /a/%e0%80%af /a/%f0%80%80%af",
		"400": "/a/#b /a/\xc3\xa4",
	} {
		for _, path := range strings.Fields(paths) {
			cases = append(cases, requestCase{request: ask("GET", path), want: want})
			slashed = append(slashed, requestCase{request: ask("GET", path), want: want})
		}
	}
	for path, want := range map[string]string{
		"/a/x%2fy": "200", `/a/x\y`: "200", "/a/%5C": "200", "/x%2Fb/c": "200", "/x%2Fy/c": "default-deny", "/a%2Fb": "default-deny", "/one/a%2Fb": "default-deny",
		"/a/%2F../b": "form", "/a/..%5cb": "form", "/x/b/%2F": "200", "/x%2Fy/b/b/c": "default-deny", "/b%2Fb/b/c": "200",
	} {
		cases = append(cases, requestCase{request: ask("GET", path), want: "form"})
		slashed = append(slashed, requestCase{request: ask("GET", path), want: want})
	}
	orders.testRequests(8080, cases)
	orders.testRequests(8081, slashed)
}

// TestAmbiguousPaths checks that only the rules that do not depend on the path allow an ambiguous path, whether or not a
// shadow rule compares paths.
func TestAmbiguousPaths(t *testing.T) {
	rule := func(method string, r xds.Rule) xds.Rule {
		r.Grant, r.Callers, r.Methods = "shop/"+strings.ToLower(method), xdstest.ByWeb(), []string{method}
		return r
	}
	below := []xds.Path{{Value: "/a", Kind: xds.Rest}}
	conf := xdstest.RulesConfig(newApp(t), rule("GET", xds.Rule{}))
	conf.Inbound = append(conf.Inbound, conf.Inbound[0], conf.Inbound[0])
	slashes, mixed := &conf.Inbound[1], &conf.Inbound[2]
	slashes.Name, slashes.Port, slashes.EncodedSlashes = "slashes", 8081, true
	slashes.Shadow = &xds.Shadow{Rules: []xds.Rule{rule("GET", xds.Rule{Paths: below})}}
	mixed.Name, mixed.Port, mixed.EncodedSlashes = "mixed", 8082, true
	mixed.Rules = []xds.Rule{
		rule("GET", xds.Rule{Paths: []xds.Path{{Value: "/", Kind: xds.Rest}}}), rule("POST", xds.Rule{Paths: below}),
		rule("PUT", xds.Rule{Conditions: xds.Conditions{Except: []xds.Except{{Paths: []string{"/admin"}}}}}),
		rule("PATCH", xds.Rule{Conditions: xds.Conditions{CEL: "true"}}),
	}
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf)
	var cases, slashed, restricted []requestCase
	for _, path := range strings.Fields("/. /.. /a/./b /a/../b /a/..?x=%2F /a/%2e%2E/b /a/..;/b /a/%00 /a/%252e /a/%c0%ae") {
		cases = append(cases, requestCase{request: ask("GET", path), want: "200"}, requestCase{request: ask("DELETE", path), want: "form"},
			requestCase{request: ask("GET", path, "X-Ztmesh-Gateway: edge/public"), want: "form"})
		for _, method := range []string{"POST", "PUT", "PATCH"} {
			restricted = append(restricted, requestCase{request: ask(method, path), want: "form"}, requestCase{request: ask(method, "/a/b"), want: "200"})
		}
	}
	cases = append(cases, requestCase{request: ask("DELETE", "/a"), want: xds.ActionDefault})
	for _, path := range []string{"/a%2Fb", "/a/%2F../b", `/./a\b`, "/./a%5cb"} {
		slashed = append(slashed, requestCase{request: ask("GET", path), want: "200"})
		orders.testRequests(8080, []requestCase{{request: ask("GET", path), want: "form"}})
	}
	orders.testRequests(8080, cases)
	orders.testRequests(8081, slices.Concat(cases, slashed))
	orders.testRequests(8082, slices.Concat(cases, slashed, restricted))
}

// TestHeaders checks that the proxy forwards headers with any name, except for lookalikes of headers that the
// proxy sets or that a rule reads.
func TestHeaders(t *testing.T) {
	t.Run("released agent", func(t *testing.T) { testHeaders(t, false) })
	t.Run("current agent", func(t *testing.T) { testHeaders(t, true) })
}

func testHeaders(t *testing.T, current bool) {
	conf := xdstest.RulesConfig(newEcho(t), xds.Rule{Grant: "shop/a", Callers: xdstest.ByWeb(), Paths: xdstest.Patterns("/*/a")})
	conf.Inbound[0].ProtectedHeaders = []string{"x-user", "x-tenant-id", "x.team", "x-zone", "x_zone"}
	p := newPKI(t)
	c := newControl(t, p)
	c.transparent = current
	orders := newProxy(t, p, c, conf)
	for header, passes := range map[string]bool{
		"user_id": true, "a.b": true, "x-user": true, "x.team": true, "x-zone": true, "x_zone": true,
		"x_users": true, "_x-user": true, "grpc_metadata": true, "a!#$%&'*+^`|~b": true, "x-tenant": true,
		"x_user": false, "X.User": false, "X-Tenant_Id": false, "X_Tenant-Id": false, "x~tenant~id": false,
		"x-team": false, "X_Team": false, "x.zone": false, "x-ztmesh-subject": false, "X_Ztmesh_Email": false,
	} {
		got := orders.raw(8080, p.svid(t, id("shop/web")), ask("GET", "/x/a", header+": 7", "Empty:"))
		if got.status != 200 || strings.Contains(strings.ToLower(got.body), strings.ToLower(header)+": 7") != passes {
			t.Errorf("%s: status %d, application got %q; want the header: %t", header, got.status, got.body, passes)
		}
	}
}
