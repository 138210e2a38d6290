package policy_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestBasicEnvoyStats checks that an upgraded cluster keeps Envoy's full statistics unless its Mesh opts out.
func TestBasicEnvoyStats(t *testing.T) {
	for _, test := range []struct {
		field           string
		fresh, upgraded bool
	}{
		{"routing: address", true, false},
		{"envoyStats: basic", true, true},
		{"envoyStats: full", false, false},
	} {
		docs := parseAll(t, oneDocument("Mesh", "mesh/mesh", "trustDomain: shop.example, "+test.field))
		for routing, want := range map[string]bool{spec.RoutingAddress: test.fresh, "": test.upgraded} {
			if got := policy.New("shop.example", docs).WithDefaultRouting(routing).BasicEnvoyStats(); got != want {
				t.Errorf("%s with the default routing %q: got %t, want %t", test.field, routing, got, want)
			}
		}
	}
}

func TestLintCollector(t *testing.T) {
	const text = `
{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example, tracing: {collector: %q}}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: obs, name: otel},
 spec: {serves: [{name: grpc, port: 4317, protocol: grpc}, {name: http, port: 4318, protocol: http}]}}
---
{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: obs, name: g}, spec: {from: {workloads: [shop/web]}, to: {services: [otel], ports: [grpc]}}}
`
	for url, want := range map[string]string{
		"https://otel.example":                "",
		"http://otel.obs.mesh":                "",
		"http://grpc.otel.obs.mesh":           "",
		"http://otel.obs.mesh:9":              "no service obs/otel has the port",
		"http://other.obs.mesh":               "no service obs/other has the port",
		"http://otel.obs.mesh:4318":           "the spans of shop/web are dropped",
		"http://otel.obs.mesh:4317/v1/traces": "has the protocol grpc",
	} {
		docs, problems := spec.Parse([]spec.File{{Name: "f", Content: fmt.Appendf(nil, text, url)}})
		if err := problems.Err(); err != nil {
			t.Fatal(err)
		}
		got := ""
		for _, w := range policy.New("shop.example", docs).Lint() {
			got += w.Message
		}
		if !strings.Contains(got, want) || want == "" && got != "" {
			t.Errorf("%s: warnings %q, want %q", url, got, want)
		}
	}
}
