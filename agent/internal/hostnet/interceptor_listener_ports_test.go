package hostnet

import (
	"net/netip"
	"testing"
)

// TestOutboundFollowsEnvoy checks the redirect target while Envoy still has the previous egress address.
func TestOutboundFollowsEnvoy(t *testing.T) {
	previous := netip.MustParseAddrPort("127.0.0.2:40000")
	p := envoyPorts{byName: map[string][]netip.AddrPort{"outbound": {previous}}}
	if at, ok := p.outbound("outbound", netip.MustParseAddrPort("127.0.0.3:15001")); !ok || at != previous {
		t.Errorf("got %s and %t, want %s", at, ok, previous)
	}
	if at, ok := p.outbound("outbound", netip.MustParseAddrPort("[::1]:15001")); ok {
		t.Errorf("IPv6 connections are redirected to %s", at)
	}
}
