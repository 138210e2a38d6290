package policy

import (
	"fmt"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// holdersSpec returns a spec in which shop/web may call six external services. The parameter extends the forwardProxy.
func holdersSpec(t *testing.T, holders string) *Index {
	t.Helper()
	var text strings.Builder
	for line := range strings.Lines(`Mesh mesh/mesh {trustDomain: shop.example, forwardProxy: {url: "http://proxy.example:3128", noProxy: [corp.example, 10.0.0.0/8], credential: proxy` + holders + `}}
Credential mesh/proxy {hosts: [proxy.example], header: {name: proxy-authorization}}
IdentityProvider mesh/corp {issuer: "https://id.example", audiences: [api], jwks: {uri: "https://id.example/keys"}}
EdgeGateway edge/out {egress: {namespaces: [shop]}}
Workload shop/web {}
Workload shop/api {serves: [{name: http, port: 8443, protocol: http}]}
Grant shop/api {from: {workloads: [web], users: {provider: corp, subjects: [anna]}}, to: {services: [api], methods: [GET]}}
Credential shop/crm {hosts: [crm.corp.example], oauth: {tokenURL: "https://login.example/token", clientID: shop}}
Service shop/crm {external: {hosts: [crm.corp.example], port: 443, credential: crm}}
Service shop/direct {external: {hosts: [a.example], port: 443}}
Service shop/far {external: {hosts: [b.example], port: 443, via: edge/out}}
Service shop/inside {external: {hosts: [wiki.corp.example], port: 443}}
Service shop/lan {external: {addresses: [10.1.0.0/16], port: 5432, protocol: tcp, tls: {passthrough: true}}}
Service shop/wan {external: {addresses: [192.0.2.0/24], port: 5432, protocol: tcp, tls: {passthrough: true}}}
Grant shop/out {from: {workloads: [web]}, to: {services: [crm, direct, far, inside, lan, wan]}}`) {
		words := strings.SplitN(strings.Replace(line, "/", " ", 1), " ", 4)
		fmt.Fprintf(&text, "---\napiVersion: %s\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", spec.APIVersion, words[0], words[1], words[2], words[3])
	}
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text.String())}})
	if problems = append(problems, spec.Check(docs, "shop.example")...); len(problems) > 0 {
		t.Fatal(problems)
	}
	return New("shop.example", docs)
}

// TestForwardProxyHolders checks that decisions, plans, warnings and the delivery of the value agree about the holders.
func TestForwardProxyHolders(t *testing.T) {
	now, open := time.Now(), holdersSpec(t, "")
	web, proxy := spec.Ref{Namespace: "shop", Name: "web"}, spec.Ref{Namespace: "mesh", Name: "proxy"}
	for holders, want := range map[string]struct{ denied, holders, warned string }{
		"{namespaces: [edge, shop]}": {"[]", "[edge/out shop/api shop/web]", "[]"},
		"{workloads: [edge/out]}":    {"[crm direct wan]", "[edge/out]", "[api crm direct mesh wan]"},
		"{namespaces: [shop]}":       {"[far]", "[shop/api shop/web]", "[far mesh]"},
		"{}":                         {"[crm direct far wan]", "[]", "[api crm direct far mesh wan]"},
	} {
		ix := holdersSpec(t, ", holders: "+holders)
		var denied, planned, warned []string
		for _, name := range []string{"crm", "direct", "far", "inside", "lan", "wan"} {
			r := Request{CallerID: ID("shop.example", web), Service: spec.Ref{Namespace: "shop", Name: name}, Time: now, TCP: strings.HasSuffix(name, "an")}
			if !r.TCP {
				r.Method, r.Path = "GET", "/"
			}
			if d := ix.Decide(r); !d.Allowed && strings.Contains(fmt.Sprint(d), "forwardProxy.holders") {
				denied = append(denied, name)
			} else if !d.Allowed {
				t.Errorf("holders %s: the call to %s got %v, want it allowed or a hint about the holders", holders, name, d)
			}
		}
		changes, err := Diff(open, ix, []spec.Key{{Kind: spec.KindMesh, Namespace: "mesh", Name: "mesh"}}, now, func() error { return nil })
		if err != nil {
			t.Fatal(err)
		}
		for _, c := range changes {
			planned = append(planned, c.Service.Name)
		}
		for _, w := range ix.Lint() {
			if w.Code == spec.WarnNotHolder || w.Code == spec.WarnVia {
				warned = append(warned, w.Key.Name)
			}
		}
		held := ix.CredentialHolders(proxy, now)
		if got := fmt.Sprint(denied, sortedSet(planned), held, sortedSet(warned)); got != strings.Join([]string{want.denied, want.denied, want.holders, want.warned}, " ") {
			t.Errorf("holders %s: got the denials, planned changes, holders and warnings %s, want %+v", holders, got, want)
		}
		ix.WorkloadsAndGateways(func(w *Workload) bool {
			// The agent of an OAuth client gets the proxy's value together with the client's secret.
			if needs := ix.CredentialNeeds(w.Ref, now); len(needs) > 0 != slices.Contains(held, w.Ref) {
				t.Errorf("holders %s: %s needs %v, but the holders are %v", holders, w.Ref, needs, held)
			}
			return true
		})
	}
}
