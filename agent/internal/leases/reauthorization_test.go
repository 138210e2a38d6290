package leases

import (
	"testing"

	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// TestIndex checks that the index advances only when a server has evaluated every earlier lease.
func TestIndex(t *testing.T) {
	h := New(Config{})
	open := func() { h.register(&lease{}, &edgev1.Lease{}) }
	step := func(what string, index uint64, partial bool, want uint64, ids ...uint64) {
		t.Helper()
		r := &edgev1.HoldLeasesResponse{Index: index, Partial: partial}
		for _, id := range ids {
			r.Verdicts = append(r.Verdicts, &edgev1.LeaseVerdict{Id: id})
		}
		if h.receive(r); *h.Index() != want {
			t.Errorf("after %s, the index is %d, want %d", what, *h.Index(), want)
		}
	}
	open()
	open()
	step("the first verdicts", 5, false, 5, 1, 2)
	step("a first batch", 6, true, 5, 1)
	step("the last batch", 6, false, 6)
	h.forgetServer()
	step("another server's first response", 7, false, 6)
	h.forgetServer()
	step("a verdict for one of the leases", 8, false, 6, 1)
	step("a verdict for the other lease", 8, false, 8, 2)
	open()
	step("a response that precedes a new lease", 9, false, 8)
	open()
	step("that lease's verdict, with a further lease waiting", 10, false, 9, 3)
}
