package intercept

import (
	"net/netip"

	"github.com/ztmesh/ztmesh/identity/names"
)

// Probes makes a connection to a destination outside the mesh succeed only if that destination has answered the
// application's SYN. The application otherwise gets the error that it would get without the rules.
type Probes struct {
	// SkippedPorts lists the ports whose connections are redirected at once, because the proxy may reach their
	// destinations by a route that the application lacks.
	SkippedPorts []uint16 `json:",omitempty"`
	// SkippedRanges is like SkippedPorts for ranges of ports.
	SkippedRanges names.PortSet `json:",omitempty"`
}

// ProbeFromPod makes a pod's rules treat the connections to the given destinations as in Probes, for PodAllowanceTime. If
// enabled is false, it reverts that. It must be called as the sidecar's user.
func ProbeFromPod(destinations []netip.AddrPort, enabled bool) error {
	if len(destinations) == 0 {
		return nil
	}
	c := skipProbe
	if err := c.send(noArgument); err != nil { // older rules would let the commands leave the pod
		return err
	}
	if enabled {
		c = requireProbe
	}
	for _, to := range destinations {
		if err := (Range{Addresses: netip.PrefixFrom(to.Addr(), to.Addr().BitLen()), Port: to.Port()}).send(c, c); err != nil {
			return err
		}
	}
	return nil
}
