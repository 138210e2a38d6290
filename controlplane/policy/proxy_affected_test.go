package policy_test

import (
	"bytes"
	"fmt"
	"reflect"
	"slices"
	"strings"
	"testing"
	"time"

	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
)

// change is a random step from one spec to another.
type change struct {
	puts    []*spec.Document
	deletes []spec.Key
	after   []*spec.Document
	keys    []spec.Key // keys of the documents that differ between the two specs
}

func drawChange(t *rapid.T, docs []*spec.Document) change {
	var c change
	after := map[spec.Key]*spec.Document{}
	before := map[spec.Key]*spec.Document{}
	for _, d := range docs {
		after[d.Key()], before[d.Key()] = d, d
		if rapid.IntRange(0, 9).Draw(t, "delete") == 0 {
			c.deletes = append(c.deletes, d.Key())
			delete(after, d.Key())
		}
	}
	for range rapid.IntRange(0, 3).Draw(t, "puts") {
		d := specgen.Document(t)
		if len(docs) > 0 && rapid.Bool().Draw(t, "edit") {
			d = edited(t, rapid.SampledFrom(docs).Draw(t, "of"))
		}
		c.puts = append(c.puts, d)
		after[d.Key()] = d
	}
	for k, d := range after {
		c.after = append(c.after, d)
		if b := before[k]; b == nil || !bytes.Equal(spec.Canonical(b), spec.Canonical(d)) {
			c.keys = append(c.keys, k)
		}
	}
	for k := range before {
		if after[k] == nil {
			c.keys = append(c.keys, k)
		}
	}
	slices.SortFunc(c.after, func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) })
	slices.SortFunc(c.keys, spec.Key.Compare)
	return c
}

// edited returns a copy of d in which one part is changed, or taken from another document of the same kind.
func edited(t *rapid.T, d *spec.Document) *spec.Document {
	other := rapid.Custom(specgen.Document).Filter(func(o *spec.Document) bool { return o.GetKind() == d.GetKind() }).Draw(t, "other")
	c, err := spec.Decode(spec.Canonical(d))
	if err != nil {
		t.Fatal(err)
	}
	part := rapid.IntRange(0, 3).Draw(t, "part")
	switch {
	case c.GetGrant() != nil && part == 0:
		c.GetGrant().From = other.GetGrant().From
	case c.GetGrant() != nil && part == 1:
		c.GetGrant().To.Methods, c.GetGrant().To.Paths = other.GetGrant().To.Methods, other.GetGrant().To.Paths
	case c.GetGrant() != nil && part == 2:
		c.GetGrant().To.Services = other.GetGrant().To.Services
	case c.GetGrant() != nil:
		c.GetGrant().Owner = "someone else"
	case c.GetWorkload() != nil && part == 0:
		c.GetWorkload().Serves = other.GetWorkload().Serves
	case c.GetWorkload() != nil && part == 1:
		c.GetWorkload().TcpCalls = other.GetWorkload().TcpCalls
	case c.GetEdgeGateway() != nil && part < 2 && len(c.GetEdgeGateway().Listeners) > 0:
		c.GetEdgeGateway().Login, c.GetEdgeGateway().Listeners[0].Namespaces = other.GetEdgeGateway().Login, nil
	case c.GetEdgeRoute() != nil && part == 0:
		c.GetEdgeRoute().Hosts = other.GetEdgeRoute().Hosts
	case c.GetEdgeRoute() != nil && part == 1:
		c.GetEdgeRoute().Rules = other.GetEdgeRoute().Rules
	case c.GetServiceRoute() != nil && part < 2:
		c.GetServiceRoute().Rules = other.GetServiceRoute().Rules
	case c.GetServiceRoute() != nil && part == 2:
		c.GetServiceRoute().Service = other.GetServiceRoute().Service
	case c.GetMesh() != nil:
		c.GetMesh().MaxConnectionAge = other.GetMesh().MaxConnectionAge
	default:
		c.Metadata.Labels = map[string]string{"team": "another"}
	}
	return c
}

const unbuildable = "error: "

// configs returns each workload's configuration as text, or its compile error. The text also lists the Blocks
// that would deny plaintext calls from the addresses of blocked instances.
func configs(ix *policy.Index) map[spec.Ref]string {
	out := map[spec.Ref]string{}
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		c, err := compile.Workload(ix, nil, w.Ref)
		if err != nil {
			out[w.Ref] = unbuildable + err.Error()
		} else {
			out[w.Ref] = xdscheck.YAML(c)
			for _, p := range ix.Inbound(w.Ref).Ports {
				out[w.Ref] += fmt.Sprintln(p.Name, p.PlaintextBlocks)
			}
		}
		return true
	})
	return out
}

// diff returns the workloads whose configuration text differs.
func diff(before, after map[spec.Ref]string) []spec.Ref {
	var refs []spec.Ref
	for ref, text := range after {
		if before[ref] != text {
			refs = append(refs, ref)
		}
	}
	for ref := range before {
		if _, ok := after[ref]; !ok {
			refs = append(refs, ref)
		}
	}
	slices.SortFunc(refs, spec.Ref.Compare)
	return refs
}

// touchedBy returns the result of Touched without the workloads that it names only for the sake of proposals. If other
// services take precedence for all hosts of an external service, that service is not in the caller's configuration.
// Its rules still reach the caller's shadow policy when the index is compiled as a proposal.
func touchedBy(old, ix *policy.Index, keys []spec.Key, differing []spec.Ref) []spec.Ref {
	return slices.DeleteFunc(ix.Touched(old, keys), func(ref spec.Ref) bool {
		return !slices.Contains(differing, ref) && !reflect.DeepEqual(old.ShadowExternals(ref), ix.ShadowExternals(ref))
	})
}

// TestTouched checks that for valid specs, Touched returns exactly the workloads whose compiled configuration
// differs.
func TestTouched(t *testing.T) {
	steps, touched := 0, 0
	rapidtest.CheckUntil(t, func() bool { return steps > 0 && touched > 0 }, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Valid(t))
		c := drawChange(t, docs)
		if len(spec.Check(c.after, specgen.TrustDomain)) > 0 {
			return
		}
		old := policy.New(specgen.TrustDomain, docs)
		ix := old.With(c.puts, c.deletes)
		before, after := configs(old), configs(ix)
		for ref, text := range after {
			if strings.HasPrefix(text, unbuildable) {
				t.Fatalf("%s of a valid spec: %s", ref, text)
			}
		}
		want := diff(before, after)
		got := touchedBy(old, ix, c.keys, want)
		if !slices.Equal(got, want) {
			t.Fatalf("changed %v: touched %v, want %v", c.keys, got, want)
		}
		steps, touched = steps+1, touched+len(got)
	})
	if steps == 0 || touched == 0 {
		t.Errorf("%d steps touched %d workloads: the generator does not make enough changes", steps, touched)
	}
}

// TestTouchedNamesake changes two Services at once. One Service shares its name with a workload that calls
// the other Service over TCP. Both Services must be treated as changed.
func TestTouchedNamesake(t *testing.T) {
	const text = `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: db}
spec: {tcpCalls: [{service: cache, localPort: 16379}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: redis-1}
spec: {serves: [{name: tcp, port: 6379, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: redis-2}
spec: {serves: [{name: tcp, port: 6379, protocol: tcp}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: pg-1}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: pg-2}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: all}
spec: {from: {workloads: [web, db]}, to: {services: [cache, db]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: cache}
spec: {workloads: [redis-1]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: db}
spec: {workloads: [pg-1]}
`
	more := strings.NewReplacer("[redis-1]", "[redis-1, redis-2]", "[pg-1]", "[pg-1, pg-2]")
	old, ix := policy.New("shop.example", parse(t, text)), policy.New("shop.example", parse(t, more.Replace(text)))
	got := ix.Touched(old, []spec.Key{
		{Kind: spec.KindService, Namespace: "shop", Name: "cache"}, {Kind: spec.KindService, Namespace: "shop", Name: "db"},
	})
	if want := diff(configs(old), configs(ix)); !slices.Equal(got, want) {
		t.Errorf("touched %v, want %v", got, want)
	}
}

// TestTouchedOmitsUnchanged edits a Workload in ways that its own proxies never see.
func TestTouchedOmitsUnchanged(t *testing.T) {
	const text = `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {intercept: all, otherDestinations: pass}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http, affinity: {caller: true}}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: all}
spec: {external: {hosts: ['*.ext.test'], protocol: tcp, ports: [8443]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: bank, name: api}
spec: {external: {hosts: ['*.api.ext.test'], protocol: tcp, ports: [8443]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: g}
spec: {from: {workloads: [web]}, to: {services: [all, orders]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: bank, name: g}
spec: {from: {workloads: [shop/web]}, to: {services: [api]}}
`
	old := policy.New("shop.example", parse(t, text))
	for _, tt := range []struct{ name, workload, from, to string }{
		{"the affinity of a port", "orders", "{caller: true}", "{header: x-team}"},
		{"an accepted service whose hosts belong to another", "web", "intercept: all", "intercept: all, acceptExternal: [bank/api]"},
	} {
		ix := policy.New("shop.example", parse(t, strings.Replace(text, tt.from, tt.to, 1)))
		want := diff(configs(old), configs(ix))
		got := touchedBy(old, ix, []spec.Key{{Kind: spec.KindWorkload, Namespace: "shop", Name: tt.workload}}, want)
		if !slices.Equal(got, want) || slices.Contains(got, spec.Ref{Namespace: "shop", Name: tt.workload}) {
			t.Errorf("%s: touched %v, want %v without shop/%s", tt.name, got, want, tt.workload)
		}
	}
}

// TestTouchedInvalidSpecs is like TestTouched, but for invalid specs. Touched may additionally return
// workloads that have no valid configuration.
func TestTouchedInvalidSpecs(t *testing.T) {
	needed := 0
	rapidtest.CheckUntil(t, func() bool { return needed > 0 }, func(t *rapid.T) {
		docs := specgen.Approved(t, specgen.Any(t))
		c := drawChange(t, docs)
		old, ix := policy.New(specgen.TrustDomain, docs), policy.New(specgen.TrustDomain, c.after)
		before, after := configs(old), configs(ix)
		want := diff(before, after)
		got := touchedBy(old, ix, c.keys, want)
		for _, ref := range want {
			if !slices.Contains(got, ref) {
				t.Fatalf("changed %v: touched %v, which misses %s:\n%s\n%s", c.keys, got, ref, before[ref], after[ref])
			}
		}
		for _, ref := range got {
			if slices.Contains(want, ref) {
				needed++
			} else if !strings.HasPrefix(after[ref], unbuildable) {
				t.Fatalf("changed %v: touched %s, whose configuration stays the same:\n%s", c.keys, ref, after[ref])
			}
		}
	})
	if needed == 0 {
		t.Error("no workload was ever touched")
	}
}

var noon = time.Date(2026, 3, 30, 12, 0, 0, 0, time.UTC)
