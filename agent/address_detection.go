package agent

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"syscall"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// missingAddressError is returned when the configured address is not assigned to this host.
type missingAddressError struct{ address string }

func (e *missingAddressError) Error() string {
	return fmt.Sprintf("%s is not assigned to this machine yet (available addresses: %s); if peers reach this "+
		"machine at a different address, pass that address to ztagent with --address",
		e.address, strings.Join(localAddresses(), ", "))
}

// isLocal reports whether the given IP address is assigned to this host. It tries to listen on the address,
// and returns false only if that fails with EADDRNOTAVAIL. After any other error, it assumes that the address
// is assigned.
func isLocal(address string) bool {
	l, err := net.ListenPacket("udp", net.JoinHostPort(address, "0"))
	if err != nil {
		return !errors.Is(err, syscall.EADDRNOTAVAIL)
	}
	_ = l.Close() // nothing was written, so the error is irrelevant
	return true
}

// localAddresses returns this host's addresses that peers could dial, for use in an error message.
func localAddresses() []string {
	var out []string
	all, _ := net.InterfaceAddrs() // on error, the message omits the addresses
	for _, a := range all {
		if n, ok := a.(*net.IPNet); ok && n.IP.IsGlobalUnicast() {
			out = append(out, n.IP.String())
		}
	}
	if len(out) == 0 {
		return []string{"loopback only"}
	}
	return out
}

// waitForAddress waits until this host has the IP address that the operator configured for the instance.
// During boot, the agent may start before the address is assigned.
func (a *Agent) waitForAddress(ctx context.Context, r datadir.Record) error {
	for n := 0; r.BindAddress && !isLocal(r.Address); n++ {
		if n%60 == 0 { // log every 30 seconds
			a.log.Error("waiting for the address", "error", &missingAddressError{r.Address})
		}
		if err := wait.Sleep(ctx, firstRetry); err != nil {
			return err
		}
	}
	return nil
}

// sourceAddress returns the source address that this host uses to reach the servers. It prefers the
// instance's existing address, which is passed in the "current" parameter. It returns the existing address in
// any of these cases:
//   - The existing address is a loopback address.
//   - The existing address is still the source address for at least one server.
//   - This host has no route to any server.
func sourceAddress(ctx context.Context, current string, servers []string) string {
	networks := []string{"udp4", "udp6"}
	currentIP, err := netip.ParseAddr(current)
	switch {
	case err != nil:
	case currentIP.IsLoopback():
		return current
	default:
		if currentIP.Is6() {
			slices.Reverse(networks)
		}
		if isLocal(current) { // do not switch to the other IP version
			networks = networks[:1]
		}
	}
	for _, network := range networks {
		first := ""
		for _, server := range servers {
			from, err := routeSource(ctx, network, server)
			switch {
			case err != nil || !from.IsGlobalUnicast():
			case from == currentIP:
				return current
			case first == "":
				first = from.String()
			}
		}
		if first != "" {
			return first
		}
	}
	return current // no server is routable at the moment
}

// routeSource returns the source address that the kernel would choose to reach server. It sends no packets.
func routeSource(ctx context.Context, network, server string) (netip.Addr, error) {
	conn, err := (&net.Dialer{}).DialContext(ctx, network, server)
	if err != nil {
		return netip.Addr{}, err
	}
	defer conn.Close()
	from, err := netip.ParseAddrPort(conn.LocalAddr().String())
	return from.Addr().Unmap(), err
}

// bindAddress returns the source address for connections to servers, or "" to let the kernel choose. It
// returns "" if no address was configured, or if the configured address is not currently assigned to this
// host.
func bindAddress(r datadir.Record) string {
	if r.BindAddress && isLocal(r.Address) {
		return r.Address
	}
	return ""
}
