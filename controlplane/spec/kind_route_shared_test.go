package spec_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestSizeOfSharedHosts checks that the limits count the rules that flattening adds, and each ACME certificate once.
func TestSizeOfSharedHosts(t *testing.T) {
	document := func(kind, name, body string) string {
		return fmt.Sprintf("---\n{apiVersion: %s, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}\n", spec.APIVersion, kind, name, body)
	}
	repeat := func(n int, format string) (text string) {
		for i := range n {
			text += strings.ReplaceAll(format, "#", fmt.Sprint(i))
		}
		return text
	}
	route := func(name, hosts, rules string) string {
		return document("EdgeRoute", name, "gateways: [public], hosts: ["+hosts+"], rules: ["+rules+"]")
	}
	const to = "to: [{service: web}]}, "
	wide, narrow := func(n int) string { return repeat(n, "{headers: {x-a: [v#]}, "+to) }, func(n int) string { return repeat(n, "{paths: [/p#], "+to) }
	one, ten, many := "a.corp.example", repeat(10, "h#.corp.example, "), repeat(200, "h#.corp.example, ")
	for name, tt := range map[string]struct{ routes, want string }{
		"specific rules first": {route("a", one, narrow(150)+wide(150)) + route("b", one, "{"+to), ""},
		"specific rules last":  {route("a", one, wide(150)+narrow(150)) + route("b", one, "{"+to), "too many overlapping rules for the host a.corp.example"},
		"on several hosts":     {route("a", ten, wide(50)+narrow(50)) + route("b", ten, "{"+to), "26010 combinations"},
		"too many routes":      {repeat(257, route("r#", one, "{paths: [/p#], "+to)), "257 routes for the host a.corp.example"},
		"shared certificates":  {route("a", many, narrow(1)) + route("b", many, "{"+to), ""},
	} {
		docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(tt.routes + document("Workload", "web", "serves: [{name: http, port: 80, protocol: http}]") +
			document("EdgeGateway", "public", "listeners: [{host: '*.corp.example', acme: true}], acme: {directory: 'https://ca.example/dir'}"))}})
		problems = spec.Join(problems, spec.Check(docs, "shop.example"))
		if (tt.want == "") != (len(problems) == 0) || tt.want != "" && (problems[0].Code != "ZT2859" || !strings.Contains(problems[0].Message, tt.want)) {
			t.Errorf("%s: got the problems %.300v, want %q", name, problems.Err(), tt.want)
		}
	}
}

// TestRulesByOrigin checks the rules of a route that shares its host, both as an ordinary route and as a derived route.
func TestRulesByOrigin(t *testing.T) {
	document := func(kind, metadata, body string) string {
		return fmt.Sprintf("---\n{apiVersion: %s, kind: %s, metadata: {namespace: shop, name: %s}, spec: {%s}}\n", spec.APIVersion, kind, metadata, body)
	}
	const attached = "gateways: [public], hosts: [a.example], rules: "
	others := document("EdgeGateway", "public", "listeners: [{host: a.example, acme: true}], acme: {directory: 'https://ca.example/dir'}") +
		document("EdgeRoute", "a", attached+"[{paths: [/a], redirect: {path: /b}}]")
	for rules, want := range map[string][2]string{
		"{name: none, to: [{status: 404}, {status: 500}, {status: 500}]}": {},
		"{to: [{status: 200}]}":                        {"status 200", "status 200"},
		"{to: [{status: 0}]}":                          {"status 0", "status 0"},
		"{to: [{status: 500, subset: a}]}":             {"combined", "combined"},
		"{to: [{status: 500, weight: 0}]}":             {"weight 0", "weight 0"},
		"{to: [{weight: 1}]}":                          {"service is required", "service is required"},
		"{redirect: {port: 8443}}":                     {},
		"{redirect: {port: 1, host: 'b.example:2'}}":   {"combined", "combined"},
		"{redirect: {port: 443}}":                      {"forever"},
		"{redirect: {status: 303}}":                    {"changes neither"},
		"{paths: [/b], redirect: {path: /a}}":          {"forever"},
		"{paths: [/a], to: [{status: 500}]}":           {"same requests"},
		"{to: [{status: 500}]}, {to: [{status: 404}]}": {"never matches"},
	} {
		for i, metadata := range []string{"b", "b, derivedFrom: {kind: HTTPRoute, namespace: shop, name: b}"} {
			docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(others + document("EdgeRoute", metadata, attached+"["+rules+"]"))}})
			problems = spec.Join(problems, spec.Check(docs, "shop.example"))
			if (want[i] == "") != (len(problems) == 0) || want[i] != "" && !strings.Contains(problems[0].Message, want[i]) {
				t.Errorf("%s in %s: got the problems %v, want %q", rules, metadata, problems.Err(), want[i])
			}
		}
	}
}
