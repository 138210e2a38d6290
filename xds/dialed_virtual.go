package xds

import (
	"net/netip"
	"slices"
	"strconv"
)

// defaultHTTPPort is the port that clients dial for a URL without a port.
const defaultHTTPPort = 80

// addressTarget returns the target for the HTTP calls to a virtual address whose dialed port does not select one
// of the service's ports. The Host of each request then selects among the ports of that service.
func addressTarget(virtual netip.Addr) string { return httpTarget + virtual.String() }

// addVirtualTargets adds the filter state values that map virtual addresses to targets. The last match wins:
//
//  1. A connection is closed by default.
//  2. The lower half of the range has only HTTP services, so a connection to any port is handled as HTTP.
//  3. A service's own ports have their own targets, and so do the ports of external services at Nobody.
func (b *builder) addVirtualTargets() {
	const networkKey, addressKey = "zt.dialed_network", "zt.address_target"
	virtual := netip.MustParsePrefix(b.c.Interception.Virtual)
	lower := netip.PrefixFrom(virtual.Addr(), virtual.Bits()+1).Masked()
	byAddress := loopCluster // the Host selects the service
	if b.c.ByAddress {
		byAddress = httpTarget + "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"
	}
	own := append(stateValues{
		filterStateValue(targetKey, noCluster),
		filterStateValue(addressKey, byAddress),
		filterStateValue(networkKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT("+strconv.Itoa(lower.Bits())+")%"),
		celState(targetKey, "filter_state['"+networkKey+"']==b'"+lower.String()+"'?filter_state['"+addressKey+"']:b''"),
	}, lookupDialed(targetKey, b.nobodyTargets())...)
	addTargets(b, b.catalogs.destinations, len(b.c.Destinations), targetsName, own, func(b *builder) stateValues {
		var entries []lookupEntry
		for _, h := range b.c.virtualHosts() {
			for port, target := range h.targets(b.c.ByAddress) {
				entries = append(entries, lookupEntry{netip.AddrPortFrom(h.address, uint16(port)).String(), target})
			}
		}
		return lookupDialed(targetKey, entries)
	})
}

// targets returns the targets of a service by dialed port. If the mesh routes by name, each target is a cluster.
func (h virtualHost) targets(byAddress bool) map[uint32]string {
	out := map[uint32]string{}
	if byAddress && !h.tcp {
		for _, port := range h.ports[0].Ungranted {
			out[port] = noGrantTarget
		}
	}
	for _, d := range h.ports {
		switch {
		case !d.Protocol.IsHTTP():
		case byAddress:
			out[d.PortNumber] = d.target(d.Cluster())
		case h.tcp:
			out[d.PortNumber], out[defaultHTTPPort] = loopCluster, loopCluster
		}
	}
	// A URL such as http://admin.orders.shop.mesh names its port only in the Host.
	if byAddress && slices.ContainsFunc(h.ports, func(d *Destination) bool { return d.Protocol.IsHTTP() }) {
		out[defaultHTTPPort] = addressTarget(h.address)
		if d := h.defaultPort(); d != nil && d.forwardsConnections() && len(h.ports)+len(d.Ungranted) == 1 {
			out[defaultHTTPPort] = d.target(d.Cluster())
		}
	}
	for _, d := range h.ports {
		if !d.Protocol.IsHTTP() {
			out[d.PortNumber] = d.Cluster()
		}
	}
	return out
}

// defaultPort returns the HTTP port for a request whose dialed port and Host select no port. That is port 80 if
// the service has it, and otherwise the lowest port that the workload may call. The result is nil if the workload
// may not call such a port.
func (h virtualHost) defaultPort() (lowest *Destination) {
	if slices.Contains(h.ports[0].Ungranted, defaultHTTPPort) {
		return nil
	}
	for _, d := range h.ports {
		switch {
		case !d.Protocol.IsHTTP():
		case d.PortNumber == defaultHTTPPort:
			return d
		case lowest == nil || d.PortNumber < lowest.PortNumber:
			lowest = d
		}
	}
	return lowest
}
