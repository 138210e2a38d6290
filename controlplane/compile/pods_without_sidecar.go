package compile

import (
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// AddPermits adds a permit to a workload's configuration for each destination that has a plaintext Exception at
// the given time. A permit lets the proxies within the Exception's peers call the destination's pods that have no
// sidecar. No proxy protects those pods, so the permit covers no proxy while the workload is blocked or its grants
// are inactive. A gateway gets no permits, because only the callee's proxy authorizes the gateway's clients.
func AddPermits(c *xds.Config, ix *policy.Index, now time.Time) {
	if !c.ByAddress || c.Gateway != nil {
		return
	}
	var excepted map[string]bool // nil for a short list, which is cheaper to look up than to list the Exceptions
	if len(c.Destinations) > maxShortList {
		excepted = map[string]bool{}
		for _, p := range ix.PlaintextPorts(now) {
			excepted[p.Workload.String()] = true
		}
		if len(excepted) == 0 {
			return
		}
	}
	for i := range c.Destinations {
		d := &c.Destinations[i]
		if d.ID == "" || excepted != nil && !excepted[d.Service] {
			continue // each member of a Service is a destination too
		}
		callee, _ := spec.ParseRef(d.Service, "") // valid, because it comes from the index
		var permit xds.Permit
		for _, e := range ix.Plaintext(callee, d.Port) {
			if now.Before(e.Until) {
				permit.Peers = append(permit.Peers, e.CIDRs...)
			}
		}
		if permit.Peers == nil {
			continue
		}
		if !ix.Admits(callee, d.Port, c.ID, now) {
			permit.Peers = nil
		}
		permit.Name, permit.ID, permit.Port = xds.PermitName(d.Service, d.PortNumber), d.ID, d.Port
		c.Permits = append(c.Permits, permit)
	}
}
