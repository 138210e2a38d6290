package xds

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/ztmesh/ztmesh/identity/names"
)

// This file holds the egress classifier's first stage, which selects an external service by the dialed address and
// port.

// firstStageName is the name of the ECDS resource that contains the classifier's first stage for intercepted
// connections. It is also the target that selects that stage (see dialedListener).
const firstStageName = "out/intake"

// addFirstStage adds the filter chain that passes connections to the classifier, and returns the action that selects
// the chain.
func (b *builder) addFirstStage(l *listenerv3.Listener) *onMatch {
	names := targetFilter(DialedNamesName)
	source := b.extensionByECDS(&listenerstatev3.Config{}, typeURL(&listenerstatev3.Config{}))
	source.ConfigSource = agentSource()
	names.ConfigType = &listenerv3.ListenerFilter_ConfigDiscovery{ConfigDiscovery: source}
	l.ListenerFilters = append(l.ListenerFilters, names)

	proxy := relayProxy(noCluster)
	proxy.StatPrefix = "out_tcp"
	b.logStalledConnections(proxy, stateFormat(dialedNameKey))
	chain := &listenerv3.FilterChain{Name: l.Name + "/sort", Filters: []*listenerv3.Filter{
		stateByECDS(firstStageName), b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}}
	l.FilterChains = append(l.FilterChains, chain)
	return b.useChain(chain.Name)
}

// firstStageValues returns the filter state values that select a service by the dialed address and the dialed name, and
// then choose the inspection.
func (b *builder) firstStageValues() []*setstatev3.FilterStateValue {
	const inspectionKey = "zt.sort.inspection"
	rules, others := b.interceptedRules(), passOther
	if b.refusesOthers() {
		others = refuseOther
	}
	var values []*setstatev3.FilterStateValue
	set := func(key, value string) { values = append(values, filterStateValue(key, value)) }
	compute := func(key, expression string) { values = append(values, b.computed(key, expression)) }
	atNobody := stateIs(originKey, originNobody)

	set(originKey, originIntercepted)
	set(selectionKey, others.String())
	if !b.host.Pod && b.classifiesEgress() {
		compute(originKey, "destination.address.startsWith('"+b.c.nobody().String()+":')?'"+originNobody+"':''")
		compute(selectionKey, atNobody+"?'"+refuseOther.String()+"':''")
		if hosts := rules.onlyTCPHosts(); len(hosts) > 0 {
			compute(dialedNameKey, atNobody+"?"+byDialedPort(hosts)+":''")
		}
	}
	values = append(values, b.selectByName(rules, dialedNameKey)...)

	byDefault, inspections, requests := b.portDefaults(rules)
	set(inspectionKey, string(byDefault))
	if ports := rules.clientFirstRanges(func(r classifierRule) bool { return r.Passthrough }); ports != nil && byDefault == inspectNothing {
		compute(inspectionKey, portIn("destination.port", ports...)+"?'"+string(inspectBriefly)+"':''")
	}
	if len(inspections) > 0 {
		compute(inspectionKey, byDialedPort(inspections))
	}
	// At Nobody, the port may also belong to services that only the SNI or the Host can select.
	compute(inspectionKey, atNobody+"&&destination.port in ["+rules.sharedPorts()+"]?'':"+selected(inspectionField))

	contested := rules.contestedPorts()
	if b.classifiesEgress() {
		values = append(values, b.matchRanges(contested)...)
	}
	// If the dialed name belongs to an HTTP service, the classifier waits for the SNI or Host of a slow client even in a
	// range.
	compute(inspectionKey, rangeGranted()+"&&"+selected(inspectionField)+"!='"+string(inspectWeb)+"'?"+fieldOf(rangeKey, inspectionField)+":''")
	if condition := b.contestedInRanges(rules); condition != "" {
		compute(inspectionKey, condition+"?'"+string(inspectBriefly)+"':''")
	}
	values = append(values, b.selectRange())
	if b.reportsSenders() {
		compute(awaitedKey, stateText(inspectionKey)+" in ['"+string(inspectTLS)+"','"+string(inspectWeb)+"']&&"+
			selected(kindField)+" in ['"+kindHTTP+"','"+kindTCP+"']?"+selected(clusterField)+":''")
	}

	set(requestsKey, DialedHTTP)
	if b.refusesOthers() {
		set(requestsKey, classifiedChain)
	} else if len(requests) > 0 {
		compute(requestsKey, byDialedPort(requests))
	}
	compute(requestsKey, selected(kindField)+" in ['"+kindTCP+"','"+kindAddress+"']?'"+DialedHTTP+"':''")
	parsed := map[uint32]string{}
	for port, byHost := range contested {
		if byHost {
			parsed[port] = classifiedChain
		}
	}
	if len(parsed) > 0 {
		compute(requestsKey, rangeGranted()+"?"+byDialedPort(parsed)+":''")
	}
	compute(requestsKey, atNobody+"?'"+classifiedChain+"':''")

	for _, key := range []string{originKey, selectionKey, requestsKey, dialedNameKey, rangeKey} {
		values = append(values, shared(b.computed(key, stateText(key))))
	}
	if b.keepsSources() {
		values = append(values, shared(b.computed(sourceClusterKey, stateText(sourceClusterKey))))
	}
	return append(values,
		shared(filterStateValue(socketKey, socketFormat)),
		forEnvoy(shared(filterStateValue(localAddressKey, "%DOWNSTREAM_LOCAL_ADDRESS%"))),
		forEnvoy(shared(filterStateValue(remoteAddressKey, "%DOWNSTREAM_REMOTE_ADDRESS%"))),
		chooseCluster(stateFormat(inspectionKey)).OnNewConnection[0],
	)
}

// nobody returns the virtual address of the names that belong to no reachable service.
func (c *Config) nobody() netip.Addr {
	return virtualAddress(netip.MustParsePrefix(c.Interception.Virtual), 0, false)
}

// byPort returns the rules for the listed ports by port, in no particular order.
func (h hostRules) byPort() map[uint32][]classifierRule {
	out := map[uint32][]classifierRule{}
	for _, rules := range h {
		for port, r := range rules.listed {
			out[port] = append(out[port], r)
		}
	}
	return out
}

// onlyTCPHosts returns the exact host of a granted TCP service for each port that has only one such host.
func (h hostRules) onlyTCPHosts() map[uint32]string {
	out := map[uint32]string{}
	for port, rules := range h.byPort() {
		rules = slices.DeleteFunc(rules, func(r classifierRule) bool {
			return r.Protocol != TCP || !r.granted || r.ExplicitOnly || isWildcard(r.host)
		})
		if len(rules) == 1 {
			out[port] = rules[0].host
		}
	}
	return out
}

// sharedPorts returns the ports that several granted hosts use, separated by commas.
func (h hostRules) sharedPorts() string {
	var out []string
	for port, rules := range h.byPort() {
		if len(slices.DeleteFunc(rules, func(r classifierRule) bool { return !r.granted || r.ExplicitOnly })) > 1 {
			out = append(out, portText(port))
		}
	}
	slices.Sort(out)
	return strings.Join(out, ",")
}

// nobodyTargets returns the targets that send the connections to Nobody to the classifier, for the ports that external
// services list. On other ports, Nobody receives only HTTP.
func (b *builder) nobodyTargets() (out []lookupEntry) {
	for port, rules := range b.interceptedRules().byPort() {
		if slices.ContainsFunc(rules, func(r classifierRule) bool { return r.hasPort(port) }) {
			out = append(out, lookupEntry{netip.AddrPortFrom(b.c.nobody(), uint16(port)).String(), firstStageName})
		}
	}
	return out
}

// selectByName returns the filter state values that set the selection if a rule matches the name in the given key.
func (b *builder) selectByName(rules hostRules, nameKey string) (values []*setstatev3.FilterStateValue) {
	const authorityKey, perExpression = "zt.sort.authority", 64
	var exact []lookupEntry
	for _, host := range rules.hosts() {
		values = append(values, b.selectInRanges(rules[host].ranges, nameKey)...)
		selections := map[uint32]string{}
		for port, r := range rules[host].listed {
			selections[port] = r.selection(b.c).String()
		}
		if isWildcard(host) {
			values = append(values, b.computed(selectionKey, stateText(nameKey)+".endsWith('"+host[1:]+"')?"+byDialedPort(selections)+":''"))
			continue
		}
		for port, s := range selections {
			exact = append(exact, lookupEntry{host + ":" + portText(port), s})
		}
	}
	if len(exact) > 0 {
		values = append(values, b.computed(authorityKey, stateText(nameKey)+"+':'+string(destination.port)"))
	}
	for _, expression := range lookupExpressions(stateText(authorityKey), exact, perExpression) {
		values = append(values, b.computed(selectionKey, expression))
	}
	return values
}

// selectByAddress returns the filter state values that set the selection if an address range matches.
func (b *builder) selectByAddress() []*setstatev3.FilterStateValue {
	values := b.matchRanges(nil)
	if len(values) == 0 {
		return nil
	}
	return append(values, b.selectRange())
}

// selectRange returns the filter state value that makes the result of matchRanges the selection. A range that denies
// the connection yields to the dialed name.
func (b *builder) selectRange() *setstatev3.FilterStateValue {
	return b.computed(selectionKey, rangeGranted()+"||"+selected(kindField)+"=='"+kindOther+"'?"+stateText(rangeKey)+":''")
}

// matchRanges returns the filter state values that set rangeKey if an address range matches. The parameter is the
// result of contestedPorts.
func (b *builder) matchRanges(contested map[uint32]bool) (values []*setstatev3.FilterStateValue) {
	const networkKey = "zt.sort.network"
	bits := -1
	for _, r := range b.c.addressRules() {
		var texts []string
		size := max(r.ranges[0].Bits(), 1) // Envoy rejects a mask of 0 bits
		for _, p := range r.ranges {
			texts = append(texts, netip.PrefixFrom(p.Addr(), size).String())
			if p.Bits() == 0 {
				upper := p.Addr().AsSlice()
				upper[0] = 0x80
				address, _ := netip.AddrFromSlice(upper)
				texts = append(texts, netip.PrefixFrom(address, size).String())
			}
		}
		if size != bits { // CEL has no functions for address ranges
			bits = size
			values = append(values, filterStateValue(networkKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT("+strconv.Itoa(bits)+")%"))
		}
		matches, ports := stateIs(originKey, originIntercepted)+"&&"+stateText(networkKey)+" in ['"+strings.Join(texts, "','")+"']", r.ports()
		if r.hasPortRanges() {
			values = append(values, b.computed(rangeKey, matches+"&&"+portIn("destination.port", r.PortRanges...)+"?'"+r.selection(b.c, r.Port).String()+"':''"))
			ports = slices.Concat(ports, slices.DeleteFunc(sortedPorts(contested), func(port uint32) bool { return !r.PortRanges.Contains(port) }))
		}
		selections := map[uint32]string{}
		for _, r.port = range ports {
			s := r.selection(b.c, r.port)
			if _, named := contested[r.port]; named && s.verdict == VerdictGrant && !r.serverFirst() {
				s.inspection = inspectBriefly
			}
			selections[r.port] = s.String()
		}
		values = append(values, b.computed(rangeKey, matches+"?"+byDialedPort(selections)+":''"))
	}
	return values
}

// An address range can contain the servers of services that have hosts. On the ports of those services, the classifier
// therefore inspects the connections to a range, which receives only the calls whose SNI or Host selects no service.
const (
	rangeKey = "zt.sort.range" // the selection by the dialed address; not set if no range matches

	// rangeRequestCluster turns classified requests back into a connection, which the listener for inspectNothing forwards.
	rangeRequestCluster = "out/sort/range"
)

// rangeGranted is the CEL expression that reports whether the dialed address selects a range that allows connections.
func rangeGranted() string {
	return "(" + hasState(rangeKey) + "&&" + stateText(rangeKey) + ".startsWith('" + VerdictGrant + "|'))"
}

// contestedPorts returns the listed ports on which a name can take a call from an address range. The value is true if a
// Host can, and false if only an SNI can. See also contestedInRanges.
func (h hostRules) contestedPorts() map[uint32]bool {
	out := map[uint32]bool{}
	for port, rules := range h.byPort() {
		for _, r := range rules {
			if !r.ExplicitOnly && !r.serverFirst() {
				out[port] = out[port] || r.Protocol != TCP
			}
		}
	}
	return out
}

// shareRange returns the filter that passes the first stage's results on to the connections of rangeRequestCluster.
func (b *builder) shareRange() *listenerv3.Filter {
	value := func(key, expression string) *setstatev3.FilterStateValue {
		v := b.computed(key, rangeGranted()+"?"+expression+":''")
		v.SharedWithUpstream = setstatev3.FilterStateValue_ONCE // not hashable, which would split the pools of classifierLoopCluster
		return v
	}
	values := []*setstatev3.FilterStateValue{forEnvoy(value(localAddressKey, "destination.address"))}
	for _, key := range []string{originKey, selectionKey, socketKey} {
		values = append(values, value(key, stateText(key)))
	}
	return b.connectionState(values...)
}

// rangeRequests returns the routes for the requests whose dialed address is in a range. They check the service again,
// because a client's connection can outlast a grant.
func (b *builder) rangeRequests(contested map[uint32]bool) (out []*routev3.Route) {
	add := func(r *routev3.Route, selection string) {
		r.Match.FilterState = []*typematcherv3.FilterStateMatcher{stateContains(rangeKey, selection)}
		out = append(out, r)
	}
	for _, r := range b.c.serviceRules(false) {
		if len(r.Addresses) == 0 || !slices.ContainsFunc(sortedPorts(contested), func(port uint32) bool { return contested[port] && r.hasPort(port) }) {
			continue
		}
		r.port = r.Port
		verdict := r.selection(b.c).verdict
		if verdict == VerdictGrant {
			for _, suffix := range b.urlSuffixes() {
				add(forwardedAs(rangeRequestCluster, suffix), VerdictGrant+"|"+r.Service+"|")
			}
			verdict = VerdictForbidden
		}
		denial := b.refusedRequest(verdict, r.Service)
		denial.ResponseHeadersToAdd[0].Header.Value = verdict
		add(denial, "|"+r.Service+"|")
	}
	return out
}

// DialedNamesName is the name of the ECDS resource that maps the addresses that applications dial to the host names
// of external services. Envoy requests it from the agent's socket (AgentCluster) over delta ECDS. No name is known
// until the resource arrives.
const DialedNamesName = "out/names"

// dialedNameKey is the filter state key that holds the host name of the address that the application dialed.
const dialedNameKey = "zt.dialed_name"

// DialedName states that an application that dials an address and port means an external host. The name selects
// the service for a protocol that carries no name, such as PostgreSQL. The proxy then connects to the host and
// not to the address, so a wrong entry cannot send a connection to a destination that no grant allows.
type DialedName struct {
	Address netip.AddrPort // IPv4 or IPv6
	Host    string         // in lowercase and without a trailing dot; never a wildcard
	// LastPort extends the entry to the range of ports that starts at the port of Address. It is 0 for a single port.
	LastPort uint16
}

// DialedNames returns the DialedNamesName resource. If several entries have the same address, the last one wins.
// A single port takes precedence over a range, and the ranges of one address must not overlap. Entries whose host is not a
// valid DNS name are ignored.
//
// The list should cover the hosts of Config.Egress and Config.UngrantedEgress, with each port of their service.
// The hosts of an HTTP service also need port 80.
func DialedNames(list []DialedName) *Resource {
	hosts, inRanges := map[string]string{}, map[names.PortRange]map[string]string{}
	for _, n := range list {
		address, ports := n.Address.Addr().Unmap().WithZone(""), names.PortRange{First: n.Address.Port(), Last: n.LastPort}
		switch {
		case !n.Address.IsValid() || !names.Host(n.Host):
		case n.LastPort == 0:
			hosts[netip.AddrPortFrom(address, ports.First).String()] = n.Host
		case inRanges[ports] == nil:
			inRanges[ports] = map[string]string{address.String(): n.Host}
		default:
			inRanges[ports][address.String()] = n.Host
		}
	}
	entries := make([]lookupEntry, 0, len(hosts))
	for address, host := range hosts {
		entries = append(entries, lookupEntry{address, host})
	}
	return dialedNamesResource(&listenerstatev3.Config{OnAccept: append(lookupDialedRanges(inRanges), lookupDialed(dialedNameKey, entries)...)})
}

func dialedNamesResource(values *listenerstatev3.Config) *Resource {
	filter, err := pack(values)
	if err != nil {
		panic("xds: " + err.Error()) // the message is valid for any input
	}
	return mustResource(DialedNamesName, &corev3.TypedExtensionConfig{Name: DialedNamesName, TypedConfig: filter})
}
