package envoyoracle

import (
	"fmt"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// derived follows a key of zttest.Documents, and marks the document as derived.
const derived = ", derivedFrom: {kind: Any, namespace: any, name: any}"

func checkedSpec(t *testing.T, documents zttest.Documents) *Spec {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(documents.YAML())}})
	if problems = append(problems, spec.Check(docs, specgen.TrustDomain)...); len(problems) > 0 {
		t.Fatal(problems)
	}
	return NewSpec(specgen.TrustDomain, docs)
}

// TestBackendOfOtherNamespace checks which callers and login tokens a backend accepts, if its Grant has a gateway wildcard
// and the routes of two namespaces lead to it.
func TestBackendOfOtherNamespace(t *testing.T) {
	s := checkedSpec(t, zttest.Documents{
		"IdentityProvider mesh/corp":     `{issuer: "https://corp.test", audiences: [a], jwks: {uri: "https://corp.test/keys"}}`,
		"Credential edge/wild":           `{hosts: ["*.pub.test"], certificate: {}}`,
		"EdgeGateway edge/public":        `{listeners: [{host: "*", certificate: wild, namespaces: [shop, bank]}], login: {provider: corp, host: login.pub.test, client: edge}}`,
		"EdgeGateway edge/api" + derived: `{listeners: [{host: "*", scheme: http}]}`,
		"Workload edge/job":              "{}",
		"Workload bank/pay":              "{serves: [{name: http, port: 8080, protocol: http}, {name: db, port: 5432, protocol: tcp}]}",
		"Grant bank/all":                 "{from: {gateways: [edge/*], anonymous: true}, to: {services: [pay], ports: [http, db]}}",
		"EdgeRoute bank/r":               `{gateways: [edge/public], hosts: ["*.bank.test"], rules: [{to: [{service: pay}]}]}`,
		"EdgeRoute shop/r" + derived:     `{gateways: [edge/public], hosts: ["*.shop.test", exact.test], rules: [{to: [{service: bank/pay}]}]}`,
	})
	h, pay := New(t, specgen.TrustDomain), spec.Ref{Namespace: "bank", Name: "pay"}
	session, err := h.Proxy().Load(s, pay)
	h.check(err)
	for _, tt := range []struct {
		caller, port, host, namespace string
		allowed                       bool
	}{
		{"public", "http", "a.shop.test", "shop", true},
		{"public", "http", "a.shop.test", "bank", false},
		{"public", "http", "a.bank.test", "bank", true},
		{"public", "http", "a.bank.test", "shop", false},
		{"public", "http", "exact.test", "shop", true},
		{"public", "http", "other.test", "", false},
		{"public", "db", "", "", true},
		{"api", "http", "exact.test", "", true},
		{"api", "db", "", "", false},
		{"job", "http", "exact.test", "", false},
	} {
		caller := spec.Ref{Namespace: "edge", Name: tt.caller}
		r := reqgen.Request{Request: policy.Request{CallerID: policy.ID(specgen.TrustDomain, caller), Service: pay, Port: tt.port, TCP: tt.port == "db"}}
		if !r.TCP {
			r.Method, r.Path, r.Authority = "GET", "/", tt.host
		}
		if tt.namespace != "" {
			r.Login = &reqgen.Login{Provider: "corp", Claims: map[string]any{"sub": "ada"}}
			r.Token = policy.Token{State: policy.TokenValid, Provider: "corp", Claims: r.Login.Claims, Login: &policy.Login{Gateway: caller, Host: tt.host, Namespace: tt.namespace}}
		}
		probes := s.Probes(r)
		if d := s.Index.Decide(r.Request); d.Allowed != tt.allowed || probes == nil {
			t.Errorf("%+v: got %+v and %d probes", tt, d, len(probes))
		}
		responses, err := session.Send(probes)
		h.check(err)
		for i, response := range responses {
			if diff := session.Difference(probes[i], response); diff != "" {
				t.Errorf("%+v: %s", tt, diff)
			}
		}
	}
}

// TestDerivedGateway starts a gateway without listeners, checks the isolation of those that it then gets, and removes them again.
func TestDerivedGateway(t *testing.T) {
	const (
		listener = "{host: %q, scheme: http, port: 9080, publicPort: 80}, "
		route    = "{gateways: [public], hosts: [%q], schemes: [http], rules: [{redirect: {host: to.test, path: /%s}}]}"
	)
	empty, full := checkedSpec(t, zttest.Documents{"EdgeGateway edge/public" + derived: "{httpPort: 0}"}), checkedSpec(t, zttest.Documents{
		"EdgeGateway edge/public" + derived: fmt.Sprintf("{listeners: ["+listener+listener+listener+listener+"]}", "*", "**.pub.test", "**.p.pub.test", "one.pub.test"),
		"EdgeRoute edge/any" + derived:      fmt.Sprintf(route, "*", "any"),
		"EdgeRoute edge/pub" + derived:      fmt.Sprintf(route, "**.pub.test", "pub"),
	})
	h, gateway := New(t, specgen.TrustDomain), spec.Ref{Namespace: "edge", Name: "public"}
	for host, want := range map[string]string{"other.test": "any", "two.pub.test": "pub", "one.pub.test": "", "a.p.pub.test": ""} {
		if v := full.Index.VisitWith(gateway, policy.PublicRequest{Plain: true, Host: host}, policy.Request{Method: "GET", Path: "/"}); v.Route.Name != want {
			t.Errorf("%s: got %+v, want the route %q", host, v, want)
		}
	}
	p := h.Proxy()
	for _, s := range []*Spec{empty, full, empty} {
		conf, err := s.config(h, gateway)
		h.check(err)
		if h.check(p.configure(conf, h.pki.trust(s.Index.Trust()))); s == empty {
			continue
		}
		if problem := compareHosts(p, s, gateway, hostPorts[2], map[string]int{}); problem != "" {
			t.Error(problem)
		}
	}
}
