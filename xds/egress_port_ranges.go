package xds

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/wellknown"
)

// A service with port ranges has one cluster for each host entry, which carries the connections to all of its ports. An
// endpoint has a fixed port, so the cluster leads to an internal listener that takes the port from dialedPortKey.
// Wildcards and addresses use their reachListener for that.
//
// Protocols such as FTP need all connections to reach the same server. The only endpoint of an exact host therefore names
// the host's lowest address, which does not depend on the order of a DNS response. Envoy's DNS cache cannot make that
// choice, because it resolves a name separately for each port. It serves only a host with one address in each IP family,
// for which it tries IPv4 and then IPv6:
//
//	cluster → firstAddressListener → the lowest address
//	        → dualStackListener    → the DNS cache
//
// The lowest address has no fallback. A composite cluster cannot add one, because a TCP proxy counts an attempt only
// after it has chosen the host.

const (
	dialedPortKey    = "zt.dialed_port"
	dialedPortFormat = "%FILTER_STATE(" + dialedPortKey + ":PLAIN)%"

	// rangesSuffix ends the names of the variants of shared listeners that connect to the dialed port.
	rangesSuffix = "/ranges"
)

// portFormat returns the format of the destination port in an internal listener that the service's clusters lead to.
// The result is part of the filter chains of reachListener, so adding the first range or removing the last one drains them.
func (e *Egress) portFormat() string {
	if e.hasPortRanges() {
		return dialedPortFormat
	}
	return tunnelPort
}

// sharePort returns the filter state value that passes a port on to the next internal listener, given the port's format.
func sharePort(format string) *setstatev3.FilterStateValue {
	return shared(filterStateValue(dialedPortKey, format))
}

// shareDialedPort returns the filter state values that pass the dialed port on, if any service needs it.
func (b *builder) shareDialedPort() []*setstatev3.FilterStateValue {
	if slices.ContainsFunc(b.c.Egress, func(e Egress) bool { return e.hasPortRanges() }) ||
		slices.ContainsFunc(b.c.Forwarded(), func(s ForwardedService) bool { return s.hasPortRanges() }) {
		return []*setstatev3.FilterStateValue{sharePort("%DOWNSTREAM_LOCAL_PORT%")}
	}
	return nil
}

// portIn returns the CEL expression that reports whether the result of another expression is in one of the ranges.
func portIn(port string, ranges ...names.PortRange) string {
	var conditions []string
	for _, r := range ranges {
		conditions = append(conditions, fmt.Sprintf("%[1]s>=%[2]d&&%[1]s<=%[3]d", port, r.First, r.Last))
	}
	return "(" + strings.Join(conditions, "||") + ")"
}

// authorityPortIn matches the requests whose authority has a port in one of the ranges. The host contains a colon only
// within brackets, so that no other text can be mistaken for the port.
func authorityPortIn(ranges names.PortSet) *routev3.HeaderMatcher {
	var patterns []string
	for _, r := range ranges {
		for next, last := int(r.First), int(r.Last); next <= last; {
			size, digits := 1, 0 // of the largest aligned block of numbers that starts at next
			for next > 0 && next%(size*10) == 0 && next+size*10-1 <= last {
				size, digits = size*10, digits+1
			}
			first := next / size
			blocks := min(10-first%10, (last+1-next)/size)
			prefix := strings.TrimPrefix(fmt.Sprint(first/10), "0")
			patterns = append(patterns, fmt.Sprintf("%s[%d-%d]%s", prefix, first%10, first%10+blocks-1, strings.Repeat("[0-9]", digits)))
			next += blocks * size
		}
	}
	return headerMatches(":authority", `([^:]*|\[[^\]]*\]):(`+strings.Join(patterns, "|")+")")
}

func firstAddressListener(service string) string { return "out/reach/" + service + "/first" }

func dualStackListener(service string) string { return "out/reach/" + service + "/dual-stack" }

// firstAddressEndpoint returns the only endpoint of an exact host of a service with port ranges. Its hostname lists all
// addresses, of which there must be at least one.
func firstAddressEndpoint(cluster string, addresses []netip.Addr) *endpointv3.LocalityLbEndpoints {
	listener := firstAddressListener(externalServiceOf(cluster))
	if len(addresses) == 2 && addresses[0].Is4() != addresses[1].Is4() {
		listener = dualStackListener(externalServiceOf(cluster))
	}
	var all []string
	for _, a := range addresses {
		all = append(all, a.String())
	}
	group := internalAssignment(cluster, listener, slices.MinFunc(addresses, netip.Addr.Compare).String(), 0).Endpoints[0]
	group.LbEndpoints[0].GetEndpoint().Hostname = strings.Join(all, ",")
	return group
}

// throughFirstAddress adapts the cluster of an exact host to the endpoint from firstAddressEndpoint.
func (b *builder) throughFirstAddress(c *clusterv3.Cluster, o externalServer) {
	if !b.host.InternalListeners {
		b.throughOwnListener(c, noCluster, o) // leaves the cluster without endpoints
		return
	}
	b.connectInternally(c)
	c.ConnectTimeout = durationpb.New(tunnelTimeout)
}

// firstAddressResources builds the listeners and clusters behind firstAddressEndpoint, if the service needs them.
func (b *builder) firstAddressResources(e *Egress) {
	direct := func(host string) bool { return !isWildcard(host) && !b.c.ForwardProxy.covers(host) }
	if !e.hasPortRanges() || !b.host.InternalListeners || !slices.ContainsFunc(e.Hosts, direct) {
		return
	}
	cluster := func(suffix string) *clusterv3.Cluster {
		return b.directCluster(ExternalCluster(e.Service, "*+"+suffix), externalServer{plaintext: true, protocol: TCP})
	}
	listen := func(name string, c *clusterv3.Cluster, filters ...*listenerv3.Filter) {
		l := makeInternal(newListener(name))
		l.FilterChains = []*listenerv3.FilterChain{{Name: name, Filters: append(filters, b.reachProxy(c.Name))}}
		b.addListener(l, 0, true)
		b.add(c.Name, c)
	}
	first, dualStack := cluster("first"), cluster("dual-stack")
	useOriginalDestination(first)
	listen(firstAddressListener(e.Service), first, b.connectionState(forEnvoy(filterStateValue(originalDestinationKey, tunnelHostFormat+":"+dialedPortFormat))))
	b.resolveHosts(dualStack, e)
	name := dualStackListener(e.Service)
	listen(name, dualStack, b.connectionState(forEnvoy(filterStateValue(dynamicPortKey, dialedPortFormat))), b.lookupFilter(e, name))
}

// ruleInRange returns the rule for a port, if one of the given rules for port ranges has that port. The first one wins.
func ruleInRange(rules []classifierRule, port uint32) (classifierRule, bool) {
	for _, r := range rules {
		if r.port = port; r.PortRanges.Contains(port) {
			return r, true
		}
	}
	return classifierRule{}, false
}

// matchingRanges returns the rules for port ranges that apply to a host entry, from the most to the least specific.
func (h hostRules) matchingRanges(host string) []classifierRule {
	out := slices.Clone(h[host].ranges)
	for i := range host {
		if host[i] == '.' && host[:i] != "*" {
			out = append(out, h["*"+host[i:]].ranges...)
		}
	}
	return out
}

// clientFirstRanges returns the ports in the ranges of the eligible rules on which a client may start with an SNI.
func (h hostRules) clientFirstRanges(eligible func(classifierRule) bool) names.PortSet {
	var ranges []names.PortRange
	for _, rules := range h {
		for _, r := range rules.ranges {
			if !r.ServerFirst && eligible(r) {
				ranges = append(ranges, r.PortRanges...)
			}
		}
	}
	return names.NewPortSet(nil, ranges...).Without(names.NewPortSet(wellknown.ServerFirstPorts()))
}

// contestedInRanges returns the CEL condition under which an SNI can take a call from an address range because a host has
// the dialed port in a port range, or "" if that cannot happen. The condition is false if the dialed name allows the call,
// so that a data connection to a known host is not delayed.
func (b *builder) contestedInRanges(rules hostRules) string {
	ports := rules.clientFirstRanges(func(classifierRule) bool { return true })
	var services []string
	for i := range b.c.Egress {
		if e := &b.c.Egress[i]; len(e.Addresses) > 0 && !e.ServerFirst && ports.Intersect(names.NewPortSet(e.ports(), e.PortRanges...)) != nil {
			services = append(services, e.Service)
		}
	}
	if services == nil {
		return ""
	}
	return rangeGranted() + "&&" + portIn("destination.port", ports...) + "&&" + selected(inspectionField) + "==''&&" +
		fieldOf(rangeKey, serviceField) + " in ['" + strings.Join(services, "','") + "']"
}

// selectInRanges returns the filter state values that set the selection if the name in the given key matches a host entry
// and the dialed port is in one of that entry's ranges.
func (b *builder) selectInRanges(rules []classifierRule, nameKey string) (values []*setstatev3.FilterStateValue) {
	for _, r := range rules {
		matches := stateText(nameKey) + "=='" + r.host + "'"
		if isWildcard(r.host) {
			matches = stateText(nameKey) + ".endsWith('" + r.host[1:] + "')"
		}
		values = append(values, b.computed(selectionKey, portIn("destination.port", r.PortRanges...)+"&&"+matches+"?'"+r.selection(b.c).String()+"':''"))
	}
	return values
}

// lookupDialedRanges returns the filter state values that set dialedNameKey for the entries of DialedNames that have a
// range of ports. The keys of the inner maps are addresses.
func lookupDialedRanges(hosts map[names.PortRange]map[string]string) (values []*setstatev3.FilterStateValue) {
	const addressKey, perExpression = "zt.dialed_address", 256
	if len(hosts) == 0 {
		return nil
	}
	var ranges []names.PortRange
	for r := range hosts {
		ranges = append(ranges, r)
	}
	slices.SortFunc(ranges, func(a, b names.PortRange) int { return strings.Compare(a.String(), b.String()) })
	values = append(values, filterStateValue(addressKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"))
	for _, r := range ranges {
		var entries []lookupEntry
		for address, host := range hosts[r] {
			entries = append(entries, lookupEntry{address, host})
		}
		for _, expression := range lookupExpressions(stateText(addressKey), entries, perExpression) {
			values = append(values, new(builder).computed(dialedNameKey, portIn("destination.port", r)+"?("+expression+"):''"))
		}
	}
	return values
}
