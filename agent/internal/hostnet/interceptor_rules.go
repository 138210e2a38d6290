package hostnet

import (
	"maps"
	"net/netip"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/xds"
)

// rules returns the rules for a configuration.
func (i *Interceptor) rules(to *xds.Intercepted) intercept.Rules {
	r := i.base
	if !to.Calls {
		r.Users = nil
	}
	r.Virtual, r.Isolation, r.DNS = to.Virtual, i.isolation(to), i.resolver.rules()
	i.setTargets(&r, to)
	r.EnvoyLifeline = i.envoyLifeline()
	r.Datagrams, r.RecordsUDP, r.Probes = datagrams(to), to.All && to.Sorts, probes(to)
	r.Excepted, r.NotListening = i.exceptedPorts(to), i.closedPorts()
	if to.Calls {
		r.Checked = i.checker.destinations()
	}
	r.Applications = addressesOnly(to.Served, i.applied.Applications)
	i.apps.addTo(&r)
	i.addClosedFamily(&r, to)
	i.further.addTo(&r, i.apps, to.ListsIPv4 || to.ListsIPv6)
	return r
}

// setTargets sets the redirect targets of the rules to the ports on which Envoy is actually listening. A listener
// that Envoy lacks keeps its nominal port and is marked as down, because another program may be using that port.
func (i *Interceptor) setTargets(r *intercept.Rules, to *xds.Intercepted) {
	target := func(listener string, address netip.Addr, nominal uint16) netip.AddrPort {
		at, ok := i.ports.outbound(listener, netip.AddrPortFrom(address, nominal))
		if !ok && !slices.Contains(r.Down, at) {
			r.Down = append(r.Down, at)
		}
		return at
	}
	if to.Calls {
		r.HTTP, r.TCP = target(xds.OutboundHTTP, i.egress, xds.EgressPort), target(xds.VirtualListener, i.egress, to.TCP)
		r.ByAddress, r.Peers = to.ByAddress, i.peers
	}
	if slices.ContainsFunc(r.Peers, func(p netip.AddrPort) bool { return p.Addr().Is6() }) {
		r.TCP6 = target(xds.VirtualListener, netip.IPv6Loopback(), to.TCP).Port()
	}
	if to.All {
		r.Other = target(xds.OtherListener, i.egress, to.Other)
	}
	// Unless the proxy classifies egress, it lacks the listener if it refuses other destinations, so connections are rejected.
	if to.Refuse || to.All && to.Sorts {
		r.Other6, r.PassOther6 = target(xds.OtherListener, netip.IPv6Loopback(), to.Other).Port(), !to.Refuse
	}
	if to.Sorts {
		r.External = &intercept.External{
			Target: target(xds.OtherListener, i.egress, to.Other), Target6: target(xds.OtherListener, netip.IPv6Loopback(), to.Other).Port(),
			Addresses: i.external.redirected(), Ranges: externalRanges(to), PortRanges: portRanges(to), Unresolved: to.Nobody,
		}
	}
	r.Served, r.FirewallPorts = map[uint16]uint16{}, map[uint16]uint16{}
	for _, served := range slices.Sorted(maps.Keys(to.Served)) {
		nominal := to.Served[served]
		if actual := i.ports.inbound[nominal]; actual != 0 && to.Served[actual] == 0 {
			r.Served[served] = actual
			i.listenerOf.Store(served, actual)
		} else {
			i.listenerOf.LoadOrStore(served, uint16(0))
			r.Served[served], r.Down = nominal, append(r.Down, netip.AddrPortFrom(netip.IPv4Unspecified(), nominal))
		}
		// In name mode, firewall rules that were written for earlier releases keep working.
		if r.FirewallPorts[served] = nominal; to.ByAddress {
			r.FirewallPorts[served] = served
		}
	}
}

// externalRanges returns the destinations of the external services that applications call by address.
func externalRanges(to *xds.Intercepted) (ranges []intercept.Range) {
	for _, s := range to.External {
		for _, addresses := range s.Addresses {
			for _, port := range s.Ports {
				ranges = append(ranges, intercept.Range{Addresses: addresses, Port: port})
			}
		}
	}
	return ranges
}

// portRanges returns the port ranges of the external services. All hosts with ranges share one set of addresses, so the
// rules may also redirect a host's connections to the ranges of another host. The proxy passes those on.
func portRanges(to *xds.Intercepted) (ranges []intercept.PortRange) {
	add := func(addresses netip.Prefix, ports names.PortSet) {
		for _, r := range ports {
			ranges = append(ranges, intercept.PortRange{Addresses: addresses, First: r.First, Last: r.Last})
		}
	}
	var ofHosts []names.PortRange
	for _, s := range to.External {
		if len(s.Hosts) > 0 {
			ofHosts = append(ofHosts, s.PortRanges...)
		}
		for _, addresses := range s.Addresses {
			add(addresses, s.PortRanges)
		}
	}
	add(netip.Prefix{}, names.NewPortSet(nil, ofHosts...))
	return ranges
}

// withoutLearned returns the rules without the addresses of external hosts, which the table receives separately.
func withoutLearned(r intercept.Rules) intercept.Rules {
	if r.External != nil {
		external := *r.External
		external.Addresses, r.External = nil, &external
	}
	return r
}

// datagrams returns the restrictions for protocols other than TCP, or nil if there are none.
func datagrams(to *xds.Intercepted) *intercept.Datagrams {
	if !to.RefuseUDP {
		return nil
	}
	out := &intercept.Datagrams{}
	for _, d := range to.UDPDestinations {
		out.Allowed = append(out.Allowed, intercept.Range(d))
	}
	return out
}

// probes returns the settings that let passed connections keep their connect errors, or nil if no connection is passed.
func probes(to *xds.Intercepted) *intercept.Probes {
	if !to.All || to.Refuse {
		return nil
	}
	out := &intercept.Probes{}
	for _, s := range to.External {
		if s.Granted && s.Indirect && len(s.Hosts) > 0 { // an SNI or a Host can select the service at any address
			out.SkippedPorts = append(out.SkippedPorts, s.Ports...)
			out.SkippedRanges = names.NewPortSet(nil, slices.Concat(out.SkippedRanges, s.PortRanges)...)
		}
	}
	return out
}

// isolation returns the settings that keep the host's other workloads away from the application.
func (i *Interceptor) isolation(to *xds.Intercepted) *intercept.Isolation {
	if !to.ByAddress {
		return nil
	}
	out := &intercept.Isolation{Users: i.base.Users, Egress: i.ports.explicit(), RootGroup: groupOfRootProxies()}
	for _, target := range i.fixedTargets() {
		if to.Served[target.Port()] != 0 {
			continue
		}
		if mayListenElsewhere(target) {
			target = netip.AddrPortFrom(netip.IPv4Unspecified(), target.Port())
		}
		out.Targets = append(out.Targets, target)
	}
	return out
}

// fixedTargets returns the fixed TCP addresses at which Envoy reaches the application.
func (i *Interceptor) fixedTargets() (targets []netip.AddrPort) {
	for _, resource := range i.accepted.Resources(xds.ClusterType) {
		var cluster clusterv3.Cluster
		if !strings.HasPrefix(resource.Name, xds.AppCluster("")) || resource.GetResource().UnmarshalTo(&cluster) != nil {
			continue
		}
		for _, locality := range cluster.GetLoadAssignment().GetEndpoints() {
			for _, e := range locality.GetLbEndpoints() {
				if at, ok := envoyproc.AddrPort(e.GetEndpoint().GetAddress()); ok {
					targets = append(targets, at)
				}
			}
		}
	}
	slices.SortFunc(targets, netip.AddrPort.Compare)
	return slices.Compact(targets)
}

// mayListenElsewhere reports whether the application at a target address may also be reachable on the host's other
// addresses. A target such as 127.0.0.2:9000 usually means that another workload uses 127.0.0.3:9000.
func mayListenElsewhere(target netip.AddrPort) bool {
	if a := target.Addr(); a == netip.IPv6Loopback() || a == netip.AddrFrom4([4]byte{127, 0, 0, 1}) {
		return true
	}
	sockets, err := ListeningSockets()
	return err != nil || slices.ContainsFunc(sockets, func(s Socket) bool {
		return s.Address.Port() == target.Port() && !s.Address.Addr().IsLoopback()
	})
}

// exceptedPorts returns the served ports that have a plaintext Exception, in ascending order. It also records them for
// watchClosedPorts.
func (i *Interceptor) exceptedPorts(to *xds.Intercepted) []uint16 {
	var ports []uint16
	var named []exceptedPort
	for listener := range i.ports.byName {
		name, inbound := strings.CutPrefix(listener, xds.InboundListener(""))
		if !inbound || !xds.HasMarks(i.accepted.Resource(xds.ExtensionType, xds.MarksName(i.base.Workload, name)).GetResource()) {
			continue
		}
		nominal := i.nominalPort(listener)
		for served, p := range to.Served {
			if p == nominal {
				ports, named = append(ports, served), append(named, exceptedPort{name, served})
			}
		}
	}
	slices.SortFunc(named, func(a, b exceptedPort) int { return strings.Compare(a.name, b.name) })
	i.excepted.Store(&named)
	slices.Sort(ports)
	return ports
}

// addressesOnly finds applications that listen only on a specific IPv4 address of this host, and returns a
// map from port to address. The map is needed when Envoy connects to applications over loopback, because the
// interception rules must then redirect those connections to these addresses. When applications see their
// callers' addresses, AppTracker does this job instead.
//
// The "before" parameter is the map that the previous call returned. A port on which nothing is listening keeps
// the address that it had in the previous map.
func addressesOnly(ports map[uint16]uint16, before map[uint16]netip.Addr) map[uint16]netip.Addr {
	if len(ports) == 0 {
		return nil
	}
	found, onLoopback := map[uint16]netip.Addr{}, map[uint16]bool{}
	for port, address := range before {
		if _, served := ports[port]; served {
			found[port] = address
		}
	}
	sockets, _ := ListeningSockets() // on error, keep the previous addresses
	for _, s := range sockets {
		if _, served := ports[s.Address.Port()]; !served {
			continue
		}
		if a := s.Address.Addr(); a.IsUnspecified() || a.IsLoopback() {
			onLoopback[s.Address.Port()] = true
		} else if a.Is4() {
			found[s.Address.Port()] = a
		}
	}
	for port := range onLoopback {
		delete(found, port)
	}
	return found
}
