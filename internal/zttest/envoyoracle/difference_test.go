package envoyoracle_test

import (
	"fmt"
	"os"
	"path/filepath"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/envoyoracle"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
)

func check(t testing.TB, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// TestDecisions sends the requests in the decision scripts through real Envoy proxies. It skips lines that
// specify a time, because only the evaluator and the interpreter can check those.
func TestDecisions(t *testing.T) {
	paths, err := filepath.Glob("../../../controlplane/policy/testdata/decisions/*.txtar")
	check(t, err)
	harnesses := map[string]*envoyoracle.Proxy{}
	asked, total := 0, 0
	for _, path := range paths {
		archive, err := os.ReadFile(path)
		check(t, err)
		s, err := script.Parse(path, archive)
		check(t, err)
		if harnesses[s.TrustDomain] == nil {
			harnesses[s.TrustDomain] = envoyoracle.New(t, s.TrustDomain).Proxy()
		}
		t.Run(filepath.Base(path), func(t *testing.T) {
			total += len(s.Lines) // counts only the scripts that -run selects
			asked += decide(t, harnesses[s.TrustDomain], s)
		})
	}
	t.Logf("%d of %d decisions were tested", asked, total)
	if 2*asked < total {
		t.Errorf("only %d of %d decisions could be tested, want at least half", asked, total)
	}
}

// decide sends the requests of a script and returns how many lines could be tested.
func decide(t *testing.T, p *envoyoracle.Proxy, s *script.Script) int {
	sp := envoyoracle.NewSpec(s.TrustDomain, s.Docs)
	sp.Instances = s.Instances
	probes, lines := map[spec.Ref][]envoyoracle.Probe{}, map[spec.Ref][]script.Line{}
	asked := 0
	for _, l := range s.Lines {
		list := sp.ScriptProbes(l)
		if len(list) == 0 {
			t.Logf("not tested with Envoy: %s", l.Text)
			continue
		}
		asked++
		ref, _ := sp.ProxyFor(l.Request)
		for _, q := range list {
			probes[ref], lines[ref] = append(probes[ref], q), append(lines[ref], l)
		}
	}
	for ref, list := range probes {
		h, err := p.Load(sp, ref)
		check(t, err)
		answers, err := h.Send(list)
		check(t, err)
		for i, a := range answers {
			if diff := h.Difference(list[i], a); diff != "" {
				t.Errorf("decisions:%d: %s by %s: %s", lines[ref][i].Number, lines[ref][i].Text, list[i].Protocol, diff)
			}
		}
	}
	return asked
}

const world = `apiVersion: ztmesh.dev/v1alpha1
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
kind: Grant
metadata: {namespace: shop, name: %s}
spec: {from: {workloads: [web]}, to: {services: [orders], methods: [%s]}}
`

// TestDifference gives Envoy and the evaluator different specs, and checks that the comparison detects every
// difference.
func TestDifference(t *testing.T) {
	const td = "shop.example"
	told := func(grant, method string) *envoyoracle.Spec {
		docs, problems := spec.Parse([]spec.File{{Name: "x.yaml", Content: fmt.Appendf(nil, world, grant, method)}})
		check(t, problems.Err())
		return envoyoracle.NewSpec(td, docs)
	}
	s, orders := told("g", "GET"), spec.Ref{Namespace: "shop", Name: "orders"}
	h, err := envoyoracle.New(t, td).Proxy().Load(s, orders)
	check(t, err)
	web := policy.ID(td, spec.Ref{Namespace: "shop", Name: "web"})
	probes := s.Probes(reqgen.Of(policy.Request{CallerID: web, Service: orders, Method: "GET", Path: "/a"}))
	if len(probes) != 2 {
		t.Fatalf("got %d probes, want 2", len(probes))
	}
	answers, err := h.Send(probes)
	check(t, err)
	for i, a := range answers {
		if diff := h.Difference(probes[i], a); diff != "" {
			t.Errorf("%s: %s", probes[i], diff)
		}
		for what, other := range map[string]*envoyoracle.Spec{"another grant": told("other", "GET"), "another method": told("g", "POST")} {
			mistaken := *h
			mistaken.Spec = other
			if mistaken.Difference(probes[i], a) == "" {
				t.Errorf("%s: the comparison did not notice %s", probes[i], what)
			}
		}
		for what, spoil := range map[string]func(*envoyoracle.Answer){
			"a path that was not judged":   func(a *envoyoracle.Answer) { a.Received.Path = "/b" },
			"another caller":               func(a *envoyoracle.Answer) { a.Received.Headers = nil },
			"a call to an authorizer":      func(a *envoyoracle.Answer) { a.Asked = true },
			"an answer of the proxy's own": func(a *envoyoracle.Answer) { a.Received = nil },
		} {
			spoilt, received := a, *a.Received
			spoilt.Received = &received
			if spoil(&spoilt); h.Difference(probes[i], spoilt) == "" {
				t.Errorf("%s: the comparison did not notice %s", probes[i], what)
			}
		}
	}
}
