package view_test

import (
	"fmt"
	"maps"
	"slices"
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
