//go:build !linux

package hostnet

import (
	"context"
	"net"
	"net/netip"
)

func dialAsProxy(ctx context.Context, d *net.Dialer, at netip.AddrPort) (net.Conn, error) {
	return d.DialContext(ctx, "tcp", at.String())
}
