package xds_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestPatterns checks that "*" matches exactly one non-empty segment in any position.
func TestPatterns(t *testing.T) {
	deep := "/1/2/3/4/5/6/7/8/9/10/11/12/13/14/*/16"
	rule := func(method string, list ...string) xds.Rule {
		return xds.Rule{Grant: "shop/" + strings.ToLower(method), Callers: xdstest.ByWeb(), Methods: []string{method}, Paths: xdstest.Patterns(list...)}
	}
	conf := xdstest.RulesConfig(newApp(t),
		rule("GET", "/a/*/c", "/last/*", "/slash/*/", "/plain", "/rest/**"),
		rule("PUT", "/*/x/*/y", "/m/*/r/**", "/n/*/**", "/a/b/c"),
		rule("POST", deep, "/*", "/w/*/1/*/2/*/3"),
		rule("DELETE", "/**"),
	)
	var cases []requestCase
	for _, tt := range []struct {
		method string
		yes    string
		no     string
	}{
		{"GET", "/a/b/c /a/b/c?q=/x /a/=/c /a/b%2Dx/c /last/1 /slash/1/ /plain /rest /rest/ /rest/1/2 /a/~:@!$&'()*+,=._-/c", "/a/c /a//c /a/b/c/ /a/b /a/b/c/d /a/b/d /a/b/d?/a/b/c /last /last/ /last/1/ /last/1/2 /slash/1 /slash// /slash/1/2 /plain/ /restx /b/x/c"},
		{"PUT", "/1/x/2/y /m/1/r /m/1/r/ /m/1/r/2/3 /n/1 /n/1/ /n/1/2/3 /a/b/c /a/x/c/y", "/1/x/2/y/ /1/x/y /x/2/y /1/x/2 /m/1/rx /m//r /m/r /n /n/ /a/x/c /m/1/r2/r"},
		{"POST", strings.Replace(deep, "*", "15", 1) + " /one /w/a/1/b/2/c/3", "/ /one/ /one/two " + deep[:len(deep)-3] + " " + strings.Replace(deep, "*", "15/15", 1) + " /w/a/1/b/2/c/4 /w/a/1/b/2/3"},
		{"DELETE", "/ /x /x/ /x/y/z", ""},
	} {
		for _, path := range strings.Fields(tt.yes) {
			cases = append(cases, requestCase{request: ask(tt.method, path), want: "200"})
		}
		for _, path := range strings.Fields(tt.no) {
			cases = append(cases, requestCase{request: ask(tt.method, path), want: "default-deny"})
		}
	}
	cases = append(cases,
		requestCase{name: "a query that is not ASCII", request: ask("GET", "/a/b/c?\xff\xfe"), want: "400"},
		requestCase{name: "a query that is a path", request: ask("GET", "/a?/b/c"), want: "default-deny"},
		requestCase{name: "not ASCII", request: ask("GET", "/a/\xc3\xa4/c"), want: "400"},
		requestCase{name: "an equals sign", request: ask("POST", "/=/x"), want: "default-deny"},
		requestCase{name: "a long segment", request: ask("GET", "/a/"+strings.Repeat("x", 8000)+"/c"), want: "200"},
		requestCase{name: "another caller", caller: "shop/cart", request: ask("GET", "/a/b/c"), want: "default-deny"},
	)
	testRules(t, conf, cases)
}

// TestExcept covers the cases that the decision scripts miss: Except entries in rules that are grouped by
// path, a "*" at the maximum depth, and paths that are too long for authz_path_normalization.lua to decode.
func TestExcept(t *testing.T) {
	const deep = "/1/2/3/4/5/6/7/8/9/10/11/12/13/14/"
	grouped := xds.Rule{Grant: "shop/grouped", Callers: xdstest.ByWeb(), Methods: []string{"PUT"}}
	for i := range 30 {
		grouped.Callers.IDs = append(grouped.Callers.IDs, id(fmt.Sprint("shop/w", i)))
		grouped.Paths = append(grouped.Paths, xds.Path{Value: fmt.Sprint("/p", i), Kind: xds.Rest})
	}
	grouped.Except = []xds.Except{{Paths: []string{"/p1/admin", "/*/keys"}}}
	reads := xds.Rule{Grant: "shop/reads", Callers: xdstest.ByWeb(), Methods: []string{"GET"}}
	reads.Except = []xds.Except{{Paths: []string{"/admin", "/a/*/c", deep + "*/16"}}}

	long := strings.Repeat("x", 66_000)
	testRules(t, xdstest.RulesConfig(newApp(t), grouped, reads), []requestCase{
		{request: ask("PUT", "/p1/x"), want: "200"},
		{request: ask("PUT", "/p1/Admin/x"), want: xds.ActionDefault},
		{request: ask("PUT", "/p2/keys"), want: xds.ActionDefault},
		{request: ask("GET", deep+"15/17"), want: "200"},
		{request: ask("GET", deep+"15/16/17"), want: xds.ActionDefault},
		{name: "a long path", request: ask("GET", "/a/"+long+"/d"), want: "200"},
		{name: "a long segment", request: ask("GET", "/a/"+long+"/c"), want: xds.ActionDefault},
		{name: "a long path below", request: ask("GET", "/admin/"+long), want: xds.ActionDefault},
		{name: "a long encoded path", request: ask("GET", "/%61dmin/"+long), want: xds.ActionForm},
		{name: "a long query", request: ask("GET", "/a/b/c?"+long), want: xds.ActionDefault},
	})
}

// groupedRules returns a configuration with one rule for many callers and paths, plus rules that cannot join
// that rule's group.
func groupedRules(target string, callers, paths int) *xds.Config {
	all := xds.Rule{Grant: "shop/all", Methods: []string{"GET", "PUT"}}
	for i := range callers {
		all.Callers.IDs = append(all.Callers.IDs, id(fmt.Sprint("shop/c", i)))
	}
	for i := range paths {
		all.Paths = append(all.Paths, xds.Path{Value: fmt.Sprint("/p", i), Kind: []xds.PathKind{xds.Exact, xds.Rest}[i%2]})
	}
	narrow := all
	narrow.Grant, narrow.Callers = "shop/narrow", xds.Callers{Prefixes: []string{xdstest.AccountPrefix("far")}}
	narrow.Conditions.Headers = []xds.Header{{Name: "x-a", Values: []string{"1"}}}
	conf := xdstest.RulesConfig(target, all, narrow, xds.Rule{
		Grant: "shop/other", Callers: xdstest.ByWeb(), Methods: []string{"DELETE"}, Paths: []xds.Path{{Value: "/p1", Kind: xds.Rest}},
	})
	conf.Inbound[0].Gate = append(conf.Inbound[0].Gate, xds.GateEntry{ID: id("shop/c7"), Key: "zt.c7"})
	return conf
}

// TestGroups checks that grouping keeps a policy small without changing its decisions. The policy's size must
// grow with callers + paths, not with callers × paths.
func TestGroups(t *testing.T) {
	size := func(callers, paths int) int {
		return len(xdstest.MustBuild(t, groupedRules("127.0.0.1:1", callers, paths)).Get(xds.ExtensionType, xds.PolicyName("shop/orders", "http")).Body.GetValue())
	}
	if few, many := size(500, 2), size(500, 40); many > 2*few {
		t.Errorf("the policy for 500 callers has %d bytes with 2 paths, and %d with 40", few, many)
	}
	testRules(t, groupedRules(newApp(t), 500, 40), []requestCase{
		{caller: "shop/c7", request: ask("GET", "/p0"), want: "200"},
		{caller: "shop/c7", request: ask("PUT", "/p39/x"), want: "200"},
		{caller: "shop/c7", request: ask("GET", "/p0/x"), want: "default-deny"},
		{caller: "shop/c7", request: ask("POST", "/p0"), want: "default-deny"},
		{caller: "shop/c7", request: ask("DELETE", "/p1"), want: "default-deny"},
		{caller: "shop/c7", request: ask("GET", "/p40"), want: "default-deny"},
		{caller: "shop/c7", request: ask("GET", "/p0;"), want: "default-deny"},
		{caller: "far/stranger", request: ask("GET", "/p0", "x-a: 1"), want: "200"},
		{caller: "far/stranger", request: ask("GET", "/p0"), want: "default-deny"},
		{caller: "shop/web", request: ask("DELETE", "/p1/x"), want: "200"},
		{caller: "shop/web", request: ask("GET", "/p1"), want: "default-deny"},
	})
}
