package hostnet

import (
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync"
)

// Confine sets whether the pod's outbound traffic is refused because the pod has no Workload.
func (p *Pod) Confine(confined bool) { p.confinement.set(confined) }

// confinement refuses the outbound traffic of a pod without a Workload, if the Mesh lists the pod's namespace in
// refuseWithoutWorkload. The pod's rules keep the setting while the sidecar restarts.
type confinement struct {
	announce func(confined bool) error // intercept.ConfinePod
	log      *slog.Logger

	mu       sync.Mutex // guards the following fields
	confined bool
	failed   bool // the last announcement failed
}

// set confines or releases the pod.
func (c *confinement) set(confined bool) {
	c.mu.Lock()
	defer c.mu.Unlock()
	err := c.announce(confined)
	switch {
	case err != nil && !c.failed:
		c.log.Error("the pod's rules did not follow refuseWithoutWorkload in the Mesh", "refuse", confined, "error", err)
	case confined && !c.confined:
		c.log.Warn("refusing all outbound traffic, because this pod has no Workload and the Mesh lists its namespace in refuseWithoutWorkload",
			"hint", "run \"kubectl describe pod\" to see what to add")
	}
	c.confined, c.failed = confined, err != nil
}

// destination is originalDestination for the passthrough. It fails while the pod is confined, because older rules
// cannot refuse the connections themselves.
func (c *confinement) destination(conn *net.TCPConn) (netip.AddrPort, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.confined {
		return netip.AddrPort{}, errors.New("the pod has no Workload")
	}
	return originalDestination(conn)
}
