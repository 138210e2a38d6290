package policy_test

import (
	"crypto/ed25519"
	"crypto/x509"
	"encoding/pem"
	"fmt"
	"math/big"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const passthrough = ", tls: {passthrough: true}"

func externalService(ref, fields string) string {
	return oneDocument("Service", ref, "external: {"+fields+"}")
}

func grantedExternal(ref, fields string) string {
	return externalService(ref, fields) + grantToWeb(ref)
}

// validSpec returns the documents and the index of a spec that must pass validation.
func validSpec(t *testing.T, text string) ([]*spec.Document, *policy.Index) {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text)}})
	if err := spec.Join(problems, spec.Check(docs, "shop.example")).Err(); err != nil {
		t.Fatal(err)
	}
	return docs, policy.New("shop.example", docs)
}

// TestExternalPrecedence checks which services the proxy of shop/web knows, and with which hosts and ranges. It also
// checks that Touched reports the workload whenever removing one document changes the result.
func TestExternalPrecedence(t *testing.T) {
	web, accepting := oneDocument("Workload", "shop/web", ""), oneDocument("Workload", "shop/web", `acceptExternal: ["other/*", "third/*"]`)
	byAddress := oneDocument("Mesh", "mesh/mesh", "trustDomain: shop.example, routing: address")
	const (
		wild  = `hosts: ["*.pay.example"], port: 443`
		exact = `hosts: [api.pay.example], port: 443`
		db    = `hosts: [db.example], port: 5432` + passthrough
		lab   = `addresses: [10.0.0.0/8], port: 22` + passthrough
		box   = `addresses: [10.1.2.3], port: 22` + passthrough
	)
	known := func(ix *policy.Index) (out []string) {
		reached := ix.Externals(shopWeb)
		for _, e := range reached {
			out = append(out, fmt.Sprint(e.Service, e.Destinations())+map[bool]string{true: " explicitly"}[e.ExplicitOnly])
		}
		for _, e := range ix.UngrantedExternals(shopWeb, reached) {
			out = append(out, fmt.Sprint("not ", e.Service, e.Destinations()))
		}
		return out
	}
	for name, c := range map[string]struct{ spec, want string }{
		"a wildcard and an exact host": {
			web + grantedExternal("shop/all", wild) + grantedExternal("shop/api", exact), "shop/all [*.pay.example]; shop/api [api.pay.example]",
		},
		"an exact host without a grant": {
			web + grantedExternal("shop/all", wild) + externalService("shop/api", exact), "shop/all [*.pay.example]; not shop/api [api.pay.example]",
		},
		"another port without a grant": {
			web + grantedExternal("shop/api", exact) + externalService("shop/admin", "hosts: [api.pay.example], port: 8443"),
			"shop/api [api.pay.example]; not shop/admin [api.pay.example]",
		},
		"an alias without a grant": {
			web + grantedExternal("shop/all", wild) + servingWorkload("shop/stock", "stock.pay.example"), "shop/all [*.pay.example]; not shop/stock [stock.pay.example]",
		},
		"an alias with a grant": {
			web + grantedExternal("shop/all", wild) + servingWorkload("shop/stock", "stock.pay.example") + grantToWeb("shop/stock"), "shop/all [*.pay.example]",
		},
		"no grant, routing by name":    {web + externalService("shop/api", exact), ""},
		"no grant, routing by address": {web + byAddress + externalService("shop/api", exact) + externalService("other/db", db), "not shop/api [api.pay.example]"},
		"an unaccepted wildcard":       {web + grantedExternal("other/all", wild), ""},
		"an unaccepted range":          {web + grantedExternal("other/lab", lab), ""},
		"an unaccepted TCP host":       {web + grantedExternal("other/db", db), "other/db [db.example] explicitly"},
		"an accepted TCP host":         {accepting + grantedExternal("other/db", db), "other/db [db.example]"},
		"an unaccepted host under an own wildcard": {
			web + externalService("shop/all", wild) + grantedExternal("other/api", exact), "",
		},
		"an accepted host under an own wildcard": {
			accepting + grantedExternal("shop/all", wild) + grantedExternal("other/api", exact), "shop/all [*.pay.example]",
		},
		"an own host under an accepted wildcard": {
			accepting + externalService("shop/api", exact) + grantedExternal("other/all", wild), "other/all [*.pay.example]; not shop/api [api.pay.example]",
		},
		"a host that the wildcard's namespace withholds": {
			accepting + externalService("other/api", exact) + grantedExternal("other/all", wild), "other/all [*.pay.example]; not other/api [api.pay.example]",
		},
		"a host that a third namespace withholds": {
			accepting + externalService("third/api", exact) + grantedExternal("other/all", wild), "other/all [*.pay.example]",
		},
		"an accepted host without a grant in the own namespace": {
			accepting + byAddress + externalService("shop/api", exact) + grantedExternal("other/api", exact), "other/api [api.pay.example]",
		},
		"an unaccepted TCP host does not hide a missing grant": {
			web + byAddress + externalService("shop/db", db) + grantedExternal("other/db", db), "other/db [db.example] explicitly; not shop/db [db.example]",
		},
		"an unaccepted HTTP host does not hide a missing grant": {
			web + byAddress + externalService("shop/db", db) + grantedExternal("other/db", "hosts: [db.example], port: 5432"),
			"other/db [db.example] explicitly; not shop/db [db.example]",
		},
		"an accepted TCP host that the caller also has": {
			accepting + grantedExternal("shop/db", db) + grantedExternal("other/db", db), "other/db [db.example] explicitly; shop/db [db.example]",
		},
		"an accepted range within an own range": {
			accepting + grantedExternal("shop/lab", lab) + grantedExternal("other/box", box), "shop/lab [10.0.0.0/8]",
		},
		"an address without a grant": {
			web + grantedExternal("shop/lab", lab) + externalService("shop/box", box), "shop/lab [10.0.0.0/8]; not shop/box [10.1.2.3/32]",
		},
		"disputed wildcards": {accepting + grantedExternal("other/all", wild) + grantedExternal("third/all", wild+passthrough), ""},
	} {
		t.Run(name, func(t *testing.T) {
			docs, ix := validSpec(t, c.spec)
			if got := strings.Join(known(ix), "; "); got != c.want {
				t.Errorf("got %q, want %q", got, c.want)
			}
			for _, d := range docs {
				removed := []spec.Key{d.Key()}
				if without := ix.With(nil, removed); !slices.Equal(known(without), known(ix)) && !slices.Contains(without.Touched(ix, removed), shopWeb) {
					t.Errorf("removing %s changes the services of shop/web, but Touched omits the workload", d.Key())
				}
			}
		})
	}
}

func TestPortName(t *testing.T) {
	_, ix := validSpec(t, oneDocument("Workload", "shop/web", "")+grantedExternal("shop/pay", "hosts: [pay.example], ports: [443, 8443]")+
		oneDocument("Workload", "shop/api", `serves: [{name: http, port: 8080, protocol: http}, {name: "8080", port: 9090, protocol: http}]`))
	for text, want := range map[string]string{"api:http": "http", "api:9090": "8080", "api:8080": "8080", "api:80": "80", "pay:8443": "external", "pay:80": "80"} {
		service, port, _ := spec.ParseServicePort(text, "shop")
		if got := ix.PortName(service, port); got != want {
			t.Errorf("PortName(%s): got %q, want %q", text, got, want)
		}
	}
}

func TestExternalOfCall(t *testing.T) {
	_, ix := validSpec(t, oneDocument("Workload", "shop/web", "")+servingWorkload("shop/stock", "stock.pay.example")+
		grantedExternal("shop/all", `hosts: ["*.pay.example"], ports: [443, 8443]`)+
		externalService("shop/eu", `hosts: ["*.eu.pay.example"], port: 443`)+
		grantedExternal("shop/api", "hosts: [api.example], port: 443")+
		grantedExternal("shop/admin", "hosts: [api.example], port: 9000")+
		grantedExternal("shop/site", "hosts: [www.example], port: 443")+
		grantedExternal("shop/plain", "hosts: [www.example], port: 80")+
		externalService("shop/db", "hosts: [api.example], port: 5432"+passthrough)+
		grantedExternal("shop/lab", "addresses: [10.0.0.0/8], port: 22"+passthrough)+
		externalService("shop/box", "addresses: [10.1.2.3], port: 22"+passthrough)+
		grantedExternal("other/all", `hosts: ["*.other.example"], port: 443`))
	name := func(ref spec.Ref, ok bool) string { return map[bool]string{true: ref.Name}[ok] }
	for authority, want := range map[string]string{
		"a.b.Pay.example.": "all", "pay.example": "", "a.eu.pay.example": "eu", "stock.pay.example": "stock",
		"api.example": "api", "api.example:9000": "admin", "api.example:80": "api", "a.other.example": "",
		"www.example": "plain", "www.example:443": "site", "www.example:15001": "site",
	} {
		if ref, _, ok := ix.ServiceOfCall(shopWeb, authority); name(ref, ok) != want {
			t.Errorf("a request for %s goes to %q, want %q", authority, name(ref, ok), want)
		}
	}
	for _, c := range []struct {
		host string
		port uint32
		want string
	}{
		{"a.eu.pay.example", 443, "eu"},
		{"a.eu.pay.example", 8443, "all"},
		{"a.pay.example", 22, ""},
		{"api.example", 5432, "db"},
		{"10.9.9.9", 22, "lab"},
		{"10.1.2.3", 22, "box"},
		{"10.1.2.3", 23, ""},
		{"a.other.example", 443, ""},
	} {
		if got := name(ix.ExternalAt(shopWeb, c.host, c.port)); got != c.want {
			t.Errorf("a connection to %s:%d goes to %q, want %q", c.host, c.port, got, c.want)
		}
	}
}

// TestPassthroughInQueries checks that the plan, who-can, what-can, hints and assertions account for connections.
func TestPassthroughInQueries(t *testing.T) {
	const pay = "hosts: [api.pay.example], port: 443"
	now, never := time.Now(), func() error { return nil }
	web := oneDocument("Workload", "shop/web", "")
	narrow := oneDocument("Grant", "shop/pay", "from: {workloads: [web]}, to: {services: [pay], paths: [/**]}")
	_, inspected := validSpec(t, web+grantedExternal("shop/pay", pay))
	_, restricted := validSpec(t, web+externalService("shop/pay", pay+passthrough)+narrow)
	docs, open := validSpec(t, web+grantedExternal("shop/pay", pay+passthrough)+
		oneDocument("Assertion", "shop/a", "never: [{from: {workloads: [web]}, to: {services: [pay], paths: [/admin/**]}}]"))

	for kind, before := range map[string]*policy.Index{spec.KindService: inspected, spec.KindGrant: restricted} {
		changes, err := policy.Diff(before, open, []spec.Key{{Kind: kind, Namespace: "shop", Name: "pay"}}, now, never)
		if err != nil || len(changes) != 1 || !changes[0].Allowed || changes[0].Witness.Text() != "TCP shop/pay:external" || changes[0].May {
			t.Errorf("changing the %s gives %+v, %v; want only newly allowed connections", kind, changes, err)
		}
		d, err := policy.Can(before, "shop", &ztv1.Test{As: &ztv1.Subject{Workload: "web"}, Request: "TCP pay"}, now)
		if err != nil || d.Reason != policy.ReasonNotInspectable || !strings.Contains(d.Hints[0], "cannot inspect") || !strings.Contains(d.Hints[0], "http://") {
			t.Errorf("before the %s changes, a connection gets %+v, %v", kind, d, err)
		}
	}
	for ix, want := range map[*policy.Index][]string{inspected: {"http"}, restricted: {"http"}, open: {"http", "tcp"}} {
		what, err := policy.WhatCan(ix, "shop/web", now, never)
		if err != nil {
			t.Fatal(err)
		}
		var protocols []string
		for _, a := range what.GetAccess() {
			protocols = append(protocols, a.GetProtocol())
		}
		if diff := cmp.Diff(want, protocols); diff != "" {
			t.Error(diff)
		}
		if who, err := policy.WhoCan(ix, "shop", "TCP pay", now, never); err != nil || len(who.GetCallers()) != len(want)-1 {
			t.Errorf("who-can returned %v, %v; want %d callers", who, err, len(want)-1)
		}
	}
	if problems := policy.TestProblems(policy.RunTests(open, docs, now)); len(problems) != 1 || problems[0].Code != spec.CodeNever {
		t.Errorf("the statement about a path got %v, want a failure", problems)
	}
}

// TestCededHostInDiff checks that the plan reports the calls that a more specific service takes from a wildcard.
func TestCededHostInDiff(t *testing.T) {
	base := oneDocument("Workload", "shop/web", "") + grantedExternal("shop/all", `hosts: ["*.pay.example"], port: 443`)
	_, before := validSpec(t, base)
	_, after := validSpec(t, base+externalService("shop/admin", "hosts: [admin.pay.example], port: 443"))
	changes, err := policy.Diff(before, after, []spec.Key{{Kind: spec.KindService, Namespace: "shop", Name: "admin"}}, time.Now(), func() error { return nil })
	if err != nil || len(changes) != 1 || changes[0].Allowed || changes[0].Witness.Authority != "admin.pay.example" || changes[0].May {
		t.Errorf("got %+v, %v; want only newly denied requests to admin.pay.example", changes, err)
	}
}

// TestHostOfSeveralNamespaces declares the same external host in several namespaces, each with a grant for
// shop/web. It checks that no namespace can use this to redirect calls from shop/web to a different server.
func TestHostOfSeveralNamespaces(t *testing.T) {
	const plain = "port: 443"
	ca := fmt.Sprintf("%q", newCA(t))
	for name, c := range map[string]struct {
		external map[string]string // by namespace
		by       string            // the namespace whose service receives the call; empty if none does
		why      string            // the last hint for a call to the service in namespace pay
		warned   []string          // the namespaces whose service gets a warning
	}{
		"alone":                   {map[string]string{"pay": plain}, "pay", "", nil},
		"the same server":         {map[string]string{"aaa": plain, "pay": plain}, "aaa", "calls from shop/web to api.pay.example are routed to aaa/pay, which declares the same host", nil},
		"another port":            {map[string]string{"aaa": "port: 8443", "pay": plain}, "", "several namespaces", []string{"aaa", "pay"}},
		"another CA":              {map[string]string{"aaa": plain + ", tls: {ca: CA}", "pay": plain}, "", "several namespaces", []string{"aaa", "pay"}},
		"another protocol":        {map[string]string{"aaa": plain + ", protocol: http2", "pay": plain}, "", "several namespaces", []string{"aaa", "pay"}},
		"no TLS":                  {map[string]string{"aaa": plain + ", tls: {disabled: true}", "pay": plain}, "", "several namespaces", []string{"aaa", "pay"}},
		"later in the alphabet":   {map[string]string{"pay": plain, "zzz": "port: 8443"}, "", "several namespaces", []string{"pay", "zzz"}},
		"two of three agree":      {map[string]string{"aaa": plain, "bbb": "port: 8443", "pay": plain}, "", "several namespaces", []string{"aaa", "bbb", "pay"}},
		"the caller's own":        {map[string]string{"aaa": "port: 8443", "pay": plain, "shop": "port: 9443"}, "shop", "calls from shop/web to api.pay.example are routed to shop/pay, which declares the same host", nil},
		"the caller's own, later": {map[string]string{"aaa": "port: 8443", "shop": plain}, "shop", "", nil},
		"tcp beside it":           {map[string]string{"aaa": "port: 8443, protocol: tcp", "pay": plain}, "pay", "", nil},
	} {
		t.Run(name, func(t *testing.T) {
			text := "apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: web}\nspec: {}\n"
			for ns, external := range c.external {
				for kind, s := range map[string]string{
					"Service":   fmt.Sprintf("{external: {hosts: [api.pay.example], %s}}", strings.Replace(external, "CA", ca, 1)),
					"Grant":     "{from: {workloads: [shop/web]}, to: {services: [pay]}}",
					"Exception": "{finding: plaintext-egress, subject: pay, owner: team, reason: old, until: 2099-01-01T00:00:00Z}",
				} {
					if kind != "Exception" || strings.Contains(external, "disabled") {
						text += fmt.Sprintf("---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: pay}\nspec: %s\n", kind, ns, s)
					}
				}
			}
			ix := policy.New("shop.example", parse(t, text))
			by := ""
			for _, e := range ix.Externals(spec.Ref{Namespace: "shop", Name: "web"}) {
				if e.Protocol != policy.TCP {
					by += e.Service.Namespace
				}
			}
			if by != c.by {
				t.Errorf("calls to the host use the service of %q, want %q", by, c.by)
			}
			for ns, external := range c.external {
				d := ix.Decide(policy.Request{
					CallerID: "spiffe://shop.example/ns/shop/sa/web", Service: spec.Ref{Namespace: ns, Name: "pay"}, Method: "GET", Path: "/", Time: at(t, "2026-06-01T12:00:00Z"),
				})
				if d.Allowed != (ns == c.by) && !strings.Contains(external, "tcp") {
					t.Errorf("call to the service of %s: %+v", ns, d)
				}
				if ns == "pay" && !strings.Contains(strings.Join(d.Hints, "\n"), c.why) {
					t.Errorf("hints %q, want %q", d.Hints, c.why)
				}
			}
			var warned []string
			for _, w := range ix.Lint() {
				if w.Code == spec.WarnHostConflict {
					warned = append(warned, w.Key.Namespace)
				}
			}
			if !slices.Equal(warned, c.warned) {
				t.Errorf("warnings for %q, want %q", warned, c.warned)
			}
		})
	}
}

// newCA returns a CA certificate as PEM.
func newCA(t *testing.T) []byte {
	t.Helper()
	public, private, err := ed25519.GenerateKey(nil)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
		NotBefore: time.Unix(0, 0), NotAfter: at(t, "2099-01-01T00:00:00Z"),
	}
	der, err := x509.CreateCertificate(nil, template, template, public, private)
	if err != nil {
		t.Fatal(err)
	}
	return pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der})
}

// TestImpliedServerFirst checks that the standard port of a server-first protocol does not affect a service's other ports.
func TestImpliedServerFirst(t *testing.T) {
	for fields, want := range map[string]bool{
		"port: 22":                          true,
		"ports: [22, 8443]":                 false,
		"port: 22, portRanges: [8000-9000]": false,
		"port: 22, portRanges: [8000-9000], serverFirst: true": true,
	} {
		_, ix := validSpec(t, externalService("shop/lab", "addresses: [10.0.0.0/8], "+fields+passthrough))
		if e, _ := ix.External(spec.Ref{Namespace: "shop", Name: "lab"}); e.ServerFirst != want {
			t.Errorf("%s: ServerFirst = %t, want %t", fields, e.ServerFirst, want)
		}
	}
}
