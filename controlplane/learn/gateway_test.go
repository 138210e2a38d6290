package learn_test

import (
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/learn"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

const (
	publicRoute = "EdgeRoute shop/r {gateways: [public], hosts: [shop.example], rules: [{to: [{service: orders}]}]}"
	staff       = "Grant shop/g {from: {gateways: [public], users: {provider: sso, subjects: [ada]}}, to: {services: [orders]}}"
	dba         = "Grant shop/dba {from: {gateways: [public], users: {provider: sso}}, to: {services: [db]}, onRequest: {approvers: {provider: sso}}}"
)

func withGateway(t *testing.T, more ...string) *learn.Judge {
	return shop(t, append(more,
		`IdentityProvider mesh/sso {issuer: "https://sso.example", audiences: [shop], jwks: {uri: "https://sso.example/keys"}}`,
		`EdgeGateway shop/public {listeners: [{host: "*.corp.example", acme: true}, {host: shop.example, acme: true}], `+
			`acme: {directory: "https://ca.example/dir"}, login: {provider: sso, host: login.corp.example, client: edge}}`)...)
}

// entered returns a request of ada that a grant allowed through the gateway, as the callee recorded it.
func entered(text, grant string) traffic.Request {
	r := request("public " + text)
	r.Foreign, r.Provider, r.Subject, r.Grant = false, "sso", "ada", spec.Ref{Namespace: "shop", Name: grant}
	if !r.TCP {
		r.Host = "shop.example"
	}
	return r
}

func TestSuggestForGateways(t *testing.T) {
	anonymous := strings.Replace(staff, "users: {provider: sso, subjects: [ada]}", "anonymous: true", 1)
	for grant, want := range map[string]string{staff: "subjects: [ada]", anonymous: "anonymous: true"} {
		l := learn.NewLearner(withGateway(t, publicRoute, grant), learn.Options{Denied: true})
		l.Add(entered("GET orders /orders/7", "g"))
		denied := entered("TCP db", "")
		denied.Verdict, denied.Grant = traffic.Denied, spec.Ref{}
		l.Add(denied)
		s := l.Suggest(now)
		if len(s.Changes) != 1 || len(s.Changes[0].Grants) != 1 || len(s.Skipped) != 1 || !strings.Contains(s.Skipped[0].Why, "anyone can send") {
			t.Fatalf("%s: got %+v", grant, s)
		}
		if got := brief(s.Changes[0].Grants[0]); !strings.Contains(got, want) || !strings.Contains(got, "gateways: [public]") || !strings.Contains(got, "/orders/*") {
			t.Errorf("%s: got %s", grant, got)
		}
	}
}

func TestSuggestKeepsTestedURLs(t *testing.T) {
	tests := `Assertion shop/a {tests: [{as: {gateway: public, user: {provider: sso, subject: ada}}, request: "https://shop.example/rare", want: allow}]}`
	l := learn.NewLearner(withGateway(t, publicRoute, staff, tests), learn.Options{})
	l.Add(entered("GET orders /common", "g"))
	if s := l.Suggest(now); len(s.Changes) != 1 || !strings.Contains(brief(s.Changes[0].Grants[0]), "/common, /rare") {
		t.Errorf("Suggest returned %+v, want one grant for /common and /rare", s)
	}
}

func TestGatewayUsageAndReplay(t *testing.T) {
	before := withGateway(t, publicRoute, staff, dba)
	requests := []traffic.Request{entered("GET orders /", "g"), entered("TCP db", "an-expired-copy")}
	usage := learn.NewUsage(before)
	for _, r := range requests {
		usage.Add(r)
	}
	for _, use := range usage.Uses() {
		if use.Requests != 1 {
			t.Errorf("%s was used %d times", use.Grant.Ref(), use.Requests)
		}
	}
	for name, tt := range map[string]struct {
		after       []string
		differences int
	}{
		"unchanged":     {[]string{publicRoute, staff, dba}, 0},
		"no route":      {[]string{staff, dba}, 1},
		"another user":  {[]string{publicRoute, strings.Replace(staff, "ada", "bob", 1), dba}, 1},
		"no tunnel":     {[]string{publicRoute, staff}, 1},
		"no approval":   {[]string{publicRoute, staff, strings.Replace(dba, ", onRequest: {approvers: {provider: sso}}", "", 1)}, 0},
		"nothing works": {nil, 2},
	} {
		replay := learn.NewReplay(before, withGateway(t, tt.after...))
		for _, r := range requests {
			replay.Add(r)
		}
		if got := replay.Report().Differences; len(got) != tt.differences {
			t.Errorf("%s: got %+v", name, got)
		}
	}
}
