package findings_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

var now = time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)

// base has workloads and no grants.
const base = `
IdentityProvider mesh/corp {issuer: "https://corp.example", audiences: [shop], loginClient: shop, jwks: {uri: "https://corp.example/keys"}}
IdentityProvider mesh/ci {issuer: "https://ci.example", audiences: [ztmesh], jwks: {uri: "https://ci.example/keys"}}
Workload shop/web {}
Workload shop/cron {}
Workload shop/orders {serves: [{name: http, port: 8443, protocol: http, target: "127.0.0.1:8080"}]}
Workload shop/stock {serves: [{name: grpc, port: 9443, protocol: grpc}]}
Workload shop/db {serves: [{name: sql, port: 5432, protocol: tcp}]}
`

// input returns the audit input for base plus additional documents, each written on one line as kind,
// namespace/name, and spec.
func input(t *testing.T, more string) findings.Input {
	t.Helper()
	var text strings.Builder
	for line := range strings.Lines(base + more) {
		if words := strings.SplitN(strings.TrimSpace(line), " ", 3); len(words) == 3 {
			namespace, name, _ := strings.Cut(words[1], "/")
			fmt.Fprintf(&text, "---\napiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, words[0], namespace, name, words[2])
		}
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text.String())}})
	if err := spec.Join(problems, spec.Check(docs, "")).Err(); err != nil {
		t.Fatal(err)
	}
	return findings.Input{Docs: docs, Index: policy.New("shop.example", docs), Now: now, Files: docs, FileFlags: "-f spec.yaml"}
}

// of returns the findings for the given rules. If no rules are given, it returns all findings except those
// that apply to every grant.
func of(r *findings.Report, rules ...string) []findings.Finding {
	return slices.DeleteFunc(slices.Clone(r.Findings), func(f findings.Finding) bool {
		if len(rules) == 0 {
			return f.Rule == "endless-grant" || f.Rule == "untested-grant"
		}
		return !slices.Contains(rules, f.Rule)
	})
}

func names(list []findings.Finding) string {
	var out []string
	for _, f := range list {
		out = append(out, f.Rule+" "+f.Subject)
	}
	return strings.Join(out, "; ")
}

func TestSpecRules(t *testing.T) {
	const (
		toOrders = "Grant shop/g {from: {workloads: [web]}, to: {services: [orders]"
		forUsers = "Grant shop/people {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], methods: [GET], paths: [/orders/**]}}\n"
		legacy   = `Exception shop/e {finding: plaintext, subject: "orders:http", peers: [10.0.0.0/8], owner: o, reason: r, until: `
		chat     = "Workload shop/chat {serves: [{name: http, port: 8443, protocol: http, upgrades: [websocket]}]}\n"
		api      = "Service shop/api {external: {hosts: [api.example], port: 443}}\n"
	)
	for _, test := range []struct{ name, docs, want string }{
		{"narrow", toOrders + ", methods: [GET], paths: [/orders/**]}}", ""},
		{"plaintext", legacy + `"2030-02-01T00:00:00Z"}`, "plaintext Exception shop/e"},
		{"plaintext that has ended", legacy + `"2030-01-01T00:00:00Z"}`, ""},
		{"any caller", "Grant shop/g {from: {anyWorkload: true}, to: {services: [db]}}", "any-caller Grant shop/g"},
		{"any caller, ended", `Grant shop/g {from: {anyWorkload: true}, to: {services: [db]}, until: "2029-01-01T00:00:00Z"}`, ""},
		{"any caller, in shadow", "Grant shop/g {from: {anyWorkload: true}, to: {services: [orders]}, mode: shadow}", ""},
		{"segment", "Segment mesh/s {namespaces: [shop]}\nGrant shop/g {from: {segments: [s]}, to: {services: [db]}}", "wildcard-caller Grant shop/g"},
		{
			"all services", "Grant mesh/g {from: {workloads: [shop/web]}, to: {allServices: true, ports: [http], methods: [GET]}}",
			"wildcard-target Grant mesh/g",
		},
		{"no method or path", toOrders + "}}", "l4-grant Grant shop/g"},
		{"all paths, written out", toOrders + ", paths: [/a, /**]}}", "l4-grant Grant shop/g"},
		{"all usual methods", toOrders + ", methods: [GET, HEAD, POST, PUT, PATCH, DELETE, OPTIONS]}}", "l4-grant Grant shop/g"},
		{"all usual methods but one", toOrders + ", methods: [GET, HEAD, POST, PUT, PATCH, OPTIONS]}}", ""},
		{"all paths, in two parts", toOrders + `, paths: ["/*/**", /]}}`, "l4-grant Grant shop/g"},
		{"all paths below the root", toOrders + `, paths: ["/{x}/**"]}}`, "l4-grant Grant shop/g"},
		{"all paths, by depth", toOrders + `, paths: ["/*", "/*/*/**"]}}`, "l4-grant Grant shop/g"},
		{"paths of one depth", toOrders + `, paths: ["/*", "/*/a/**"]}}`, ""},
		{"a constant expression", toOrders + `}, when: {cel: "true"}}`, "l4-grant Grant shop/g"},
		{"an expression about time", toOrders + `}, when: {cel: "request.time.getHours() < 18"}}`, "l4-grant Grant shop/g"},
		{"an expression about the query", toOrders + `}, when: {cel: "request.query == ''"}}`, ""},
		{"an expression about a header", toOrders + `}, when: {cel: "'x-team' in request.headers"}}`, ""},
		{
			"any WebSocket", chat + "Grant shop/g {from: {workloads: [web]}, to: {services: [chat], upgrades: [websocket]}}",
			"l4-grant Grant shop/g",
		},
		{"only a time", toOrders + `}, when: {windows: [{zone: UTC, start: "08:00", end: "09:00"}]}}`, "l4-grant Grant shop/g"},
		{"an exception is a look at requests", toOrders + ", except: [{paths: [/admin]}]}}", ""},
		{"any gRPC method", "Grant shop/g {from: {workloads: [web]}, to: {services: [stock]}}", "l4-grant Grant shop/g"},
		{"any request to an external service", api + "Grant shop/g {from: {workloads: [web]}, to: {services: [api]}}", "l4-grant Grant shop/g"},
		{
			"any request to a Service", "Service shop/all {workloads: [orders]}\nGrant shop/g {from: {workloads: [web]}, to: {services: [all]}}",
			"l4-grant Grant shop/g",
		},
		{"tcp", "Grant shop/g {from: {workloads: [web]}, to: {services: [db]}}", ""},
		{
			"tcp to port 8080", `Workload shop/old {serves: [{name: main, port: 7000, protocol: tcp, target: "127.0.0.1:8080"}]}` +
				"\nGrant shop/g {from: {workloads: [web]}, to: {services: [old]}}", "http-as-tcp Workload shop/old",
		},
		{"tcp that nobody may call", "Workload shop/old {serves: [{name: http, port: 7000, protocol: tcp}]}", ""},
		{
			"TLS by tcp", "Workload shop/old {serves: [{name: https, port: 7000, protocol: tcp}]}\nGrant shop/g {from: {workloads: [web]}, to: {services: [old]}}",
			"",
		},
		{"the same requests without a user", forUsers + "Grant shop/g {from: {workloads: [cron]}, to: {services: [orders], paths: [/orders/*]}}", "no-user Grant shop/g"},
		{"other paths without a user", forUsers + "Grant shop/g {from: {workloads: [cron]}, to: {services: [orders], paths: [/metrics]}}", ""},
		{"other methods without a user", forUsers + "Grant shop/g {from: {workloads: [cron]}, to: {services: [orders], methods: [PUT]}}", ""},
		{
			"somebody's own paths without a user",
			`Grant shop/own {from: {workloads: [web], users: {provider: corp}}, to: {services: [orders], userPaths: ["/users/{sub}/**"]}}` +
				"\nGrant shop/g {from: {workloads: [cron]}, to: {services: [orders], paths: [/users/*/cart]}}", "no-user Grant shop/g",
		},
		{"the user is dropped", forUsers + "Grant shop/g {from: {workloads: [orders]}, to: {services: [stock], methods: [a.B/C]}}", "no-user Grant shop/g"},
		{"tcp has no users", forUsers + "Grant shop/g {from: {workloads: [orders]}, to: {services: [db]}}", ""},
		{
			"the Segment asks for the user", forUsers + "Segment mesh/s {namespaces: [shop], requireUser: corp}\n" +
				"Grant shop/g {from: {workloads: [orders]}, to: {services: [stock], methods: [a.B/C]}}", "",
		},
		{"at the limits", "Mesh mesh/mesh {trustDomain: shop.example, svidTTL: 8h, jwtTTL: 15m, returnWithin: 168h}", ""},
		{
			"above the limits", "Mesh mesh/mesh {trustDomain: shop.example, svidTTL: 9h, jwtTTL: 16m, returnWithin: 169h}\nSegment mesh/s {namespaces: [shop], svidTTL: 24h}",
			"long-certificate Mesh mesh/mesh; long-certificate Mesh mesh/mesh; long-certificate Segment mesh/s; long-jwt Mesh mesh/mesh",
		},
	} {
		t.Run(test.name, func(t *testing.T) {
			if got := names(of(findings.Audit(input(t, test.docs)))); got != test.want {
				t.Errorf("got %q, want %q", got, test.want)
			}
		})
	}
}

func TestNoUserNeedsACommonRequest(t *testing.T) {
	const docs = `Workload shop/chat {serves: [{name: http, port: 8443, protocol: http, upgrades: [websocket]}]}
Grant shop/people {from: {workloads: [web], users: {provider: corp}}, to: {services: [chat], %s}}
Grant shop/g {from: {workloads: [cron]}, to: {services: [chat], %s}}`
	for _, test := range []struct {
		x, y string
		want bool
	}{
		{"paths: [/admin/**]", "except: [{paths: [/admin]}]", false},
		{"paths: [/Admin/a]", "except: [{paths: [/admin]}]", false},
		{"paths: [/admin/**]", "except: [{paths: [/admin/a]}]", true},
		{"paths: [/admin/**, /b]", "except: [{paths: [/admin]}]", true},
		{"paths: [/admin/**]", "except: [{methods: [PUT], paths: [/admin]}]", true},
		{"methods: [PUT]", "except: [{methods: [PUT]}]", false},
		{"methods: [GET, PUT]", "except: [{methods: [PUT]}]", true},
		{`paths: ["/*/b"]`, `paths: ["/a/**"], except: [{paths: [/a/b]}]`, false},
		{`paths: ["/*/b"]`, `except: [{paths: [/x/b]}]`, true},
		{"upgrades: [websocket]", "methods: [GET]", false},
		{"upgrades: [websocket]", "upgrades: [websocket], paths: [/a]", true},
	} {
		for _, text := range []string{fmt.Sprintf(docs, test.x, test.y), fmt.Sprintf(docs, test.y, test.x)} {
			if got := len(of(findings.Audit(input(t, text)), "no-user")) > 0; got != test.want {
				t.Errorf("a finding: %v, want %v, in\n%s", got, test.want, text)
			}
		}
	}
}

func TestWholeServiceSpellings(t *testing.T) {
	for paths, want := range map[string]bool{`"/**"`: true, `"/*/**", /`: true, `"/{x}/**"`: true, `"/a/**"`: false} {
		in := input(t, "Grant shop/g {from: {workloads: [web]}, to: {services: [orders], paths: ["+paths+"]}}")
		l := learn.NewLearner(learn.NewJudge(in.Index, in.Docs), learn.Options{})
		l.Add(traffic.Request{
			Caller: "spiffe://shop.example/ns/shop/sa/web", Service: spec.Ref{Namespace: "shop", Name: "orders"}, Port: "http",
			Host: "orders.shop.mesh", Method: "GET", Path: "/a/b", Count: 3, First: now, Last: now, Verdict: traffic.Allowed,
		})
		recorded := &ztv1.DecisionCoverage{RecordsSince: timestamppb.New(now)}
		in.Cluster = &findings.Cluster{Traffic: l.Suggest(now), Coverage: &learn.Coverage{DecisionCoverage: recorded, Since: now}}
		if r := findings.Audit(in); (len(of(r, "whole-service")) > 0) != want || findings.NeedsTraffic(in) != want {
			t.Errorf("paths %s: want a finding: %v, got %+v", paths, want, r)
		}
	}
}

func TestFilterKeepsWideGrants(t *testing.T) {
	in := input(t, `Workload bank/a {}
Grant mesh/all {from: {workloads: [shop/web]}, to: {allServices: true, ports: [http]}}
Grant mesh/shop {from: {workloads: [shop/web]}, to: {namespaces: [shop], ports: [http]}}`)
	r, err := findings.Audit(in).Filter(in.Docs, "bank", findings.Medium)
	if want := "wildcard-target Grant mesh/all; l4-grant Grant mesh/all"; err != nil || names(r.Findings) != want {
		t.Errorf("got %+v, %v; want %s", r, err, want)
	}
}

func TestEndlessGrants(t *testing.T) {
	r := findings.Audit(input(t, `
Workload shop/mail {serves: [{name: smtp, port: 25, protocol: tcp, serverFirst: true}]}
Grant shop/cannot-end {from: {workloads: [web]}, to: {services: [mail]}}
Grant shop/never {from: {workloads: [web]}, to: {services: [db]}, owner: data}
Grant shop/in-2100 {from: {workloads: [web]}, to: {services: [db]}, until: "2100-01-01T00:00:00Z"}
Grant shop/next-year {from: {workloads: [web]}, to: {services: [db]}, until: "2031-06-01T00:00:00Z"}`))
	got := of(r, "endless-grant")
	if want := "endless-grant Grant shop/in-2100; endless-grant Grant shop/never"; names(got) != want {
		t.Fatalf("got %q, want %q", names(got), want)
	}
	if got[0].Owner != "namespace shop" || got[1].Owner != "data" {
		t.Errorf("the owners are %q and %q", got[0].Owner, got[1].Owner)
	}
}

// TestSuggestedTests adds the tests that the fixes suggest, and checks that no untested grant remains.
func TestSuggestedTests(t *testing.T) {
	const grants = `
Grant shop/http {from: {workloads: [web]}, to: {services: [orders], methods: [PUT], paths: ["/orders/{id}/*/**"]}}
Grant shop/grpc {from: {workloads: [web]}, to: {services: [stock], methods: [a.B/*]}}
Grant shop/tcp {from: {workloads: [web]}, to: {services: [db]}}
`
	var tests []string
	for _, f := range of(findings.Audit(input(t, grants)), "untested-grant") {
		tests = append(tests, f.Fix.Action[strings.IndexByte(f.Fix.Action, '{'):])
	}
	if len(tests) != 3 {
		t.Fatalf("the tests are %q", tests)
	}
	after := findings.Audit(input(t, grants+"Assertion shop/a {tests: ["+strings.Join(tests, ", ")+"]}"))
	if left := of(after, "untested-grant"); len(left) > 0 {
		t.Errorf("with %q there is still %s", tests, names(left))
	}
}

func TestFingerprints(t *testing.T) {
	fingerprints := func(docs string) (out []string) {
		for _, f := range of(findings.Audit(input(t, "Workload bank/a {}\nWorkload hr/a {}\n"+docs))) {
			out = append(out, f.Fingerprint)
		}
		return out
	}
	const wide = "Grant shop/wide {from: {namespaces: [bank, shop]}, to: {services: [db]}}\n"
	first := fingerprints(wide + "Grant shop/all {from: {workloads: [web, cron]}, to: {services: [orders, stock]}}")
	moved := fingerprints("Grant shop/all {owner: x, to: {services: [stock, orders]}, from: {workloads: [shop/cron, web]}}\nWorkload shop/new {}\n" +
		strings.Replace(wide, "bank, shop", "shop, bank", 1))
	// These fingerprints are stored in users' baselines and must never change.
	if diff := cmp.Diff([]string{"e1e36ae32fa7e563db59352c", "e647b461d340610e8e502c07"}, first); diff != "" {
		t.Errorf("the fingerprints have changed:\n%s", diff)
	}
	if diff := cmp.Diff(first, moved); diff != "" {
		t.Errorf("another order gives other fingerprints:\n%s", diff)
	}
	if wider := fingerprints(strings.Replace(wide, "bank", "bank, hr", 1)); slices.Contains(first, wider[0]) {
		t.Error("a wider grant has the same fingerprint, so a baseline would accept it")
	}
}
