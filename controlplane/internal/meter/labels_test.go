package meter

import (
	"encoding/pem"
	"fmt"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestLabels(t *testing.T) {
	type sample = ztv1.TrafficSample
	web := idOf("shop/web")
	for _, c := range []struct {
		name, reporter string
		sample         *sample
		want           string
	}{
		{"granted", "shop/orders", &sample{Peer: web, Port: "http", Reason: "grant:shop/read"}, "shop/web > shop/orders:http [shop/read]"},
		{"TCP", "shop/orders", &sample{Peer: web, Port: "db", Reason: "grant:shop/db", Tcp: true}, "shop/web > shop/orders:db [shop/db]"},
		{"denied", "shop/orders", &sample{Peer: web, Port: "http", Reason: "grant:shop/read", Denied: true}, "shop/web > shop/orders:http []"},
		{"Exception", "shop/orders", &sample{Port: "http", Reason: "exception:shop/legacy"}, "plaintext > shop/orders:http []"},
		{"undeclared caller", "shop/orders", &sample{Peer: idOf("shop/ghost"), Port: "http"}, "unknown > shop/orders:http []"},
		{"untrusted domain", "shop/orders", &sample{Peer: "spiffe://evil.example/ns/shop/sa/web", Port: "http"}, "unknown > shop/orders:http []"},
		{"name instead of an ID", "shop/orders", &sample{Peer: "shop/web", Port: "http"}, "unknown > shop/orders:http []"},
		{"markup", "shop/orders", &sample{Peer: "\"}\n", Port: "\"}\n", Reason: "grant:\"}\n"}, "unknown > shop/orders:unknown [unknown]"},
		{"grant for another port", "shop/orders", &sample{Peer: web, Port: "http", Reason: "grant:shop/db"}, "shop/web > shop/orders:http [unknown]"},
		{"grant for another service", "other/spy", &sample{Peer: web, Port: "http", Reason: "grant:shop/read"}, "shop/web > other/spy:http [unknown]"},

		{"external", "shop/web", &sample{Outbound: true, Peer: "shop/pay", Port: "external", Reason: "grant:shop/pay"}, "shop/web > shop/pay:external [shop/pay]"},
		{"external with a wrong grant", "shop/web", &sample{Outbound: true, Peer: "shop/pay", Port: "external", Reason: "grant:shop/db"}, "shop/web > shop/pay:external [unknown]"},
		{"never arrived", "shop/web", &sample{Outbound: true, Peer: "shop/orders", Port: "http", Reason: "grant:shop/read", Failed: true}, "shop/web > shop/orders:http []"},
		{"Service with one member", "shop/web", &sample{Outbound: true, Peer: "shop/checkout", Port: "http", Failed: true}, "shop/web > shop/orders:http []"},
		{"no destination", "shop/web", &sample{Outbound: true, Port: "8080", Reason: "grant:x", Denied: true}, "shop/web > unknown: []"},
		{"undeclared service", "shop/web", &sample{Outbound: true, Peer: "shop/ghost", Port: "http", Denied: true}, "shop/web > unknown: []"},
		{"undeclared port", "shop/web", &sample{Outbound: true, Peer: "shop/orders", Port: "x", Denied: true}, "shop/web > unknown: []"},
		{"denial without a grant", "other/spy", &sample{Outbound: true, Peer: "shop/orders", Port: "http", Denied: true}, "other/spy > shop/orders:http []"},
		{"errors without a grant", "other/spy", &sample{Outbound: true, Peer: "shop/orders", Port: "http", Failed: true}, "other/spy > unknown: []"},
		{"external without a grant", "other/spy", &sample{Outbound: true, Peer: "shop/pay", Port: "external", Reason: "grant:shop/pay"}, "other/spy > unknown: []"},
	} {
		t.Run(c.name, func(t *testing.T) {
			f := newFixture(t, Limits{})
			c.sample.Count = 1
			f.report(c.reporter, c.sample)
			f.report(c.reporter, c.sample) // finds the edge
			f.pass(20 * time.Second)
			f.expect(time.Minute, c.want+" 2")
		})
	}
}

func TestFederatedCallers(t *testing.T) {
	f := newFixture(t, Limits{})
	root, err := identity.NewRoot("partner.example", identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }})
	check(t, err)
	bundle := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: root.Certificate().Raw})
	f.apply(workloads + document("Mesh", "mesh/mesh", fmt.Sprintf("{trustDomain: shop.example, federation: [{trustDomain: partner.example, bundle: %q}]}", bundle)))
	for _, id := range []string{"spiffe://partner.example/a", "spiffe://partner.example/ns/shop/sa/web"} {
		f.report("shop/orders", &ztv1.TrafficSample{Peer: id, Port: "http", Count: 1})
	}
	f.pass(20 * time.Second)
	f.expect(time.Minute, "spiffe://partner.example > shop/orders:http [] 2")
	if got := series(f.get().Body.String(), `caller="spiffe://partner.example",caller_namespace=""`); len(got) != 1 {
		t.Errorf("%d series have the trust domain as the caller, without a namespace", len(got))
	}
}

// TestRemovedGrant checks that the last reports about a grant keep its name, even if the spec keeps changing.
func TestRemovedGrant(t *testing.T) {
	f := newFixture(t, Limits{})
	f.specs.update(f.index, f.now)
	for range 30 {
		f.apply(workloads)
		f.now = f.now.Add(time.Second)
		if n := len(f.specs.update(f.index, f.now)); n > 5 {
			t.Fatalf("%d specs are remembered", n)
		}
	}
	f.report("shop/orders", served(1))
	f.pass(specMemory + recheckAfter)
	f.report("shop/orders", served(2))
	f.pass(20 * time.Second)
	f.expect(time.Hour, "shop/web > shop/orders:http [shop/read] 1", "shop/web > shop/orders:http [unknown] 2")
}
