package nodeclient

import (
	"context"
	"net"
	"slices"
)

// hostAddresses returns the value of EnrolRequest.HostAddresses. It starts with the addresses from which the host reaches the
// servers, and has no loopback address besides those.
func hostAddresses(ctx context.Context, from string, servers []string) (out []string) {
	const most = 256
	add := func(ip net.IP) {
		if ip != nil && len(out) < most && !slices.Contains(out, ip.String()) {
			out = append(out, ip.String())
		}
	}
	add(net.ParseIP(from))
	for _, server := range servers {
		if conn, err := (&net.Dialer{Timeout: connectTimeout}).DialContext(ctx, "udp", server); err == nil { // sends no packet
			add(conn.LocalAddr().(*net.UDPAddr).IP)
			_ = conn.Close() // nothing was written
		}
	}
	all, _ := net.InterfaceAddrs() // the source addresses are normally enough
	for _, a := range all {
		if n, ok := a.(*net.IPNet); ok && n.IP.IsGlobalUnicast() {
			add(n.IP)
		}
	}
	return out
}
