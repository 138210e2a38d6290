package lookups_test

import (
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/lookups"
)

// TestNameOfOldConnection checks that a connection keeps a name while two names of its address take turns.
func TestNameOfOldConnection(t *testing.T) {
	var r lookups.Recent
	address := netip.MustParseAddr("192.0.2.1")
	for i := range 100 {
		r.Add([]string{"a.test", "b.test"}[i%2], []netip.Addr{address}, start.Add(time.Duration(i)*time.Second))
		if r.NameAt(address, start) == "" {
			t.Fatalf("no name after %d changes", i)
		}
	}
	if got := r.NameAt(address, start.Add(-time.Second)); got != "" {
		t.Errorf("before the first lookup: got %q, want no name", got)
	}
}

func TestLacks(t *testing.T) {
	var r lookups.Recent
	r.Add("a.test", []netip.Addr{netip.MustParseAddr("192.0.2.1")}, start)
	for _, tt := range []struct {
		name, address string
		want          bool
	}{{"a.test", "192.0.2.1", false}, {"b.test", "192.0.2.1", true}, {"localhost", "127.0.0.1", false}, {"localhost", "192.0.2.1", true}} {
		if got := r.Lacks(tt.name, netip.MustParseAddr(tt.address)); got != tt.want {
			t.Errorf("%+v: got %t", tt, got)
		}
	}
}
