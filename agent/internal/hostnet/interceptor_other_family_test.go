package hostnet

import (
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/xds"
)

// TestClosedFamily checks which settings open the IP family that an instance's own address is not in.
func TestClosedFamily(t *testing.T) {
	for _, tt := range []struct {
		own, peers, dialed string
		to                 xds.Intercepted
		closed             bool
	}{
		{"10.0.0.5", "10.0.0.0/8", "[fd00::5]:80", xds.Intercepted{ListsIPv4: true}, true},
		{"10.0.0.5", "10.0.0.0/8", "10.9.0.5:80", xds.Intercepted{}, false},
		{"10.0.0.5", "10.0.0.0/8", "[fd00::5]:80", xds.Intercepted{ListsIPv6: true}, false},
		{"10.0.0.5", "::/0", "[fd00::5]:80", xds.Intercepted{}, false},
		{"10.0.0.5", "::/0", "[fd00::5]:81", xds.Intercepted{}, true},
		{"fd00::5", "::/0", "10.0.0.5:80", xds.Intercepted{ListsIPv6: true}, true},
		{"fd00::5", "::/0", "10.0.0.5:80", xds.Intercepted{ListsIPv4: true}, false},
	} {
		admitted := map[uint16]intercept.Admitted{80: {Ranges: []netip.Prefix{netip.MustParsePrefix(tt.peers)}}}
		if got := closesToAll(closedFamily(&tt.to, netip.MustParseAddr(tt.own), admitted), netip.MustParseAddrPort(tt.dialed)); got != tt.closed {
			t.Errorf("%s with the peers %s: %s is closed = %t", tt.own, tt.peers, tt.dialed, got)
		}
	}
}
