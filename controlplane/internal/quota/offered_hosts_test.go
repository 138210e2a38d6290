package quota

import (
	"fmt"
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestOffered(t *testing.T) {
	document := func(kind, name, body string) string {
		return fmt.Sprintf("---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: bank, name: %s}, spec: %s}\n", kind, name, body)
	}
	services := document("Workload", "v1", "{serves: [{name: a, port: 80, protocol: http}, {name: b, port: 81, protocol: http}]}") +
		document("Service", "api", "{workloads: [v1]}") +
		document("Service", "pay", "{external: {hosts: [a.example, b.example, c.example], port: 443}}")
	for grant, want := range map[string]int64{
		"{from: {namespaces: [bank]}, to: {services: [api, pay]}}": 0,
		"{from: {workloads: [v1]}, to: {services: [pay]}}":         0,
		"{from: {workloads: [shop/web]}, to: {services: [pay]}}":   3,
		"{from: {segments: [all]}, to: {services: [bank/v1]}}":     4,
		"{from: {anyWorkload: true}, to: {services: [api, pay]}}":  7,
	} {
		docs, problems := spec.Parse([]spec.File{{Content: []byte(services + document("Grant", "g", grant))}})
		if len(problems) > 0 {
			t.Fatal(problems)
		}
		if got := Offered("bank", slices.Values(docs)); got != want {
			t.Errorf("%s offers %d ports and hosts, want %d", grant, got, want)
		}
	}
}
