package direct

import (
	"net/netip"
	"os"
	"testing"
)

// TestReleasedFile restores the verdict that an agent of release c678d4a8 saved about a connection that predated it.
func TestReleasedFile(t *testing.T) {
	h := newFakeHost(t)
	if err := os.CopyFS(h.dir, os.DirFS("../../testdata/c678d4a8")); err != nil {
		t.Fatal(err)
	}
	tracker := h.start()
	key := groupKey{Outbound: true, Peer: netip.MustParseAddr("203.0.113.11"), Port: 5432, Source: netip.MustParseAddr("203.0.113.1")}
	if g := tracker.groups[key]; len(tracker.groups) != 1 || g == nil || !g.Kept || g.Tolerance != nil || !g.Until.IsZero() || tracker.saved.Upgraded {
		t.Errorf("got the state %+v, want only %+v, which is kept without a limit", tracker.saved, key)
	}
}
