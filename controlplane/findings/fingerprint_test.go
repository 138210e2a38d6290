package findings_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/findings"
)

// TestFingerprintsFollowAccess edits a spec and checks that the fingerprint changes if and only if the access
// changes.
func TestFingerprintsFollowAccess(t *testing.T) {
	const (
		why  = `owner: o, reason: r, until: "2030-02-01T00:00:00Z"}`
		open = `Workload shop/chat {serves: [{name: http, port: 8443, protocol: http, upgrades: [websocket]}]}
Grant shop/g {from: {anyWorkload: true}, to: {services: [chat], methods: [GET], paths: ["/a/*/**"]}}`
		narrow = `Grant shop/g {from: {namespaces: [shop], users: {provider: corp, subjects: [ada], acr: [two], maxAge: 1h}}, ` +
			`to: {services: [orders], paths: [/a/**], userPaths: ["/u/{sub}"], except: [{paths: [/a/b]}]}, until: "2031-01-01T00:00:00Z", ` +
			`when: {headers: {x-team: [one]}, sourceCIDRs: [10.0.0.0/16], cel: "request.query == ''", ` +
			`windows: [{zone: UTC, start: "08:00", end: "09:00"}]}}`
		wide    = "Grant mesh/g {from: {workloads: [shop/web]}, to: {namespaces: [shop], ports: [http], methods: [GET]}}"
		segment = "Workload bank/a {}\nSegment mesh/s {namespaces: [shop], svidTTL: 9h}\n" +
			"Grant shop/g {from: {segments: [s]}, to: {services: [db]}}"
		service = `Workload shop/next {serves: [{name: http, port: 8443, protocol: http}]}
Service shop/all {workloads: [orders]}
Grant shop/g {from: {workloads: [web]}, to: {services: [all]}}`
		legacy = `Exception shop/e {finding: plaintext, subject: "orders:http", peers: [10.0.0.0/16], ` + why
		egress = `Service shop/api {external: {hosts: [a.example], port: 80, tls: {disabled: true}}}
Grant shop/g {from: {workloads: [web]}, to: {services: [api]}}
Exception shop/e {finding: plaintext-egress, subject: api, ` + why
		jwks = `IdentityProvider mesh/old {issuer: "https://old.example", audiences: [shop], jwks: {uri: "http://old.example/keys"}}
Exception mesh/e {finding: plaintext-jwks, subject: old, ` + why
		tcp = `Workload shop/old {serves: [{name: http, port: 7000, protocol: tcp}]}
Grant shop/g {from: {workloads: [web]}, to: {services: [old]}}`
		login = "Mesh mesh/mesh {trustDomain: shop.example, adminLogins: " +
			"[{users: {provider: corp, subjects: [ada]}, role: editor, namespaces: [shop], lifetime: 9h}]}"
		changes, stays = true, false
	)
	for _, test := range []struct {
		rule, docs, old, new string
		want                 bool
	}{
		{"any-caller", open, "methods: [GET], ", "", changes},
		{"any-caller", open, "/a/*/**", "/**", changes},
		{"any-caller", open, "methods: [GET]", "upgrades: [websocket]", changes},
		{"any-caller", open, "/a/*/**", "/a/{id}/**", stays},
		{"any-caller", open, "[chat]", "[shop/chat]", stays},
		{"any-caller", open, "[chat]", "[chat], ports: [http]", stays},
		{"wildcard-caller", narrow, "[ada]", "[ada, bob]", changes},
		{"wildcard-caller", narrow, " acr: [two],", "", changes},
		{"wildcard-caller", narrow, "1h", "2h", changes},
		{"wildcard-caller", narrow, "{sub}", "{sub}/**", changes},
		{"wildcard-caller", narrow, "/a/b", "/a/b/c", changes},
		{"wildcard-caller", narrow, "[one]", "[one, two]", changes},
		{"wildcard-caller", narrow, "/16", "/8", changes},
		{"wildcard-caller", narrow, "== ''", "!= ''", changes},
		{"wildcard-caller", narrow, "09:00", "19:00", changes},
		{"wildcard-caller", narrow, "/a/b", "/a/B/**", stays},
		{"wildcard-caller", narrow, "2031", "2032", stays},
		{"wildcard-caller", segment, "[shop]", "[shop, bank]", changes},
		{"wildcard-caller", segment, "bank/a", "shop/new", stays},
		{"wildcard-target", wide, "[GET]", "[GET, PUT]", changes},
		{"wildcard-target", wide, "Grant", "Workload shop/new {serves: [{name: http, port: 80, protocol: http}]}\nGrant", stays},
		{"l4-grant", service, "[orders]", "[orders, next]", changes},
		{"l4-grant", service, "[all]", "[all], paths: [/**]", stays},
		{"l4-grant", egress, "a.example", "a.example, b.example", changes},
		{"plaintext", legacy, "2030-02", "2030-03", changes},
		{"plaintext", legacy, "/16", "/8", changes},
		{"plaintext", legacy, "orders:", "shop/orders:", stays},
		{"plaintext-egress", egress, "a.example", "a.example, b.example", changes},
		{"plaintext-egress", egress, "port: 80", "port: 81", changes},
		{"plaintext-egress", egress, "subject: api", "subject: shop/api", stays},
		{"plaintext-jwks", jwks, "http://old", "http://other", changes},
		{"http-as-tcp", tcp, "[web]", "[web, cron]", changes},
		{"http-as-tcp", tcp, "shop/g", "shop/renamed", stays},
		{"long-login", login, "namespaces: [shop]", "namespaces: [shop, bank]", changes},
		{"long-login", login, "[{users", "[{users: {provider: corp, subjects: [bob]}, role: viewer}, {users", stays},
		{"long-certificate", segment, "[shop]", "[shop, bank]", changes},
	} {
		t.Run(test.rule+" "+test.old, func(t *testing.T) {
			before := of(findings.Audit(input(t, test.docs)), test.rule)
			after := of(findings.Audit(input(t, strings.Replace(test.docs, test.old, test.new, 1))), test.rule)
			if len(before) != 1 || len(after) != 1 || !strings.Contains(test.docs, test.old) {
				t.Fatalf("want an edit, and one finding before and after it; got %q and %q", names(before), names(after))
			}
			if got := before[0].Fingerprint != after[0].Fingerprint; got != test.want {
				t.Errorf("with %q the fingerprint changes: %v, want %v", test.new, got, test.want)
			}
		})
	}
}
