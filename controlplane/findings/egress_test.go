package findings_test

import (
	"strings"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/findings"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestEgressFindings(t *testing.T) {
	in := input(t, `
Workload shop/app {}
Service shop/archive {external: {hosts: [db.example], port: 5432, tls: {passthrough: true}}}
Service shop/site {external: {hosts: [site.example], port: 443, tls: {passthrough: true}}}
Service shop/pay {external: {hosts: [pay.example], port: 443, credential: pay}}
Service shop/mail {external: {hosts: [mail.example], port: 443, credential: mail}}
Credential shop/pay {hosts: [pay.example], header: {name: x-api-key}}
Credential shop/mail {hosts: [mail.example], header: {name: x-api-key}, rotateAfter: 4800h}
Credential shop/spare {hosts: [spare.example], header: {name: x-api-key}}
Grant shop/g {from: {workloads: [app]}, to: {services: [pay], methods: [GET]}}`)
	old := timestamppb.New(in.Now.Add(-100 * 24 * time.Hour))
	in.Cluster = &findings.Cluster{Credentials: []*ztv1.CredentialStatus{
		{Credential: "shop/pay", Version: 3, SetAt: old}, {Credential: "shop/mail", Version: 4, SetAt: old}, {Credential: "shop/spare"},
	}}
	report := findings.Audit(in)
	for rule, want := range map[string][]string{
		"unverified-encryption": {"Service shop/archive"},
		"old-credential":        {"Credential shop/pay"},
		"unused-credential":     {"Credential shop/mail", "Credential shop/spare"},
	} {
		got := of(report, rule)
		if len(got) != len(want) {
			t.Fatalf("%s: got %q, want %q", rule, names(got), want)
		}
		for i, f := range got {
			if f.Subject != want[i] {
				t.Errorf("%s: got %q, want %q", rule, f.Subject, want[i])
			}
		}
	}
}

func TestUnrestrictedSecrets(t *testing.T) {
	const header = "hosts: [a.example], header: {name: x-key}"
	in := input(t, `
Mesh mesh/mesh {trustDomain: shop.example, vaultPaths: [{path: kv/open/*, namespace: shop, hosts: [a.example]}, {path: kv/*, namespace: shop, `+header+`}]}
Credential shop/open {`+header+`, source: {vault: {path: kv/open/a}}}
Credential shop/bound {`+header+`, source: {vault: {path: kv/a}}}
Credential shop/tls {hosts: [a.example], certificate: {}, source: {vault: {path: kv/open/tls}}}
Credential shop/secret {`+header+`, source: {kubernetes: {cluster: main, secret: a}}}
Credential shop/annotated {`+header+`, source: {kubernetes: {cluster: main, secret: b}}}`)
	in.Cluster = &findings.Cluster{Credentials: []*ztv1.CredentialStatus{{Credential: "shop/secret", UnrestrictedSecret: true}, {Credential: "shop/annotated"}}}
	got := of(findings.Audit(in), "unrestricted-secret")
	if len(got) != 2 || got[0].Subject != "Credential shop/open" || got[1].Subject != "Credential shop/secret" {
		t.Errorf("auditing the sources: got %q, want findings for shop/open and shop/secret", names(got))
	}
}

func TestSharedProxyCredential(t *testing.T) {
	for holders, want := range map[string]int{"": 1, ", holders: {}": 0, ", holders: {namespaces: [edge]}": 0} {
		in := input(t, `
Mesh mesh/mesh {trustDomain: shop.example, forwardProxy: {url: "http://proxy.example:3128", credential: proxy`+holders+`}}
Credential mesh/proxy {hosts: [proxy.example], header: {name: proxy-authorization}}`)
		if got := of(findings.Audit(in), "shared-proxy-credential"); len(got) != want {
			t.Errorf("auditing a forward proxy with %q: got %q, want %d findings", holders, names(got), want)
		}
	}
}

func TestOpenEgress(t *testing.T) {
	for egress, want := range map[string]int{"": 1, "namespaces: [shop]": 1, "destinations: [{hosts: [a.example], ports: [443]}]": 0} {
		if got := of(findings.Audit(input(t, "EdgeGateway edge/out {egress: {"+egress+"}}")), "open-egress"); len(got) != want {
			t.Errorf("auditing the egress {%s}: got %q, want %d findings", egress, names(got), want)
		}
	}
}

func TestUnacceptedExternal(t *testing.T) {
	const granted = `
Service other/x {external: {hosts: [api.example], port: 443}}
Grant other/g {from: {workloads: [shop/app]}, to: {services: [x], methods: [GET], paths: [/a]}}
`
	for _, test := range []struct {
		name, docs      string
		found, confined bool
	}{
		{"not accepted", "Workload shop/app {}", true, false},
		{"refuses other destinations", "Workload shop/app {intercept: all, otherDestinations: refuse}", true, true},
		{"accepted", "Workload shop/app {acceptExternal: [other/x]}", false, false},
		{"accepted by the Mesh", "Workload shop/app {}\nMesh mesh/mesh {trustDomain: shop.example, acceptExternal: [other/*]}", false, false},
		{"blocked", "Workload shop/app {}\nBlock shop/b {workloads: [app], services: [other/x], reason: unwanted}", false, false},
	} {
		t.Run(test.name, func(t *testing.T) {
			in := input(t, granted+test.docs)
			for _, namespace := range []string{"shop", "other"} {
				r, err := findings.Audit(in).Filter(in.Docs, namespace, findings.Low)
				if err != nil {
					t.Fatal(err)
				}
				got := of(r, "unaccepted-external")
				if (names(got) == "unaccepted-external Grant other/g") != test.found {
					t.Fatalf("findings for namespace %s: %q", namespace, names(got))
				}
				if test.found && strings.Contains(strings.Join(got[0].Evidence, "\n"), "otherDestinations: refuse") != test.confined {
					t.Errorf("evidence: %q", got[0].Evidence)
				}
			}
		})
	}
}

func TestOpenWithoutWorkload(t *testing.T) {
	const (
		pods   = "Workload shop/app {attest: {kubernetes: {cluster: main}}, intercept: all, otherDestinations: refuse}"
		listed = "\nMesh mesh/mesh {trustDomain: shop.example, refuseWithoutWorkload: "
		found  = "open-without-workload Workload shop/app"
	)
	for docs, want := range map[string]string{
		pods:                      found,
		pods + listed + "[bank]}": found,
		pods + listed + "[shop]}": "",
		pods + listed + "['*']}":  "",
		"Workload shop/app {intercept: all, otherDestinations: refuse}": "",
		"Workload shop/app {attest: {kubernetes: {cluster: main}}}":     "",
	} {
		if got := names(of(findings.Audit(input(t, docs)), "open-without-workload")); got != want {
			t.Errorf("audit of %s: got %q, want %q", docs, got, want)
		}
	}
}
