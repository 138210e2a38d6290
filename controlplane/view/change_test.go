package view_test

import (
	"fmt"
	"maps"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"pgregory.net/rapid"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/zttest/rapidtest"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// assertion returns a random Assertion that uses the same names as package specgen.
func assertion(t *rapid.T) *spec.Document {
	ns := rapid.SampledFrom([]string{"a", "ab", "b"})
	name := rapid.SampledFrom([]string{"p", "q", "r", "rs"})
	a := &ztv1.Assertion{}
	for range rapid.IntRange(0, 2).Draw(t, "tests") {
		test := &ztv1.Test{
			As:      &ztv1.Subject{Workload: ns.Draw(t, "as") + "/" + name.Draw(t, "as")},
			Request: fmt.Sprintf("GET %s/%s /a", ns.Draw(t, "to"), name.Draw(t, "to")), Want: "allow",
		}
		if rapid.Bool().Draw(t, "by") {
			test.By = ns.Draw(t, "grant of") + "/" + rapid.SampledFrom([]string{"g", "h", "i"}).Draw(t, "grant")
		}
		a.Tests = append(a.Tests, test)
	}
	if rapid.Bool().Draw(t, "never") {
		a.Never = append(a.Never, specgen.Statement(t))
	}
	return &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindAssertion,
		Metadata: &ztv1.Metadata{Namespace: ns.Draw(t, "of"), Name: rapid.SampledFrom([]string{"x", "y"}).Draw(t, "assertion")},
		Spec:     &ztv1.Document_Assertion{Assertion: a},
	}}
}

// place identifies a problem without its message, which can depend on the set of documents checked.
type place struct {
	document   spec.Key
	code, path string
}

func placesOf(problems spec.Problems) map[place]bool {
	out := map[place]bool{}
	for _, p := range problems {
		out[place{p.Document, p.Code, p.Path}] = true
	}
	return out
}

// eitherSide reduces the place of a duplicate host name to its namespace. If two documents have the same host name, a
// change reports the document that it writes, whereas a check of all documents reports the later one.
func eitherSide(places map[place]bool) map[place]bool {
	const hostTwice = "ZT1706"
	out := map[place]bool{}
	for p := range places {
		if p.code == hostTwice {
			p = place{document: spec.Key{Namespace: p.document.Namespace}, code: p.code}
		}
		out[p] = true
	}
	return out
}

// withoutRouteClashes separates the problems about a public host that two routes use. The routes can be in different
// namespaces, so a change and a check of all documents do not even report the same namespace.
func withoutRouteClashes(places map[place]bool) (others map[place]bool, found bool) {
	const routeHostTwice = "ZT2851"
	others = maps.Clone(places)
	maps.DeleteFunc(others, func(p place, _ bool) bool { return p.code == routeHostTwice })
	return others, len(others) < len(places)
}

// TestApply makes random changes to partly invalid specs. A change must be rejected for exactly the problems
// that it causes in its own namespaces and in "mesh", and must produce warnings for the problems that it
// causes elsewhere. The expected problems come from checking all documents before and after the change.
func TestApply(t *testing.T) {
	accepted, refused, warned := 0, 0, 0
	rapidtest.CheckUntil(t, func() bool { return accepted >= 50 && refused >= 50 && warned >= 20 }, func(t *rapid.T) {
		v := view.New(specgen.TrustDomain).With(specgen.Valid(t), nil)
		for range rapid.IntRange(1, 6).Draw(t, "changes") {
			c := drawChange(t, v)
			want := v.With(c.Puts, c.Deletes)
			before, put := placesOf(spec.Check(v.Documents(), specgen.TrustDomain)), map[spec.Key]bool{}
			for _, d := range c.Puts {
				put[d.Key()] = true
			}
			wantRefused, wantWarned := map[place]bool{}, map[place]bool{}
			after := placesOf(spec.Check(want.Documents(), specgen.TrustDomain))
			for p := range after {
				switch fresh := put[p.document] || !before[p]; {
				case fresh && c.Binds(p.document.Namespace):
					wantRefused[p] = true
				case fresh:
					wantWarned[p] = true
				}
			}
			next, gotRefused, gotWarned := v.Apply(c)
			_, mayClash := withoutRouteClashes(after)
			wantRefused, mustClash := withoutRouteClashes(wantRefused)
			refusals, clashed := withoutRouteClashes(placesOf(gotRefused))
			if mustClash && !clashed || clashed && !mayClash {
				t.Fatalf("the change is refused for %v, but all documents have the problems %v", gotRefused, after)
			}
			if diff := cmp.Diff(eitherSide(wantRefused), eitherSide(refusals), cmp.AllowUnexported(place{})); diff != "" {
				t.Fatalf("problems that refuse the change (-want +got):\n%s\nputs %v\ndeletes %v\nnamespaces %v", diff, keysOf(c.Puts), c.Deletes, c.Namespaces)
			}
			wantWarned, mustWarn := withoutRouteClashes(wantWarned)
			warnings, warnsOfClash := withoutRouteClashes(placesOf(gotWarned))
			if mustWarn && !clashed && !warnsOfClash {
				t.Fatalf("the change takes a host from another route without a warning: %v", after)
			}
			for p := range warnings {
				if c.Binds(p.document.Namespace) && before[p] && !put[p.document] {
					continue // the problem existed before the change
				}
				if !wantWarned[p] {
					t.Fatalf("unexpected warning: %v", p)
				}
				delete(wantWarned, p)
				warned++
			}
			if len(wantWarned) > 0 {
				t.Fatalf("missing warnings: %v", wantWarned)
			}
			if len(gotRefused) > 0 {
				refused++
				continue
			}
			v = next
			accepted++
		}
	})
	t.Logf("%d changes accepted, %d refused, %d warnings", accepted, refused, warned)
	if accepted < 50 || refused < 50 || warned < 20 {
		t.Errorf("%d changes accepted, %d refused and %d warnings are too few for this test", accepted, refused, warned)
	}
}

// drawChange returns a random change to some documents in one or more namespaces.
func drawChange(t *rapid.T, v *view.View) view.Change {
	c := view.Change{Namespaces: map[string]bool{}}
	of := rapid.SampledFrom([][]string{{"a"}, {"ab"}, {"b"}, {"a", "b"}, {"a", "ab", "b", spec.MeshNamespace}, {spec.MeshNamespace}}).Draw(t, "namespaces")
	for _, ns := range of {
		c.Namespaces[ns] = true
	}
	pool := slices.DeleteFunc(append(specgen.Any(t), assertion(t)), func(d *spec.Document) bool { return !c.Namespaces[d.Ref().Namespace] })
	for range rapid.IntRange(0, min(3, len(pool))).Draw(t, "puts") {
		d := rapid.SampledFrom(pool).Draw(t, "put")
		if !slices.ContainsFunc(c.Puts, func(p *spec.Document) bool { return p.Key() == d.Key() }) {
			c.Puts = append(c.Puts, d)
		}
	}
	for _, d := range v.Documents() {
		put := slices.ContainsFunc(c.Puts, func(p *spec.Document) bool { return p.Key() == d.Key() })
		if !put && c.Namespaces[d.Ref().Namespace] && rapid.IntRange(0, 9).Draw(t, "delete") == 0 {
			c.Deletes = append(c.Deletes, d.Key())
		}
	}
	return c
}

func keysOf(docs []*spec.Document) (out []spec.Key) {
	for _, d := range docs {
		out = append(out, d.Key())
	}
	return out
}

// edgeChange returns a change that writes documents. Each document is written as "Kind namespace/name spec".
func edgeChange(t testing.TB, lines ...string) view.Change {
	t.Helper()
	var text strings.Builder
	c := view.Change{Namespaces: map[string]bool{}}
	for _, line := range lines {
		words := strings.SplitN(line, " ", 3)
		namespace, name, _ := strings.Cut(words[1], "/")
		fmt.Fprintf(&text, "---\n{apiVersion: ztmesh.dev/v1alpha1, kind: %s, metadata: {namespace: %s, name: %s}, spec: {%s}}\n", words[0], namespace, name, words[2])
		c.Namespaces[namespace] = true
	}
	docs, problems := spec.Parse([]spec.File{{Name: "a.yaml", Content: []byte(text.String())}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	c.Puts, c.Written = docs, docs
	return c
}

const (
	edgeCertificate = `Credential edge/wild hosts: ["*.corp.example"], certificate: {}`
	edgeGateway     = `EdgeGateway edge/public listeners: [{host: "*.corp.example", certificate: wild, namespaces: [shop, wiki]}]`
	edgeRedirect    = " gateways: [edge/public], hosts: [a.corp.example], rules: [{redirect: {host: b.example}}]"
	edgeService     = "serves: [{name: http, port: 80, protocol: http}]"
)

// TestGatewayOwnersAreNotBlocked checks which changes to a shared gateway are rejected, and which cause only warnings.
func TestGatewayOwnersAreNotBlocked(t *testing.T) {
	const grant = "from: {gateways: [edge/public], users: {provider: corp}}, to: {services: [web]"
	v, rejected, _ := view.New("shop.example").Apply(edgeChange(t, edgeCertificate, edgeGateway, "EdgeRoute wiki/a"+edgeRedirect,
		`IdentityProvider mesh/corp issuer: "https://id.example", audiences: [a], jwks: {uri: "https://id.example/keys"}`,
		"Workload wiki/web "+edgeService, "Grant wiki/g "+grant+", paths: [/a]}"))
	if len(rejected) > 0 {
		t.Fatal(rejected)
	}
	for _, tt := range []struct {
		document         string
		rejected, warned int
	}{
		{"EdgeRoute shop/a" + edgeRedirect, 1, 1},
		{"EdgeRoute edge/a" + edgeRedirect, 0, 1},
		{strings.Replace(edgeGateway, ", wiki", "", 1), 0, 2},
		{strings.Replace(edgeCertificate, "*", "b", 1), 1, 0},
	} {
		if _, rejected, warned := v.Apply(edgeChange(t, tt.document)); len(rejected) != tt.rejected || len(warned) != tt.warned {
			t.Errorf("%s: rejected with %v, and warned with %v", tt.document, rejected, warned)
		}
	}

	// A grant with onRequest changes no proxy here, but it can break a statement.
	assertion := edgeChange(t, `Assertion wiki/a never: [{from: {gateways: ["*"]}, to: {services: [web], paths: [/b]}}]`).Puts[0]
	v = v.With([]*spec.Document{assertion}, nil)
	c := edgeChange(t, "Grant wiki/h "+grant+"}, onRequest: {approvers: {provider: corp}}")
	if next, _, _ := v.Apply(c); !v.Impact(next, c).Alters(assertion, spec.Mentions(assertion)) {
		t.Error("the statement is not checked again")
	}
}

// BenchmarkRoutes validates 1,000 routes with their services and grants, and compiles the affected proxies.
func BenchmarkRoutes(b *testing.B) {
	lines := []string{edgeCertificate, edgeGateway}
	for i := range 1000 {
		lines = append(lines, fmt.Sprintf("Workload shop/w%d %s", i, edgeService),
			fmt.Sprintf("EdgeRoute shop/r%d gateways: [edge/public], hosts: [h%[1]d.corp.example], rules: [{to: [{service: w%[1]d}]}]", i),
			fmt.Sprintf("Grant shop/g%d from: {gateways: [edge/public], anonymous: true}, to: {services: [w%[1]d]}", i))
	}
	c, empty := edgeChange(b, lines...), view.New("shop.example")
	next, rejected, _ := empty.Apply(c)
	if len(rejected) > 0 {
		b.Fatal(rejected)
	}
	compile := func(refs []spec.Ref) func(*testing.B) {
		return func(b *testing.B) {
			for b.Loop() {
				if _, err := view.Affected(empty, next, refs, func(spec.Ref) bool { return false }); err != nil {
					b.Fatal(err)
				}
			}
		}
	}
	b.Run("validate", func(b *testing.B) {
		for b.Loop() {
			empty.Apply(c)
		}
	})
	b.Run("gateway", compile([]spec.Ref{{Namespace: "edge", Name: "public"}}))
	b.Run("all", compile(next.Index.AllWorkloads(empty.Index)))
}
