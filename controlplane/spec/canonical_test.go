package spec_test

import (
	"bytes"
	"fmt"
	"testing"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestCanonicalIsOneForm(t *testing.T) {
	const ordered = `
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: g, labels: {a: b, c: d, e: f}}
spec:
  from: {workloads: [a, b]}
  to: {services: [x, y], ports: [p, q], methods: [GET, PUT], paths: [/a, /b]}
`
	const shuffled = `
kind: Grant
spec:
  to: {paths: [/b, /a, /b], ports: [q, p], methods: [PUT, GET], services: [y, x, y]}
  from: {workloads: [b, a, b]}
metadata: {labels: {e: f, a: b, c: d}, name: g, namespace: shop}
apiVersion: ztmesh.dev/v1alpha1
`
	want := spec.Canonical(parse(t, ordered)[0])
	d := parse(t, shuffled)[0]
	before := proto.CloneOf(d.Document)
	for range 20 {
		if !bytes.Equal(spec.Canonical(d), want) {
			t.Fatal("the canonical form depends on the order")
		}
	}
	if !proto.Equal(before, d.Document) {
		t.Error("Canonical changed its document")
	}
}

// TestCanonicalSets checks that reordering a list does not change the canonical form, unless the list's order
// is significant.
func TestCanonicalSets(t *testing.T) {
	head := "apiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: a}\nspec: %s\n"
	for _, c := range [][4]string{
		{"Service", "shop", "{workloads: [a, b]}", "{workloads: [b, a, b]}"},
		{"Block", "shop", "{workloads: [a, b], services: [c, d], reason: x}", "{services: [d, c], workloads: [b, a, a], reason: x}"},
		{"Segment", "mesh", "{namespaces: [a, b], admits: [c, d]}", "{namespaces: [b, a], admits: [d, c, c]}"},
		{
			"Grant", "shop", "{from: {workloads: [a], users: {provider: p, claims: {x: [a, b], y: [c]}}}, to: {services: [a]}, when: {headers: {a: [b, c]}, windows: [{zone: UTC, days: [mon, sat], start: '01:00', end: '02:00'}, {zone: UTC, start: '03:00', end: '04:00'}]}}",
			"{from: {workloads: [a], users: {provider: p, claims: {y: [c], x: [b, a]}}}, to: {services: [a]}, when: {headers: {a: [c, b]}, windows: [{zone: UTC, start: '03:00', end: '04:00'}, {zone: UTC, start: '03:00', end: '04:00'}, {zone: UTC, days: [sat, mon, mon], start: '01:00', end: '02:00'}]}}",
		},
		{
			"IdentityProvider", "mesh", "{issuer: 'https://a.example', audiences: [a, b], jwks: {uri: 'https://a.example/k'}, claims: [{name: a, path: [z, y]}, {name: b}]}",
			"{issuer: 'https://a.example', audiences: [b, a], jwks: {uri: 'https://a.example/k'}, claims: [{name: b}, {name: a, path: [z, y]}]}",
		},
		{
			"Exception", "shop", "{finding: plaintext, subject: 'a:b', peers: [10.0.0.0/8, 10.1.0.0/16], owner: a, reason: b, until: 2030-01-01T00:00:00Z}",
			"{finding: plaintext, subject: 'a:b', peers: [10.1.0.0/16, 10.0.0.0/8], owner: a, reason: b, until: '2030-01-01T01:00:00+01:00'}",
		},
	} {
		one, other := parse(t, fmt.Sprintf(head, c[0], c[1], c[2]))[0], parse(t, fmt.Sprintf(head, c[0], c[1], c[3]))[0]
		if !bytes.Equal(spec.Canonical(one), spec.Canonical(other)) {
			t.Errorf("the canonical form depends on the order of lists:\n%s\n%s", spec.YAML(one), spec.YAML(other))
		}
	}
	nested := func(path string) []byte {
		return spec.Canonical(parse(t, fmt.Sprintf(head, "IdentityProvider", "mesh", "{issuer: 'https://a.example', audiences: [a], jwks: {uri: 'https://a.example/k'}, claims: [{name: a, path: "+path+"}]}"))[0])
	}
	if bytes.Equal(nested("[z, y]"), nested("[y, z]")) {
		t.Error("the canonical form ignores the order of the path of a claim")
	}
}
