package policy_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest"
)

// query sometimes returns a query match for a rule of routedSpecs.
func (g routedSpecs) query() string {
	return g.sometimes(5, "query: {v: ['1']}, ", "query: {v: ['1', 'a b']}, ", "query: {v: ['2'], debug: ['']}, ")
}

// rewrite sometimes returns a rewrite that suits the start of a rule of routedSpecs.
func (g routedSpecs) rewrite(rule string) string {
	whole := "rewrite: {path: " + g.pick("/", "/a", "/a/b", "/A/b", "/c/ada") + "}, "
	switch prefix := "rewrite: {prefix: " + g.pick("/a", "/a/b/", "/A", "/c", "/c/ada", "/.well-known") + "}, "; {
	case !strings.Contains(rule, "paths"):
		return g.sometimes(3, whole, prefix, prefix)
	case strings.Contains(rule, "**") && !strings.Contains(rule, "/a/b,"):
		return g.sometimes(2, whole, prefix, prefix, "rewrite: {prefix: /}, ", "rewrite: {prefix: /}, ")
	}
	return g.sometimes(4, whole)
}

// respelled sometimes adds a prefix that a rule may remove, or a query, to the path of a request.
func (g routedSpecs) respelled(path string) string {
	if g.IntN(4) == 0 {
		path = g.pick("/ada", "/bob/b", "/c/ada", "/c/bob", "/b", "/.ztmesh/x", "/.well-known/ztmesh/health", "/ztmesh")
	}
	if path = g.sometimes(3, "/a", "/c", "/%63", "/z/b") + path; spec.IsPortalPath(path) || path == policy.HealthPath {
		path = "/c" + path
	}
	return path + g.sometimes(2, "?v=1", "?v=2&debug", "?v=a+b", "?v=3&v=1", "?debug=&%76=%32")
}

const rewritingHost = "app.corp.example"

// rewritingIndex returns an index whose route has the given rules, in which TO stands for the backend. Staff may use /docs/**
// and their own paths. They need a stronger login for /admin/**, and an approval for /ops/**.
func rewritingIndex(t *testing.T, rules string) *policy.Index {
	t.Helper()
	grant := func(users, paths, more string) string {
		return fmt.Sprintf(reachGrant("staff", users, "ports: [http], "+paths, more), "app")
	}
	return reachIndex(t, map[string]string{"app": reachGrant("staff", "", "ports: [http], paths: [/docs/**]", "")}, zttest.Documents{
		"Grant a/own": grant("", `userPaths: ["/users/{sub}/**"]`, ""), "Grant a/admin": grant("acr: [mfa]", "paths: [/admin/**]", ""),
		"Grant a/ops":     grant("", "paths: [/ops/**]", "onRequest: {approvers: {provider: corp, subjects: [boss]}}"),
		"EdgeRoute a/app": "{gateways: [edge/public], hosts: [" + rewritingHost + "], rules: [" + strings.ReplaceAll(rules, "TO", "to: [{service: app}]") + "]}",
	})
}

func rewritingPage(path string) policy.Request {
	r := reachUser()
	r.Authority, r.Method, r.Path = rewritingHost, "GET", path
	return r
}

// TestRewrittenPaths starts with the cases that the Gateway API specifies for ReplacePrefixMatch.
func TestRewrittenPaths(t *testing.T) {
	for _, tt := range []struct{ rule, sent, want string }{
		{"paths: [/foo/**], rewrite: {prefix: /xyz}", "/foo/bar", "/xyz/bar"},
		{"paths: [/foo/**], rewrite: {prefix: /xyz/}", "/foo/bar", "/xyz/bar"},
		{"paths: [/foo/**], rewrite: {prefix: /xyz}", "/foo", "/xyz"},
		{"paths: [/foo/**], rewrite: {prefix: /xyz}", "/foo/", "/xyz/"},
		{"paths: [/foo/**], rewrite: {prefix: /}", "/foo/bar", "/bar"},
		{"paths: [/foo/**], rewrite: {prefix: /}", "/foo/", "/"},
		{"paths: [/foo/**], rewrite: {prefix: /}", "/foo", "/"},
		{"paths: [/foo/**], rewrite: {prefix: /}", "/%66oo?a=/foo", "/?a=/foo"},
		{"paths: [/a/**, /b/c/**], rewrite: {prefix: /x}", "/b/%63//%64;e", "/x//%64;e"},
		{"rewrite: {prefix: /x}", "/", "/x/"},
		{"rewrite: {path: /x}", "/a%2Fb?c", "/x?c"},
		{"rewrite: {prefix: /x}", "/../y", policy.ReasonForm},
		{"rewrite: {path: /x}", "/%2e%2e/y", policy.ReasonForm},
		{"paths: [/foo/**], rewrite: {prefix: /}", "/foo/.well-known/ztmesh/health", policy.ReasonForm},
		{"paths: [/foo/**], rewrite: {prefix: /}", "/foo/%2Eztmesh/x", policy.ReasonForm},
		{"query: {v: ['a b']}, rewrite: {path: /x}", "/?w=1&%76=a+b&v=c", "/x?w=1&%76=a+b&v=c"},
		{"query: {v: ['a b']}, rewrite: {path: /x}", "/?v=c&v=a+b", policy.ReasonRoute},
		{"query: {v: ['']}, rewrite: {path: /x}", "/?v", "/x?v"},
		{"query: {v: ['']}, rewrite: {path: /x}", "/?v=%", policy.ReasonRoute},
		{"paths: [/old/**], redirect: {prefix: /new}", "//old;v=1/a?b", "https://app.corp.example/new/a?b"},
	} {
		rule := "{" + tt.rule + ", TO}"
		if strings.Contains(rule, "redirect") {
			rule = "{" + tt.rule + "}"
		}
		v := rewritingIndex(t, rule).VisitWith(reachGateway, policy.PublicRequest{Host: rewritingHost}, rewritingPage(tt.sent))
		got := v.Rewritten + v.Location
		if got == "" {
			got = v.Reason
		}
		if got != tt.want || v.Backends != nil && v.Backends[0].Request.Path != tt.want {
			t.Errorf("%s with the rule %s: got %s in %+v, want %s", tt.sent, rule, got, v, tt.want)
		}
	}
}

// TestAdviceUnderRewrites checks the functions that relate a person's URL to the grants behind it.
func TestAdviceUnderRewrites(t *testing.T) {
	ix := rewritingIndex(t, "{paths: [/app/**], rewrite: {prefix: /}, TO}")
	if s, ok := ix.StepUpForPage(reachGateway, rewritingPage("/app/admin/x?y")); !ok || s.String() != "acr mfa" {
		t.Errorf("the step-up for /app/admin/x is %q, want acr mfa", s)
	}
	if got := fmt.Sprint(ix.GrantsToRequestForPage(reachGateway, rewritingPage("/app/ops"))); got != "[a/ops]" {
		t.Errorf("the grants to request for /app/ops are %s, want [a/ops]", got)
	}
	for path, want := range map[string]bool{"/app/docs": true, "/docs": false, "/app/users/anna": true, "/app/users/bob": false} {
		if got := ix.HostAccess(reachGateway, rewritingPage(path)).Admitted; got != want {
			t.Errorf("HostAccess admits %s: %t, want %t", path, got, want)
		}
	}
	for rule, want := range map[string]string{
		"paths: [/app/**], rewrite: {prefix: /}": "/app/docs", "paths: [/help/**], rewrite: {prefix: /docs}": "/help",
		"paths: [/home/**], rewrite: {prefix: /users}": "/home/anna", "paths: [/docs/**], rewrite: {path: /secret}": "",
	} {
		got := ""
		for site := range rewritingIndex(t, "{"+rule+", TO}").ReachableSites(reachGateway, reachUser()) {
			got += site.Path
		}
		if got != want {
			t.Errorf("with the rule %s, the home page links to %q, want %q", rule, got, want)
		}
	}
}

func TestAdviceForUnknownQuery(t *testing.T) {
	ix := rewritingIndex(t, "{paths: [/docs/a], query: {view: [admin]}, rewrite: {path: /admin}, TO}, {paths: [/docs/b], query: {view: [ops]}, rewrite: {path: /ops}, TO}, {TO}")
	for path, want := range map[string]string{"/docs/a?": "false acr mfa []", "/docs/b?": "false <nil> [a/ops]", "/docs/a": "true <nil> []", "/docs/c?": "true <nil> []"} {
		a := ix.HostAccess(reachGateway, rewritingPage(path))
		if got := fmt.Sprint(a.Admitted, a.StepUp, a.Requestable); got != want {
			t.Errorf("the access to %s is %s, want %s", path, got, want)
		}
	}
}

// TestNeverFailsAlike checks that no route edit makes the known failure of a statement look like a new one.
func TestNeverFailsAlike(t *testing.T) {
	const never = "never: [{from: {gateways: [edge/public]}, to: {services: [web], paths: [/open/a]}}]"
	rewritten, direct := routedResult(t, "{paths: [/app/**], rewrite: {prefix: /}, to: [{service: web}]}", never).Problem, routedResult(t, toWeb, never).Problem
	if rewritten.Message != direct.Message || !strings.Contains(rewritten.Hint, "/app/open/a") {
		t.Errorf("got the message %q and the hint %q, want the message %q and the client's URL", rewritten.Message, rewritten.Hint, direct.Message)
	}
}

func TestForwardsRewrittenStreams(t *testing.T) {
	stream := rewritingPage("/docs/live?v=1")
	stream.Service, stream.Port = spec.Ref{Namespace: "a", Name: "app"}, "http"
	stream.Headers = []policy.Header{{Name: logintoken.OriginalPathHeader, Value: "/help/live"}}
	ordinary := stream
	ordinary.Service = spec.Ref{}
	for rules, want := range map[string][]bool{
		"{paths: [/help/**], query: {v: ['1']}, rewrite: {prefix: /docs}, TO}": {true, true},
		"{paths: [/help/**], query: {v: ['2']}, rewrite: {prefix: /docs}, TO}": {false, false},
		"{paths: [/help/**], rewrite: {prefix: /admin}, TO}":                   {false, true},
		"{TO}":                    {false, true},
		"{paths: [/docs/**], TO}": {false, false},
	} {
		ix := rewritingIndex(t, rules)
		if got := []bool{ix.Forwards(reachGateway, stream), ix.Forwards(reachGateway, ordinary)}; !slices.Equal(got, want) {
			t.Errorf("the rules %s forward a stream and an ordinary response: %v, want %v", rules, got, want)
		}
	}
}

func TestPathAtBackend(t *testing.T) {
	ix := rewritingIndex(t, "{paths: [/a/**, /b/**], query: {v: ['2']}, rewrite: {prefix: /v2}, TO}, {paths: [/a/**], rewrite: {prefix: /v1}, TO}")
	for sent, want := range map[string]string{"/a/x": "/v1/x", "/b/x": "/v2/x", "/c": "/c", "/a/../x": "/a/../x"} {
		r := rewritingPage(sent)
		r.Service, r.Port = spec.Ref{Namespace: "a", Name: "app"}, "http"
		if got := ix.PathAtBackend(reachGateway, r); got != want {
			t.Errorf("the record for %s has the path %s, want %s", sent, got, want)
		}
	}
}

func TestAssertionsUnderRewrites(t *testing.T) {
	const (
		strips   = "{paths: [/app/**], rewrite: {prefix: /}, to: [{service: web}]}"
		publish  = "{paths: [/pub/**], rewrite: {prefix: /open}, to: [{service: web}]}"
		onePage  = "{paths: [/pub/*], query: {v: ['1']}, rewrite: {path: /open/a}, to: [{service: web}]}"
		rewrites = "rule 1 of EdgeRoute shop/web rewrites "
	)
	statement := func(list, paths string) string {
		return list + ": [{from: {gateways: [edge/public]}, to: {services: [web], paths: [" + paths + "]}}]"
	}
	for _, tt := range []struct{ rules, assertion, failure, note string }{
		{publish, gatewayTest("$/pub/a", "allow, by: open"), "", ""},
		{publish, gatewayTest("$/open/a", "deny"), "", ""},
		{publish, gatewayTest("$/pub/a?b", "deny"), rewrites + "the path to /open/a?b, and sends the request to shop/web:http", ""},
		{onePage, gatewayTest("$/pub/a?v=1", "allow"), "", ""},
		{onePage, gatewayTest("$/pub/a?v=2", "deny"), "", ""},
		{publish, gatewayTest("GET web /open/a", "allow"), "", ""},
		{onePage, gatewayTest("GET web /open/a?v=1", "allow"), "", ""},
		{onePage, gatewayTest("GET web /open/b?v=1", "allow"), "", "no route of edge/public forwards this request"},
		{publish, gatewayTest("GET web /pub/a", "deny"), "", "a client that sends GET https://shop.corp.example/pub/a gets allow (grant:shop/open); " + rewrites},
		{strips, statement("never", "/open/a"), rewrites + "GET https://shop.corp.example/app/open/a to /open/a, which grant shop/open allows", ""},
		{strips, statement("never", "/app/open/**"), "", "but " + rewrites + "GET https://shop.corp.example/app/open to /open"},
		{strips, statement("never", "/app/closed/**"), "", ""},
		{onePage, statement("never", "/pub/**"), "", "GET https://shop.corp.example/pub/x?v=1 to /open/a?v=1"},
		{strips, statement("always", "/open/**"), "", ""},
		{publish, statement("always", "/open/**"), "", ""},
		{"{paths: [/pub/b], redirect: {path: /b}}, " + publish, statement("always", "/open/**"), "", "none forwards GET shop/web:http /open/b"},
		{strings.Replace(onePage, "query: {v: ['1']}, ", "", 1), statement("always", "/open/a"), "", ""},
		{onePage, statement("always", "/open/b"), "", "forwards any"},
	} {
		r := routedResult(t, tt.rules, tt.assertion)
		if (r.Problem == nil) != (tt.failure == "") || !strings.Contains(fmt.Sprint(r.Problem), tt.failure) ||
			(r.Notes == nil) != (tt.note == "") || !strings.Contains(fmt.Sprint(r.Notes), tt.note) {
			t.Errorf("%s with the rules %s: got the failure %v and the notes %q, want %q and %q", tt.assertion, tt.rules, r.Problem, r.Notes, tt.failure, tt.note)
		}
	}
}

// TestSplitUnderRewrite checks that lint compares the backends' grants for the paths that the backends receive.
func TestSplitUnderRewrite(t *testing.T) {
	for prefix, want := range map[string]bool{"/same": false, "/first": true} {
		docs, problems := documentsOf(
			"EdgeGateway shop/g {listeners: [{host: shop.example, acme: true}], acme: {directory: 'https://ca.example/dir'}}",
			"Workload shop/v1 {serves: [{name: http, port: 80, protocol: http}]}", "Workload shop/v2 {serves: [{name: http, port: 80, protocol: http}]}",
			"Grant shop/same {from: {gateways: [g], anonymous: true}, to: {services: [v1, v2], paths: [/same/**]}}",
			"Grant shop/first {from: {gateways: [g], anonymous: true}, to: {services: [v1], paths: [/first/**, /app/**]}}",
			"EdgeRoute shop/r {gateways: [g], hosts: [shop.example], rules: [{paths: [/app/**], rewrite: {prefix: "+prefix+"}, to: [{service: v1}, {service: v2}]}]}",
		)
		warnings := policy.New("td.example", docs).LintOf([]spec.Key{docs[5].Key()})
		if got := slices.ContainsFunc(warnings, func(w policy.Warning) bool { return w.Code == spec.WarnRouteSplit }); got != want || problems != nil {
			t.Errorf("with the prefix %s: got the warnings %v and the problems %v, want %s: %t", prefix, warnings, problems, spec.WarnRouteSplit, want)
		}
	}
}
