package spec_test

import (
	"fmt"
	"math/rand"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/rogpeppe/go-internal/txtar"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/zttest/trial"
)

// TestOrderDoesNotMatter checks that the order of files does not change the problems.
func TestOrderDoesNotMatter(t *testing.T) {
	ar, err := txtar.ParseFile("testdata/grant-target.txtar")
	if err != nil {
		t.Fatal(err)
	}
	files, _ := inputs(t, ar)
	want := codesAndPaths(files)
	rng := rand.New(rand.NewSource(int64(trial.Seed(t))))
	for range 20 {
		rng.Shuffle(len(files), func(i, j int) { files[i], files[j] = files[j], files[i] })
		if diff := cmp.Diff(want, codesAndPaths(files)); diff != "" {
			t.Fatal(diff)
		}
	}
}

// fleet returns a spec with the given numbers of workloads and grants. Half of the grants set other fields in
// addition to a caller and a path.
func fleet(t testing.TB, workloads, grants int) []*spec.Document {
	t.Helper()
	var b strings.Builder
	add := func(kind, ns, name, body string) {
		fmt.Fprintf(&b, "---\napiVersion: ztmesh.dev/v1alpha1\nkind: %s\nmetadata: {namespace: %s, name: %s}\nspec: %s\n", kind, ns, name, body)
	}
	ns := func(i int) string { return fmt.Sprintf("n%d", i%100) }
	add("IdentityProvider", "mesh", "corp", "{issuer: 'https://corp.example', audiences: [a], jwks: {uri: 'https://corp.example/k'}, claims: [{name: groups, kind: list}]}")
	for i := range 50 {
		var admits []string
		for j := range 50 {
			admits = append(admits, fmt.Sprintf("s%d", j))
		}
		add("Segment", "mesh", fmt.Sprintf("s%d", i), fmt.Sprintf("{namespaces: [n%d, n%d], admits: [%s]}", i, i+50, strings.Join(admits, ", ")))
	}
	for i := range workloads {
		add("Workload", ns(i), fmt.Sprintf("w%d", i), "{serves: [{name: http, port: 8080, protocol: http}, {name: raw, port: 9000, protocol: tcp}]}")
	}
	for i := range grants {
		to := i % workloads
		body := fmt.Sprintf("{from: {workloads: [%s/w%d]}, to: {services: [w%d], ports: [http], methods: [GET], paths: [/a%d/**]}}", ns(i*7), i*7%workloads, to, i)
		switch i % 4 {
		case 1:
			body = fmt.Sprintf("{from: {namespaces: [%s], users: {provider: corp, claims: {groups: [a%d]}}}, to: {services: [w%d], ports: [http]}, until: 2040-01-01T00:00:00Z}", ns(i+1), i, to)
		case 3:
			body = fmt.Sprintf("{from: {segments: [s%d]}, to: {services: [w%d], ports: [http]}, when: {headers: {x-a: [b%d]}, windows: [{zone: UTC, start: '01:00', end: '02:00'}]}}", i%50, to, i)
		}
		add("Grant", ns(to), fmt.Sprintf("g%d", i), body)
	}
	for i := range 20 {
		add("Grant", "mesh", fmt.Sprintf("wide%d", i), fmt.Sprintf("{from: {workloads: [%s/w%d]}, to: {allServices: true, ports: [http], methods: [GET]}}", ns(i), i))
	}
	return parse(t, b.String())
}

// TestCheckIsLinear checks that ten times as many documents cause about ten times as many allocations. It
// measures allocations because, unlike run time, they do not depend on the machine.
func TestCheckIsLinear(t *testing.T) {
	cost := func(docs []*spec.Document) uint64 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		if problems := spec.Check(docs, "shop.example"); len(problems) > 0 {
			t.Fatal(problems[0])
		}
		runtime.ReadMemStats(&after)
		return after.Mallocs - before.Mallocs
	}
	small, large := cost(fleet(t, 100, 500)), cost(fleet(t, 1000, 5000))
	t.Logf("%d and %d allocations", small, large)
	if large > 13*small {
		t.Errorf("ten times the documents take %d allocations instead of %d", large, small)
	}
}

// BenchmarkCheck measures Check on 10,000 workloads and 50,000 grants, once for a valid spec and once for a
// spec with many missing references.
func BenchmarkCheck(b *testing.B) {
	docs := fleet(b, 10_000, 50_000)
	b.Run("sound", func(b *testing.B) {
		for b.Loop() {
			if problems := spec.Check(docs, "shop.example"); len(problems) > 0 {
				b.Fatal(problems[0])
			}
		}
	})
	broken := slices.DeleteFunc(slices.Clone(docs), func(d *spec.Document) bool {
		return d.GetKind() == spec.KindWorkload && strings.HasSuffix(d.Ref().Name, "7")
	})
	b.Run("broken", func(b *testing.B) {
		for b.Loop() {
			if problems := spec.Check(broken, "shop.example"); len(problems) == 0 {
				b.Fatal("no problems")
			}
		}
	})
}
