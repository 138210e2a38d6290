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
