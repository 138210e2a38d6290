package policy_test

import (
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestInstanceBlock checks that a Block on an instance denies that instance's address, and nothing else of its workload.
func TestInstanceBlock(t *testing.T) {
	t.Parallel()
	stolen, sibling := strings.Repeat("a", 32), strings.Repeat("b", 32)
	var text string
	for _, d := range [][3]string{
		{"Workload", "web", "{}"},
		{"Workload", "orders", "{serves: [{name: http, port: 8080, protocol: http}]}"},
		{"Workload", "stock", "{serves: [{name: http, port: 8080, protocol: http}]}"},
		{"Grant", "web", "{from: {workloads: [web]}, to: {services: [orders]}}"},
		{"Exception", "old", "{finding: plaintext, subject: 'stock:http', peers: [10.0.0.0/24], owner: o, reason: r, until: 2040-01-01T00:00:00Z}"},
		{"Block", "stolen", "{instances: [{id: " + stolen + ", workload: web}], reason: r, until: 2031-01-01T00:00:00Z}"},
	} {
		text += "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: " + d[0] + ", metadata: {namespace: shop, name: " + d[1] + "}, spec: " + d[2] + "}\n"
	}
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(text)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	ix, now := policy.New("shop.example", docs), time.Date(2030, 1, 1, 0, 0, 0, 0, time.UTC)
	ref := func(name string) spec.Ref { return spec.Ref{Namespace: "shop", Name: name} }

	for _, tt := range []struct {
		workload, id string
		at           time.Time
		want         bool
	}{{"shop/web", stolen, now, true}, {"shop/web", sibling, now, false}, {"bank/web", stolen, now, false}, {"shop/web", stolen, now.AddDate(2, 0, 0), false}} {
		if _, got := ix.InstanceBlock(tt.workload, tt.id, tt.at); got != tt.want {
			t.Errorf("InstanceBlock(%s, %s, %v) = %t, want %t", tt.workload, tt.id, tt.at, got, tt.want)
		}
	}
	if _, blocked := ix.BlockOf(ref("web"), now); blocked || !ix.Admits(ref("orders"), "http", policy.ID("shop.example", ref("web")), now) {
		t.Error("the workload has lost its access")
	}
	if len(ix.DeniedInstances(ref("orders"))) != 1 || ix.DeniedInstances(ref("stock")) != nil {
		t.Error("only the workload's callee must deny the instance's certificate")
	}
	at := func(id, address string) policy.Instance {
		return policy.Instance{ID: id, Workload: ref("web"), Addresses: []netip.Addr{netip.MustParseAddr(address)}}
	}
	instances := []policy.Instance{at(stolen, "10.0.0.1"), at(sibling, "10.0.0.2")}
	got := ix.PlaintextRefusals(ref("stock"), "http", slices.Values(instances))
	if len(got) != 1 || got[0].Block != ref("stolen") || !slices.Equal(got[0].Addresses, instances[0].Addresses) {
		t.Errorf("the denied plaintext callers are %v, want only the blocked instance", got)
	}
}
