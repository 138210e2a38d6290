package agent

import (
	"context"
	"errors"
	"log/slog"
	"net"
	"net/netip"
	"sync"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
)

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

// followRenewal confines an enrolled pod that has lost its Workload, given the result of a renewal. The servers send
// such a pod no more configuration, so its Envoy would keep passing whatever the Workload last permitted.
func (a *Agent) followRenewal(ctx context.Context, err error) {
	if err == nil {
		a.podEgress.admitted()
	} else if _, refused := errors.AsType[*nodeclient.RefusedError](err); refused && a.podEgress != nil {
		if found, err := a.findWorkload(ctx); err == nil && found.Workload != a.instance.Load().Workload {
			a.podEgress.rejected(found.Refuse)
		}
	}
}

// admitted ends the pod's confinement as soon as its Workload's settings are in effect. Call it when a server has accepted
// the instance. It does nothing if p is nil, as it is outside a pod.
func (p *podEgress) admitted() {
	if p == nil {
		return
	}
	p.mu.Lock()
	p.release = true
	p.mu.Unlock()
	_ = p.update() // run logs the error
}

// rejected applies the Mesh's setting to a pod that has lost its Workload.
func (p *podEgress) rejected(refuse bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.release = false
	p.confinement.set(refuse)
}
