package policy_test

import (
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

const nonMeshSpec = `{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: cart}, spec: {}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec:
  serves:
  - {name: http, port: 8080, protocol: http, upgrades: [websocket]}
  - {name: plain, port: 8081, protocol: http}
  - {name: db, port: 3306, protocol: tcp, serverFirst: true}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: web}, spec: {from: {workloads: [web]}, to: {services: [orders], ports: [db]}}}
`

// TestRemedyOutside checks that each suggested Exception is valid and admits its caller, and that none is suggested if
// it would not help.
func TestRemedyOutside(t *testing.T) {
	index := func(text string) *policy.Index {
		docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(text)}})
		if len(problems) > 0 {
			t.Fatal(problems)
		}
		return policy.New(specgen.TrustDomain, docs)
	}
	ref := func(name string) spec.Ref { return spec.Ref{Namespace: "shop", Name: name} }
	at := func(workload, address string, intercepts bool) policy.Instance {
		return policy.Instance{Workload: ref(workload), Addresses: []netip.Addr{netip.MustParseAddr(address)}, Intercepts: intercepts, Proxyless: !intercepts}
	}
	instances := []policy.Instance{at("web", "10.0.0.2", true), at("cart", "10.0.0.3", true), at("cart", "10.0.0.4", false), at("web", "10.0.0.5", false)}
	for _, tt := range []struct {
		address, port, first string
		suggests             bool
		proxyless            int
	}{
		{"10.0.0.1", "http", "no active Exception", true, 0},
		{"10.0.0.1", "plain", "no active Exception", true, 0},
		{"2001:db8::", "db", "no active Exception", true, 0},
		{"2001:db8:1111:2222:3333:4444:5555:6666", "db", "no active Exception", true, 0},
		{"10.0.0.2", "db", "uses interception", false, 0},
		{"10.0.0.3", "db", "no grant allows shop/cart to connect", false, 0},
		{"10.0.0.4", "db", "no grant allows shop/cart to connect", true, 0},
		{"10.0.0.5", "db", "no active Exception", true, 1},
	} {
		r := policy.Request{Service: ref("orders"), Port: tt.port, Plaintext: true, Source: netip.MustParseAddr(tt.address), Time: time.Now(), Instances: instances}
		hints, allowed := index(nonMeshSpec).RemedyOutside(r)
		last := hints[len(hints)-1]
		if allowed || !strings.Contains(hints[0], tt.first) || strings.HasPrefix(last, "{") != tt.suggests {
			t.Errorf("%+v: allowed %t, hints %q", tt, allowed, hints)
			continue
		}
		if !tt.suggests {
			continue
		}
		opened := index(nonMeshSpec + "---\n" + last)
		if hints, allowed := opened.RemedyOutside(r); !allowed {
			t.Errorf("%+v: the suggested Exception does not admit the caller: %q", tt, hints)
		}
		if got := opened.ProxylessCallers(r.Service, r.Port, instances); len(got) != tt.proxyless {
			t.Errorf("%+v: the proxyless callers are %v", tt, got)
		}
		if r.Method, r.Path, r.Upgrade = "GET", "/", "websocket"; tt.port != "db" && opened.Decide(r).Allowed != (tt.port == "http") {
			t.Errorf("%+v: a WebSocket must be allowed only if the port allows upgrades", tt)
		}
	}
}
