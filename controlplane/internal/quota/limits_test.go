package quota_test

import (
	"fmt"
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestLimits checks that each limit comes from the namespace's entry, the "*" entry, or the default, in that
// order.
func TestLimits(t *testing.T) {
	mesh := &ztv1.Mesh{VirtualCidr: "10.77.0.0/22", Quotas: []*ztv1.Quota{
		{Namespaces: []string{"bank", "shop"}, Documents: 1, VirtualAddressPercent: 100},
		{Namespaces: []string{"*"}, Documents: 2, Services: 3},
	}}
	for _, c := range []struct {
		mesh      *ztv1.Mesh
		namespace string
		want      quota.Amounts
	}{
		{nil, "shop", quota.Amounts{50_000, 8_000, 250_000, 8_191, 10_000, 4096, 256}},
		{mesh, "shop", quota.Amounts{1, 3, 250_000, 510, 10_000, 4096, 256}},
		{mesh, "lab", quota.Amounts{2, 3, 250_000, 127, 10_000, 4096, 256}},
	} {
		if got := quota.Limits(c.mesh, c.namespace); got != c.want {
			t.Errorf("%s with %v: got %v, want %v", c.namespace, c.mesh, got, c.want)
		}
	}
}

func parse(t *testing.T, kind, namespace, name, body string) *spec.Document {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Content: fmt.Appendf(nil,
		"{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: %s}", kind, namespace, name, body)}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	return docs[0]
}

// TestPairs checks how each form of caller and target is counted, in a namespace with three workloads.
func TestPairs(t *testing.T) {
	const serves = "{serves: [{name: p, port: 80, protocol: http}, {name: q, port: 81, protocol: http}]}"
	segments := slices.Values([]*spec.Document{
		parse(t, "Segment", "mesh", "whole", "{namespaces: [shop, bank]}"),
		parse(t, "Segment", "mesh", "part", "{workloads: [shop/a, bank/a, bank/b]}"),
		parse(t, "Segment", "mesh", "foreign", "{namespaces: [lab]}"),
	})
	for _, c := range []struct {
		from, to string
		want     int64
	}{
		{"workloads: [web, shop/a]", "services: [a], ports: [p]", 2},
		{"workloads: [web, bank/a, bank/b, lab/a]", "services: [a], ports: [p]", 2},
		{"spiffeIDs: [spiffe://x.example/ns/shop/sa/a, spiffe://x.example/b, spiffe://x.example/c]", "services: [a], ports: [p]", 2},
		{"anyWorkload: true", "services: [a, b], ports: [p, q]", 4 * 4},
		{"namespaces: [shop]", "services: [shop/both], ports: [p]", 3 * 2},
		{"namespaces: [bank, lab]", "services: [a], ports: [p]", 1},
		{"segments: [whole]", "services: [a], ports: [p]", 4},
		{"segments: [part, foreign]", "services: [a], ports: [p]", 2},
	} {
		grant := parse(t, "Grant", "shop", "g", "{from: {"+c.from+"}, to: {"+c.to+"}}")
		got := quota.Measure("shop", slices.Values([]*spec.Document{
			grant,
			parse(t, "Workload", "shop", "web", "{}"),
			parse(t, "Workload", "shop", "a", serves),
			parse(t, "Workload", "shop", "b", serves),
			parse(t, "Service", "shop", "both", "{workloads: [a, b]}"),
		}), segments)
		if want := (quota.Amounts{5, 3, c.want}); got.Amounts != want || got.LargestGrant != grant {
			t.Errorf("from %s to %s: got %v, want %v", c.from, c.to, got.Amounts, want)
		}
	}
}

// TestFurtherAddresses checks that the running totals do not hide a namespace that exceeds its addresses quota.
func TestFurtherAddresses(t *testing.T) {
	docs := []*spec.Document{
		parse(t, "Workload", "shop", "a", "{addresses: [10.0.0.100, 10.9.0.0/24]}"), parse(t, "Workload", "shop", "b", "{addresses: [10.0.0.100]}"),
	}
	none := slices.Values([]*spec.Document(nil))
	if got := quota.Measure("shop", slices.Values(docs), none).Amounts[quota.FurtherAddresses]; got != 3 {
		t.Errorf("counted %d addresses, want 3", got)
	}
	limits := quota.Limits(&ztv1.Mesh{Quotas: []*ztv1.Quota{{Namespaces: []string{"*"}, Addresses: 2}}}, "shop")
	var tally quota.Tally
	for n, d := range docs {
		if tally.Add(d); tally.Within(limits, none) != (n == 0) {
			t.Errorf("with %d Workloads, Within returns %t", n+1, n != 0)
		}
	}
}
