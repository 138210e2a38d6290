package compile_test

import (
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// conditions has an example of every condition of a Grant. The request in checkEveryPlace meets none of them.
var conditions = map[string]string{
	"from.users":       "from: {workloads: [web], users: {provider: corp}}",
	"until":            "until: 2026-01-01T00:00:00Z",
	"when.headers":     "when: {headers: {x-env: [prod]}}",
	"when.windows":     `when: {windows: [{zone: UTC, start: "00:00", end: "01:00"}]}`,
	"when.sourceCIDRs": "when: {sourceCIDRs: [10.0.0.0/8]}",
	"when.cel":         `when: {cel: "request.query == 'a'"}`,
}

const conditionsMesh = `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: "https://corp.example", audiences: [shop], jwks: {uri: "https://corp.example/keys"}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Assertion
metadata: {namespace: shop, name: web-calls}
spec: {always: [{from: {workloads: [web]}, to: {services: [orders]}}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-calls}
spec:
  to: {services: [orders]}
  `

// TestEveryCondition checks that every Grant condition takes effect in all packages that must handle it.
func TestEveryCondition(t *testing.T) {
	fields := (&ztv1.When{}).ProtoReflect().Descriptor().Fields()
	for i := range fields.Len() {
		if name := "when." + fields.Get(i).JSONName(); conditions[name] == "" {
			t.Errorf("%s is new: add an example to the map conditions", name)
		}
	}
	const from = "from: {workloads: [web]}"
	plain := conditionsIndex(t, from)
	for name, text := range conditions {
		t.Run(name, func(t *testing.T) {
			if !strings.HasPrefix(text, "from:") {
				text = from + "\n  " + text
			}
			checkEveryPlace(t, plain, conditionsIndex(t, text))
		})
	}
}

type specWithIndex struct {
	*policy.Index
	docs []*spec.Document
}

// conditionsIndex parses and indexes conditionsMesh, with grant appended to complete its last document.
func conditionsIndex(t *testing.T, grant string) specWithIndex {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "mesh.yaml", Content: []byte(conditionsMesh + grant + "\n")}})
	problems = append(problems, spec.Check(docs, "shop.example")...)
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	return specWithIndex{policy.New("shop.example", docs), docs}
}

// checkEveryPlace compares a spec with a variant whose grant has an additional condition.
func checkEveryPlace(t *testing.T, plain, conditional specWithIndex) {
	now := time.Date(2026, 6, 1, 12, 0, 0, 0, time.UTC)
	orders := spec.Ref{Namespace: "shop", Name: "orders"}
	grant := spec.Key{Kind: spec.KindGrant, Namespace: "shop", Name: "web-calls"}
	r := policy.Request{CallerID: policy.ID("shop.example", spec.Ref{Namespace: "shop", Name: "web"}), Service: orders, Method: "GET", Path: "/", Time: now}
	if d := plain.Decide(r); !d.Allowed {
		t.Errorf("without the condition, the request is denied: %v", d)
	}
	if d := conditional.Decide(r); d.Allowed {
		t.Error("policy.Conditions.unmet ignores the condition: Decide allows the request")
	} else if len(d.Hints) != 1 || !strings.HasPrefix(d.Hints[0], "grant shop/web-calls ") {
		t.Errorf("the hints do not explain the condition: %v", d.Hints)
	}
	if results := policy.RunTests(conditional.Index, conditional.docs, now); results[0].Problem == nil {
		t.Error("an always statement of an Assertion ignores the condition")
	}
	if resp, err := policy.WhatCan(conditional.Index, "shop/web", time.Time{}.Add(1), func() error { return nil }); err != nil || len(resp.Access) != 1 || resp.Access[0].Conditions == nil {
		t.Errorf("policy.Conditions.texts ignores the condition: %v, %v", resp, err)
	}
	if touched := conditional.Touched(plain.Index, []spec.Key{grant}); !slices.Contains(touched, orders) {
		t.Error("policy.Index.Touched ignores the condition: proxies would keep their old configuration")
	}
	before, after := build(t, plain.Index, orders), build(t, conditional.Index, orders)
	if reflect.ValueOf(after.config.Inbound[0].Rules[0].Conditions).IsZero() {
		t.Error("compile ignores the condition: the configuration has none")
	}
	if slices.Equal(before.resources, after.resources) {
		t.Error("xds ignores the condition: Envoy gets the same resources")
	}
}

type built struct {
	config    *xds.Config
	resources []string
}

func build(t *testing.T, ix *policy.Index, ref spec.Ref) built {
	t.Helper()
	c, err := compile.Workload(ix, nil, ref)
	if err != nil {
		t.Fatal(err)
	}
	r, err := xds.Build(c, xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
	if err != nil {
		t.Fatal(err)
	}
	out := built{config: c}
	for _, resource := range r.All() {
		out.resources = append(out.resources, resource.Version)
	}
	return out
}
