package hostnet

import (
	"net/netip"
	"os"
	"slices"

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
func (p *PodEgress) Unproxied() []xds.Outgoing {
	p.mu.Lock()
	to := p.to
	p.mu.Unlock()
	if to == nil || !to.Sorts {
		return nil
	}
	verdict := xds.VerdictPassed
	if to.RefuseUDP {
		verdict = xds.VerdictRefused
	}
	// Programs briefly connect a socket to find their own address, and send nothing.
	peers := slices.DeleteFunc(p.udpPeers.filter(udpPeers(uint32(os.Getuid()))), func(peer netip.AddrPort) bool {
		return peer.Port() == 53 || slices.ContainsFunc(to.UDPDestinations, func(d xds.UDPDestination) bool { return d.Port == peer.Port() && d.Addresses.Contains(peer.Addr()) })
	})
	return outgoing(peers, verdict, xds.DialedUDP)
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
