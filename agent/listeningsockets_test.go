package agent

import (
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
)

func TestOwnNetwork(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	n, err := ownNetwork()
	want := Socket{Address: netip.MustParseAddrPort(l.Addr().String()), UID: uint32(os.Getuid())}
	if err != nil || n.ID == "" || !slices.Contains(n.Sockets, want) {
		t.Errorf("no %v, or no id, in %v: %v", want, n, err)
	}
}

func TestHostSocketsAreLimited(t *testing.T) {
	var many Network
	for port := range uint16(maxSockets) {
		s := Socket{Address: netip.AddrPortFrom(netip.IPv6Unspecified(), port+1)}
		many.Sockets = append(many.Sockets, s, s, Socket{Address: netip.AddrPortFrom(netip.IPv6Loopback(), port+1)})
	}
	a := &Agent{cfg: Config{Proxyless: true, Network: func() (Network, error) { return many, nil }}}
	if got := a.hostSockets(t.Context()); len(got.Sockets) != maxSockets || got.Truncated {
		t.Errorf("%d sockets, truncated: %v", len(got.Sockets), got.Truncated)
	}
	many.Sockets = append(many.Sockets, Socket{Address: netip.MustParseAddrPort("10.0.0.5:80")})
	if got := a.hostSockets(t.Context()); len(got.Sockets) != maxSockets || !got.Truncated {
		t.Errorf("with one more: %d sockets, truncated: %v", len(got.Sockets), got.Truncated)
	}
}
