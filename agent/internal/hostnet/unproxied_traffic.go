package hostnet

import (
	"net/netip"
	"os"
	"slices"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/xds"
)

// Unproxied returns the traffic that has recently left the host, or tried to, and that Envoy has not seen: UDP packets, and
// connects that have failed. Call it periodically, from one goroutine.
func (i *Interceptor) Unproxied() []xds.Outgoing {
	return slices.Concat(
		outgoing(i.table.RefusedUDP(), xds.VerdictRefused, xds.DialedUDP),
		outgoing(i.table.PassedUDP(), xds.VerdictPassed, xds.DialedUDP),
		outgoing(i.unanswered.filter(i.table.Unanswered()), xds.VerdictPassed, xds.DialedTCP), // a new probe may still get its answer
	)
}

// Unproxied is like Interceptor.Unproxied for a pod. A sidecar cannot read the pod's rules, so the result has only the
// destinations of the application's connected UDP sockets.
func (p *PodEgress) Unproxied() (all []xds.Outgoing) {
	p.mu.Lock()
	to := p.to
	p.mu.Unlock()
	if to == nil || !to.Sorts {
		return nil
	}
	// Programs briefly connect a socket to find their own address, and send nothing.
	for _, peer := range p.udpPeers.filter(udpPeers(uint32(os.Getuid()))) {
		verdict := xds.VerdictPassed
		if d := datagrams(to); d != nil && !slices.ContainsFunc(d.Allowed, func(r intercept.Range) bool { return r.Port == peer.Port() && r.Addresses.Contains(peer.Addr()) }) {
			verdict = xds.VerdictRefused
		}
		if peer.Port() != 53 {
			all = append(all, outgoing([]netip.AddrPort{peer}, verdict, xds.DialedUDP)...)
		}
	}
	return all
}

func outgoing(destinations []netip.AddrPort, verdict, protocol string) (all []xds.Outgoing) {
	for _, to := range destinations {
		all = append(all, xds.Outgoing{Verdict: verdict, Address: to.Addr().Unmap(), Port: to.Port(), Protocol: protocol})
	}
	return all
}

// lasting holds the previous list of a series.
type lasting map[netip.AddrPort]bool

// filter returns the destinations that were also in the previous call's list.
func (l *lasting) filter(destinations []netip.AddrPort) []netip.AddrPort {
	previous := *l
	*l = lasting{}
	for _, to := range destinations {
		(*l)[to] = true
	}
	return slices.DeleteFunc(destinations, func(to netip.AddrPort) bool { return !previous[to] })
}
