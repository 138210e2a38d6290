package intercept

import (
	"fmt"
	"net/netip"
)

// StandIn is the source address that an application sees if a connection from Envoy has no usable caller address,
// such as a health check. StandIn6 is the equivalent for connections over IPv6. Neither address is assigned to an
// interface, and neither is used by cloud metadata services or common Kubernetes components.
var (
	StandIn  = netip.MustParseAddr("169.254.122.116")
	StandIn6 = netip.MustParseAddr("fd7a:746d:6573:68::1")
)

// StandInFor returns the stand-in address in the IP family of an application's address.
func StandInFor(application netip.Addr) netip.Addr {
	if application.Is6() {
		return StandIn6
	}
	return StandIn
}

// Announce tells a pod's rules the address at which an application listens. It must be called as the sidecar's
// user, and needs no capability. It returns an error if the loaded rules do not support announcements.
//
// An announcement is an empty UDP datagram to the application's address and port. The rules record its
// destination and then drop it, which the sender observes as EPERM.
func Announce(application netip.AddrPort) error {
	if err := command(0).send(application); err != nil {
		return fmt.Errorf("announce %s to the pod's rules: %w", application, err)
	}
	return nil
}
