package xds

import (
	"net/netip"
	"slices"
)

// Routed describes what a proxy does with an intercepted connection to a virtual address. The zero value means that
// the proxy closes the connection or responds with a 403.
type Routed struct {
	To     *Destination // the destination that receives the call, or nil
	ByHost bool         // the Host header selects the service, as it does on EgressPort
}

// VirtualAddress returns the virtual address of the service with the given number, or the zero Addr if the range is
// too small. The tcp parameter is true for a service that has a TCP port. The number 0 yields the address of the
// names that belong to no service that the caller may call.
func VirtualAddress(virtual netip.Prefix, number uint32, tcp bool) netip.Addr {
	return virtualAddress(virtual, number, tcp)
}

// Resolve returns the virtual address with which the workload's agents respond to a query for a service's name.
func (c *Config) Resolve(name string) (netip.Addr, bool) {
	for _, h := range c.virtualHosts() {
		if slices.Contains(h.names, name) {
			return h.address, true
		}
	}
	return netip.Addr{}, false
}

// HasName reports whether a lowercase host name is one of the destination's names.
func (d *Destination) HasName(name string) bool { return slices.Contains(d.names(), name) }

// RouteVirtual returns the route of a call to a virtual address. The host parameter is the request's Host header in
// lowercase and without a port. The transparent parameter is the proxy's Features.Transparent.
func (c *Config) RouteVirtual(dialed netip.AddrPort, host string, transparent bool) Routed {
	byAddress := c.ByAddress && transparent
	hosts := c.virtualHosts()
	at := slices.IndexFunc(hosts, func(h virtualHost) bool { return h.address == dialed.Addr() })
	if at < 0 {
		virtual, err := netip.ParsePrefix(c.Interception.Virtual)
		return Routed{ByHost: err == nil && !byAddress && netip.PrefixFrom(virtual.Addr(), virtual.Bits()+1).Contains(dialed.Addr())}
	}
	h := hosts[at]
	target, listed := h.targets(byAddress)[uint32(dialed.Port())]
	switch {
	case !listed && h.tcp, target == noGrantTarget:
		return Routed{}
	case target == loopCluster, !listed && !byAddress:
		return Routed{ByHost: true}
	}
	byPort := listed && target != addressTarget(h.address)
	for _, d := range h.ports {
		if byPort && d.target(d.Cluster()) == target || !byPort && d.Protocol.IsHTTP() && d.HasName(host) {
			return Routed{To: d}
		}
	}
	return Routed{To: h.defaultPort()}
}

// Targets of intercepted connections. See targetsName for how a proxy uses a target.
const (
	httpTarget    = "http/"                    // starts every target that selects the HTTP filter chain
	noGrantTarget = httpTarget + ReasonNoGrant // has no virtual host of its own, so every request gets a 403
)

// clusterIPsChain is the filter chain for calls to ClusterIPs in a pod that loads ports on demand. See clusterIPsName.
const clusterIPsChain = podOutbound + "/services"
