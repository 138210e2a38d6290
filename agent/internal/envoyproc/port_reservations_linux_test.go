package envoyproc

import (
	"io"
	"net"
	"net/netip"
	"slices"
	"sync"
	"testing"
)

// TestReservePort checks that agents that compete for overlapping addresses never both get a reservation.
func TestReservePort(t *testing.T) {
	won := 0
	for range 500 {
		l, err := net.Listen("tcp4", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		at := l.Addr().(*net.TCPAddr).AddrPort()
		if socket, err := reservePort(binding{at: at}, true); err == nil {
			socket.Close()
			t.Fatal("a reservation has joined an exclusive listener")
		}
		l.Close()
		sockets := make([]io.Closer, 4)
		var agents sync.WaitGroup
		for i := range sockets {
			address := []netip.Addr{at.Addr(), netip.IPv4Unspecified()}[i%2]
			agents.Go(func() { sockets[i], _ = reservePort(binding{at: netip.AddrPortFrom(address, at.Port())}, false) })
		}
		agents.Wait()
		if sockets = slices.DeleteFunc(sockets, func(s io.Closer) bool { return s == nil }); len(sockets) > 1 {
			t.Fatalf("%d agents have reserved port %d", len(sockets), at.Port())
		}
		for _, socket := range sockets {
			won++
			if l, err := net.Listen("tcp4", at.String()); err == nil {
				l.Close()
				t.Fatal("another program can listen on a reserved port")
			}
			socket.Close()
		}
	}
	if won == 0 {
		t.Error("no agent has ever reserved a port")
	}
}
