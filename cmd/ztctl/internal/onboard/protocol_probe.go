package onboard

import (
	"context"
	"net"
	"net/netip"
	"slices"
	"time"

	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/internal/net/protoprobe"
)

// Probe connects to the selected listeners whose protocol is uncertain, and sets their Observed field. It waits for
// each response for at most the given time.
func Probe(ctx context.Context, listeners []Listener, h HostOptions, wait time.Duration) {
	var group errgroup.Group
	group.SetLimit(16)
	for i, l := range listeners {
		if h.Selects(l) && l.port().guess != "" {
			group.Go(func() error {
				listeners[i].Observed = observe(ctx, l.local(), wait)
				return nil
			})
		}
	}
	_ = group.Wait() // the functions return no errors
}

// local returns the address at which this host reaches the listener.
func (l Listener) local() string {
	a := l.Address.Addr()
	if a == netip.IPv4Unspecified() {
		a = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	} else if a.IsUnspecified() {
		a = netip.IPv6Loopback()
	}
	return netip.AddrPortFrom(a, l.Address.Port()).String()
}

// observe returns the protocol of a port, or "" if the responses do not show it.
func observe(ctx context.Context, address string, wait time.Duration) string {
	p := protoprobe.Prober{Wait: wait, Dial: func(ctx context.Context) (net.Conn, error) { return new(net.Dialer).DialContext(ctx, "tcp", address) }}
	switch p.Greeting(ctx) {
	case protoprobe.HTTP2:
		return protocolHTTP2 // a gRPC server, or another server that speaks only HTTP/2
	case protoprobe.SSH, protoprobe.ServerFirst:
		return serverFirst
	}
	switch speaks := p.Protocols(ctx); {
	case len(speaks) > 1, slices.Contains(speaks, protoprobe.TLS):
		return protocolTCP
	case slices.Contains(speaks, protoprobe.HTTP):
		return protocolHTTP
	case slices.Contains(speaks, protoprobe.HTTP2):
		return protocolHTTP2
	}
	return ""
}
