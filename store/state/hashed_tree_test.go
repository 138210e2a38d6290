package state_test

import (
	"fmt"
	"iter"
	"runtime"
	"testing"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// withGrants returns a state with n grants in 100 namespaces.
func withGrants(t testing.TB, n int) *state.State {
	c := newCluster(t)
	op := &logv1.Apply{}
	for i := range n {
		op.Puts = append(op.Puts, doc("Grant", fmt.Sprint("ns", i%100), fmt.Sprint("g", i), "some bytes"))
	}
	c.must(applyEntry(op))
	return c.s
}

// changeGrants changes n grants, one in each entry, and returns the last state.
func changeGrants(t testing.TB, s *state.State, n int) *state.State {
	for i := range n {
		e := applyEntry(&logv1.Apply{ValidatedAt: s.Revision(), Puts: []*logv1.Put{doc("Grant", fmt.Sprint("ns", i%100), fmt.Sprint("g", i), "other bytes")}})
		e.Format = state.FormatOf(e)
		var r state.Result
		if s, r = state.Apply(s, s.Index()+1, e); r.Err != nil {
			t.Fatal(r.Err)
		}
	}
	return s
}

// TestMemoryOfAChange checks that changing one of 50,000 grants allocates little more memory than changing
// one of 500. Only the depth of the tree should matter.
func TestMemoryOfAChange(t *testing.T) {
	const n = 200
	cost := func(s *state.State) float64 {
		var before, after runtime.MemStats
		runtime.ReadMemStats(&before)
		changeGrants(t, s, n)
		runtime.ReadMemStats(&after)
		return float64(after.TotalAlloc-before.TotalAlloc) / n
	}
	few, many := withGrants(t, 500), withGrants(t, 50_000)
	small, large := cost(few), cost(many)
	t.Logf("a change among 500 grants: %.0f bytes, among 50,000: %.0f bytes, %.2f times as many",
		small, large, large/small)
	if large > 4*small {
		t.Errorf("a change among 50,000 grants takes %.0f bytes, among 500 only %.0f", large, small)
	}
	if whole := float64(len(snapshotOf(t, many))); large > whole/50 {
		t.Errorf("a change takes %.0f bytes, but the whole state has only %.0f", large, whole)
	}
}

// TestSlowReader checks that a slow reader of a state does not block writers, and that it does not see their
// changes.
func TestSlowReader(t *testing.T) {
	s := withGrants(t, 5000)
	next, stop := iter.Pull(s.Documents("", ""))
	defer stop()
	for range 2500 {
		if d, ok := next(); !ok || string(d.Bytes) != "some bytes" {
			t.Fatalf("got the document %+v, %v", d, ok)
		}
	}
	if last := changeGrants(t, s, 5000); last.Index() != s.Index()+5000 {
		t.Fatalf("the writer is at index %d, want %d", last.Index(), s.Index()+5000)
	}
	n := 2500
	for d, ok := next(); ok; d, ok = next() {
		if n++; string(d.Bytes) != "some bytes" {
			t.Fatalf("%s has the later content %q", d.Key, d.Bytes)
		}
	}
	if n != 5000 {
		t.Errorf("the reader got %d documents, want 5000", n)
	}
}

// BenchmarkChange changes one grant in states of 500, 5,000 and 50,000 grants.
func BenchmarkChange(b *testing.B) {
	for _, n := range []int{500, 5_000, 50_000} {
		s := withGrants(b, n)
		b.Run(fmt.Sprint(n), func(b *testing.B) {
			b.ReportAllocs()
			for b.Loop() {
				changeGrants(b, s, 1)
			}
		})
	}
}
