package spec_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestFormat checks which log format a document requires, and which field requires that format.
func TestFormat(t *testing.T) {
	const workload = "apiVersion: ztmesh.dev/v1alpha1\nkind: Workload\nmetadata: {namespace: shop, name: web}\nspec: {serves: [{name: a, port: 1, protocol: http}, "
	const provider = "apiVersion: ztmesh.dev/v1alpha1\nkind: IdentityProvider\nmetadata: {namespace: mesh, name: idp}\n" +
		"spec: {issuer: https://idp.example, audiences: [a], jwks: {uri: https://idp.example/keys}, "
	const mesh = "apiVersion: ztmesh.dev/v1alpha1\nkind: Mesh\nmetadata: {namespace: mesh, name: mesh}\nspec: {trustDomain: shop.example, "
	const grant = "apiVersion: ztmesh.dev/v1alpha1\nkind: Grant\nmetadata: {namespace: shop, name: a}\nspec: {to: {services: [web]}, when: {sourceCIDRs: [10.0.0.0/8]}, "
	const tests = "apiVersion: ztmesh.dev/v1alpha1\nkind: Assertion\nmetadata: {namespace: shop, name: a}\nspec: {tests: ["
	for text, want := range map[string]struct {
		format uint32
		path   string
	}{
		workload + "{name: b, port: 2, protocol: http}]}":                                               {3, ""},
		workload + "{name: b, port: 2, protocol: http, timeout: 5s}]}":                                  {4, "spec.serves[1].timeout"},
		workload + "{name: b, port: 2, protocol: http, timeout: 5s, idleTimeout: 60s}]}":                {4, "spec.serves[1].idleTimeout"},
		provider + "claims: [{name: scope, kind: list}]}":                                               {3, ""},
		provider + "claims: [{name: team}, {name: scope, kind: words}]}":                                {4, "spec.claims[1].kind"},
		workload + "{name: b, port: 2, protocol: http}], accessLog: all}":                               {5, "spec.accessLog"},
		tests + "{as: {gateway: public}, request: GET web /, want: deny}]}":                             {5, "spec.tests[0].as.gateway"},
		tests + "{as: {gateway: public}, request: 'GET https://shop.example/', want: deny}]}":           {6, "spec.tests[0].request"},
		provider + "claims: [{name: groups, kind: list}], forward: {headers: {x-a: sub}}}":              {3, ""},
		provider + "claims: [{name: groups, kind: list}], forward: {headers: {x-a: sub, x-b: groups}}}": {6, "spec.forward.headers.x-b"},
		grant + "from: {workloads: [web]}}":                                                             {3, ""},
		grant + "from: {gateways: [public], anonymous: true}}":                                          {6, "spec.when.sourceCIDRs"},
		"apiVersion: ztmesh.dev/v1alpha1\nkind: EdgeRoute\nmetadata: {namespace: shop, name: a}\n" +
			"spec: {gateways: [public], hosts: [a.example], apiHosts: [b.example], rules: [{to: [{service: web}]}]}": {6, "spec.apiHosts"},
		"apiVersion: ztmesh.dev/v1alpha1\nkind: ServiceRoute\nmetadata: {namespace: shop, name: a}\n" +
			"spec: {service: web, rules: [{to: [{service: web}]}]}": {6, "spec"},
		mesh + "accessLog: off}": {5, "spec.accessLog"},
		mesh + "tracing: {collector: https://otel.example, samplePercent: 0.5}}": {5, "spec.tracing"},
	} {
		docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text)}})
		if len(problems) > 0 {
			t.Fatalf("%s: %v", text, problems)
		}
		if format, path := docs[0].Format(); format != want.format || path != want.path {
			t.Errorf("%s: format %d for %q, want %d for %q", text, format, path, want.format, want.path)
		}
	}
}
