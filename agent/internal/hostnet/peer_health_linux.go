package hostnet

import (
	"context"
	"fmt"
	"net"
	"net/netip"
	"os"
	"runtime"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
)

// dialAsProxy opens a connection that the rules treat like one of Envoy. They let root's other connections reach the
// applications on this host directly, so an agent that runs as root opens the socket with the group of root's proxies.
func dialAsProxy(ctx context.Context, d *net.Dialer, at netip.AddrPort) (net.Conn, error) {
	if os.Getuid() == 0 && isOwnAddress(at.Addr()) {
		runtime.LockOSThread()
		defer runtime.UnlockOSThread()
		before, _ := unix.SetfsgidRetGid(envoyproc.RootProxyGroup) // the call reports no errors
		if now, _ := unix.SetfsgidRetGid(-1); now != envoyproc.RootProxyGroup {
			return nil, fmt.Errorf("cannot use the group %d", envoyproc.RootProxyGroup)
		}
		defer func() { _ = unix.Setfsgid(before) }()
	}
	return d.DialContext(ctx, "tcp", at.String())
}

// isOwnAddress reports whether an address may belong to this host.
func isOwnAddress(a netip.Addr) bool {
	conn, err := net.ListenUDP("udp", net.UDPAddrFromAddrPort(netip.AddrPortFrom(a, 0)))
	if err == nil {
		conn.Close()
	}
	return err == nil
}
