package compile_test

import (
	"fmt"
	"reflect"
	"slices"
	"testing"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSoundSpecsCompile checks that every workload of a valid spec has a valid configuration, which does not
// depend on the order of documents and lists.
func TestSoundSpecsCompile(t *testing.T) {
	rapidtest.Check(t, checkValidSpec)
}

func FuzzSoundSpecsCompile(f *testing.F) { f.Fuzz(rapid.MakeFuzz(checkValidSpec)) }

func checkValidSpec(t *rapid.T) {
	docs := specgen.Valid(t)
	ix := policy.New(specgen.TrustDomain, docs)
	shuffled := policy.New(specgen.TrustDomain, specgen.Shuffled(t, docs))
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		c, err := compile.Workload(ix, nil, w.Ref)
		if err != nil {
			t.Fatal(err)
		}
		again, err := compile.Workload(shuffled, nil, w.Ref)
		if err != nil {
			t.Fatal(err)
		}
		if xdscheck.YAML(c) != xdscheck.YAML(again) {
			t.Fatalf("the order of the spec matters:\n%s\n%s", xdscheck.YAML(c), xdscheck.YAML(again))
		}
		return true
	})
}

// TestWithout checks that a configuration can be built without any of its documents, and that it then costs no more.
func TestWithout(t *testing.T) {
	costs := func(c *xds.Config) (sources []xds.Source, total int64) {
		c.Costs(func(s xds.Source, cost xds.Cost) { sources, total = append(sources, s), total+cost.Proxy })
		return sources, total
	}
	rapidtest.Check(t, func(t *rapid.T) {
		ix := policy.New(specgen.TrustDomain, specgen.Valid(t))
		ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
			c, err := compile.Workload(ix, nil, w.Ref)
			if err != nil {
				t.Fatal(err)
			}
			original := xdscheck.YAML(c)
			sources, before := costs(c)
			trimmed := c.Without(slices.DeleteFunc(sources, func(xds.Source) bool { return rapid.Bool().Draw(t, "kept") }))
			if _, after := costs(trimmed); after > before+1<<20 || xdscheck.YAML(c) != original {
				t.Fatalf("%s: the cost went from %d to %d, or the original has changed", w.Ref, before, after)
			}
			features := xds.Features{InternalListeners: true, ServesEdge: true, LeasesResponses: true, ReachesTargets: true, SortsEgress: true, Transparent: true, Intercepts: true}
			built, err := xds.Build(trimmed, xds.Instance{ID: "any", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features})
			if err == nil {
				err = xdscheck.Consistent(built)
			}
			if err != nil {
				t.Fatalf("%s without %v: %v", w.Ref, trimmed.Withheld, err)
			}
			return true
		})
	})
}

// TestIncremental checks that an index built by With compiles to the same configurations as a new index, with
// and without a proposal. It also checks that a workload's configuration changes only if Touched returns the
// workload.
func TestIncremental(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		before, after := specgen.Valid(t), specgen.Valid(t)
		old := policy.New(specgen.TrustDomain, before)
		var deletes, changed []spec.Key
		for _, d := range before {
			deletes, changed = append(deletes, d.Key()), append(changed, d.Key())
		}
		for _, d := range after {
			changed = append(changed, d.Key())
		}
		now, fresh := old.With(after, deletes), policy.New(specgen.TrustDomain, after)
		touched := map[spec.Ref]bool{}
		for _, ref := range now.Touched(old, changed) {
			touched[ref] = true
		}
		fresh.WorkloadsAndGateways(func(w *policy.Workload) bool {
			want := config(t, fresh, nil, w.Ref)
			if got := config(t, now, nil, w.Ref); got != want {
				t.Fatalf("%s: after With\n%s\nafter New\n%s", w.Ref, got, want)
			}
			if got, want := config(t, now, old, w.Ref), config(t, fresh, policy.New(specgen.TrustDomain, before), w.Ref); got != want {
				t.Fatalf("%s: with a proposal, after With\n%s\nafter New\n%s", w.Ref, got, want)
			}
			if _, existed := old.Workload(w.Ref); existed && !touched[w.Ref] && config(t, old, nil, w.Ref) != want {
				t.Fatalf("Touched omits %s, which differs:\n%s\n%s", w.Ref, config(t, old, nil, w.Ref), want)
			}
			return true
		})
	})
}

// config returns the configuration of a workload as text.
func config(t *rapid.T, ix, shadow *policy.Index, ref spec.Ref) string {
	c, err := compile.Workload(ix, shadow, ref)
	if err != nil {
		t.Fatal(err)
	}
	return xdscheck.YAML(c)
}

func TestUndeclared(t *testing.T) {
	ix := policy.New("shop.example", nil)
	ref := spec.Ref{Namespace: "shop", Name: "web"}
	if c, err := compile.Workload(ix, nil, ref); err == nil || err.Error() != "workload shop/web is not declared" {
		t.Errorf("got %v, %v", c, err)
	}
}

// TestHealthPath checks that packages policy and xds reserve the same path.
func TestHealthPath(t *testing.T) {
	if policy.HealthPath != xds.HealthPath {
		t.Errorf("policy reserves %s, and xds reserves %s", policy.HealthPath, xds.HealthPath)
	}
}

// compiled returns the configuration of a workload in the namespace shop.
func compiled(t *testing.T, name, text string) *xds.Config {
	t.Helper()
	docs, problems := spec.Parse([]spec.File{{Name: "shop.yaml", Content: []byte(text)}})
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	c, err := compile.Workload(policy.New("shop.example", docs), nil, spec.Ref{Namespace: "shop", Name: name})
	if err != nil {
		t.Fatal(err)
	}
	return c
}

// TestNamedHeaders checks that a header is protected if a grant depends on it, regardless of how the grant's
// expression spells the name.
func TestNamedHeaders(t *testing.T) {
	c := compiled(t, "orders", `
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
kind: Grant
metadata: {namespace: shop, name: web-orders}
spec:
  from: {workloads: [web]}
  to: {services: [orders]}
  when:
    headers: {x-tier: [gold]}
    cel: 'request . headers [ "x-role" ] == "admin" && request.headers["x-t\x65am"] == "a"'
`)
	for _, name := range []string{"x-tier", "x-role", "x-team", "x-forwarded-client-cert"} {
		if !slices.Contains(c.Inbound[0].ProtectedHeaders, name) {
			t.Errorf("%s is not protected, only %v", name, c.Inbound[0].ProtectedHeaders)
		}
	}
}

// TestRemovedHeaders checks that every header that proxies remove from requests is protected.
func TestRemovedHeaders(t *testing.T) {
	c := compiled(t, "web", `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: pay}
spec: {external: {hosts: [pay.example], port: 443}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-pays}
spec: {from: {workloads: [web]}, to: {services: [pay]}}
`)
	r, err := xds.Build(c, xds.Instance{ID: "web-1", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
	if err != nil {
		t.Fatal(err)
	}
	removed := map[string][]string{} // by route configuration name
	for name, resource := range (*r)[xds.RouteType] {
		var routes routev3.RouteConfiguration
		if err := resource.Any().UnmarshalTo(&routes); err != nil {
			t.Fatal(err)
		}
		removed[name] = routes.RequestHeadersToRemove
		for _, host := range routes.VirtualHosts {
			removed[name] = append(removed[name], host.RequestHeadersToRemove...)
		}
	}
	for name, protected := range map[string][]string{xds.InboundListener("http"): c.Inbound[0].ProtectedHeaders, xds.OutboundHTTP: c.Egress[0].ProtectedHeaders} {
		if len(removed[name]) == 0 {
			t.Errorf("%s removes no header", name)
		}
		for _, h := range removed[name] {
			if !slices.Contains(protected, h) {
				t.Errorf("%s removes %s, but other spellings of it are not rejected", name, h)
			}
		}
	}
}

// TestProposedProtocol checks a proposal that changes the protocol of an external service. A TCP service has
// no requests to evaluate in shadow mode.
func TestProposedProtocol(t *testing.T) {
	const mesh = `
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {tcpCalls: [{service: mail, localPort: 2525}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: shop, name: mail}
spec: {external: {hosts: [mail.partner.example], port: 465, protocol: %s}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-mails}
spec: {from: {workloads: [web]}, to: {services: [mail]}}
`
	index := func(protocol string) *policy.Index {
		docs, problems := spec.Parse([]spec.File{{Name: "mesh.yaml", Content: fmt.Appendf(nil, mesh, protocol)}})
		if err := problems.Err(); err != nil {
			t.Fatal(err)
		}
		return policy.New("shop.example", docs)
	}
	for now, proposed := range map[string]string{"tcp": "http", "http": "tcp"} {
		c, err := compile.Workload(index(now), index(proposed), spec.Ref{Namespace: "shop", Name: "web"})
		if err != nil {
			t.Errorf("%s, proposed as %s: %v", now, proposed, err)
			continue
		}
		if shadow := c.Egress[0].Shadow; (shadow != nil) != (now == "http") {
			t.Errorf("%s, proposed as %s: shadow %+v", now, proposed, shadow)
		}
	}
}

// TestTouchedByBlocks checks the two assumptions that let a server commit Blocks without compiling them. Blocks
// compile together with any valid spec, even one that lacks the documents that the Blocks refer to. And
// TouchedByBlocks returns exactly the workloads whose configuration differs.
func TestTouchedByBlocks(t *testing.T) {
	rapidtest.Check(t, func(t *rapid.T) {
		docs := specgen.Valid(t)
		blocks := slices.DeleteFunc(slices.Concat(specgen.Valid(t), docs), func(d *spec.Document) bool { return d.GetBlock() == nil })
		var changed []spec.Key
		for _, b := range blocks {
			changed = append(changed, b.Key())
		}
		without := policy.New(specgen.TrustDomain, docs).With(nil, changed)
		with := without.With(blocks, nil)
		want := slices.DeleteFunc(with.AllWorkloads(without), func(ref spec.Ref) bool {
			before, _ := compile.Workload(without, nil, ref)
			after, err := compile.Workload(with, nil, ref)
			if err != nil {
				t.Fatal(err)
			}
			return reflect.DeepEqual(before, after)
		})
		for _, sides := range [][2]*policy.Index{{with, without}, {without, with}} {
			if got := sides[0].TouchedByBlocks(sides[1], changed, func(spec.Ref) bool { return true }); !slices.Equal(got, want) {
				t.Fatalf("TouchedByBlocks returns %v, but the configurations of %v differ", got, want)
			}
			touched := sides[0].Touched(sides[1], changed)
			if i := slices.IndexFunc(want, func(ref spec.Ref) bool { return !slices.Contains(touched, ref) }); i >= 0 {
				t.Fatalf("Touched omits %s", want[i])
			}
		}
	})
}
