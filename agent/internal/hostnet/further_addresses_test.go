package hostnet

import (
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/agent/intercept"
)

// TestClosedPortsSurviveRestart checks that an application's restart does not change the report of its host.
func TestClosedPortsSurviveRestart(t *testing.T) {
	f := &furtherAddresses{own: func() []string { return []string{"10.0.0.5"} }, host: []netip.Addr{netip.MustParseAddr("fd00::5")}, aliases: map[netip.AddrPort]alias{}}
	defer f.release()
	for n, step := range []struct {
		listeners string
		closed    bool
	}{{"", false}, {"0.0.0.0", true}, {"", true}, {"0.0.0.0 ::", false}, {"", false}} {
		r := intercept.Rules{Served: map[uint16]uint16{80: 8080}}
		f.addTo(&r, trackerWith("10.0.0.5", step.listeners), true)
		if (len(r.Closed) > 0) != step.closed || (len(f.planned[0].Closed) > 0) != step.closed {
			t.Errorf("step %d: the rules close %v and the report is %v, want closed = %t", n, r.Closed, f.planned, step.closed)
		}
	}
}
