package xds

import (
	"fmt"
	"maps"
	"net/netip"
	"regexp"
	"slices"
	"strconv"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A proxy with Features.Transparent receives intercepted calls on one listener, which routes each connection by
// its dialed address. Two listener filters translate the address to a target:
//
//	out/targets  virtual addresses or ClusterIPs, and the default; changes with the spec
//	out/peers    instance addresses; changes with the instances
//
// A target that starts with httpTarget selects the HTTP filter chain, whose routes have a virtual host for each such
// target. The target firstStageName selects the classifier (see egress_classifier.go). Any other target is a cluster,
// to which the TCP filter chain forwards the connection.
//
// The filters, the routes and the clusters are separate resources, so the listener never changes, and no
// update drains its connections.
const (
	targetsName  = "out/targets" // ECDS
	dialedRoutes = "out/dialed"  // RDS

	targetFormat = "%FILTER_STATE(" + targetKey + ":PLAIN)%"
)

// peerIdleTimeout is how long a proxy keeps its connection pool for an instance that is no longer called by
// address. Envoy's default of 5 s would close the connections before their uncheckedConnectionAge.
const peerIdleTimeout = 2 * time.Minute

// originalCluster returns a cluster that connects to the dialed address and accepts only d's identity there. The
// cluster has no health checks, because members of a cluster must reach each other in order to become ready.
func (b *builder) originalCluster(name string, d *Destination) *clusterv3.Cluster {
	c := b.destinationCluster(d)
	c.Name = name
	c.ClusterDiscoveryType, c.LbPolicy = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_ORIGINAL_DST}, clusterv3.Cluster_CLUSTER_PROVIDED
	c.LbConfig, c.LoadBalancingPolicy = nil, nil
	c.EdsClusterConfig, c.HealthChecks, c.OutlierDetection, c.TransportSocketMatches = nil, nil, nil, nil
	b.renewUnchecked(c, d)
	return c
}

// dialedListener returns the listener that routes by the dialed address. The caller must add the targetsName resource,
// which sets targetKey for all addresses other than those of instances.
func (b *builder) dialedListener(name string, proxy *tcpproxyv3.TcpProxy) *listenerv3.Listener {
	byTarget := b.networkFilter("envoy.filters.network.set_filter_state", chooseCluster(targetFormat))
	l := b.originalListener(name, proxy, byTarget)
	l.ListenerFilters = append(l.ListenerFilters, targetFilter(targetsName), targetFilter(PeersName))

	hcm := b.callsManager(dialedRoutes, append(b.egressFilters(), b.reconnectFilter())...)
	chains := map[string]*onMatch{httpTarget: b.addTargetChain(l, name+"/http", hcm)}
	if b.loadsOnDemand() {
		// Mesh destinations need their own chain, because the default chain closes a connection by selecting a missing cluster.
		proxy.OnDemand, proxy.MaxConnectAttempts = b.onDemandConnections(), wrapperspb.UInt32(2) // see outboundTCPListener
		tcp := &listenerv3.FilterChain{Name: name + "/tcp", Filters: []*listenerv3.Filter{byTarget, b.networkFilter("envoy.filters.network.tcp_proxy", proxy)}}
		l.FilterChains = append(l.FilterChains, tcp)
		for _, prefix := range []string{"svc/", "peer/", "kubernetes/"} {
			chains[prefix] = b.useChain(tcp.Name)
		}
	}
	if b.listsClusterIPs() {
		chains[clusterIPTarget] = b.addClusterIPChain(l)
	}
	if b.hasFirstStage() {
		chains[firstStageName] = b.addFirstStage(l)
	}
	l.FilterChainMatcher = asMatcher(b.byPrefix(b.filterStateInput(targetKey), chains, b.useChain(name)))
	return l
}

// addTargetChain adds an HTTP filter chain whose routes come from newTargetRoutes, and returns the action that selects it.
func (b *builder) addTargetChain(l *listenerv3.Listener, name string, hcm *hcmv3.HttpConnectionManager) *onMatch {
	hcm.HttpProtocolOptions.DefaultHostForHttp_10 = missingHost
	b.addEarlyHeader(hcm, setHeader(targetHeader, targetPrefix(targetFormat)+"%REQ(:AUTHORITY)%"))
	l.FilterChains = append(l.FilterChains, b.httpChain(name, hcm))
	return b.useChain(name)
}

// PeersName is the name of the ECDS resource that lists the instance addresses that a workload may call. The
// list is separate from the Config, because instances change much more often than the spec.
const PeersName = "out/peers"

// Peer is one port of an instance that a workload may call by address.
type Peer struct {
	Address netip.AddrPort // the address and port that the application dials
	Target  string         // the result of Destination.PeerTarget for the instance's workload and port
	// Via is the address that the proxy connects to, if that address differs from the dialed address.
	Via netip.Addr
	// Proxyless is true if the application listens on the address itself, so that it must get no health checks.
	Proxyless bool
}

// PeerList returns the PeersName resource for a list of peers with distinct addresses. The order of the list is
// not significant.
func PeerList(peers []Peer) *Resource {
	var detours []lookupEntry
	targets := make([]lookupEntry, 0, len(peers))
	for _, p := range peers {
		targets = append(targets, lookupEntry{p.Address.String(), p.Target})
		if p.Via.IsValid() {
			detours = append(detours, lookupEntry{p.Address.String(), netip.AddrPortFrom(p.Via, p.Address.Port()).String()})
		}
	}
	overrides := lookupSetting("envoy.network.transport_socket.original_dst_address", detours)
	filter, err := pack(&listenerstatev3.Config{OnAccept: slices.Concat(lookupDialed(targetKey, targets), overrides, markProxyless(peers))})
	if err != nil {
		panic("xds: " + err.Error()) // the message is valid for any input
	}
	return mustResource(PeersName, &corev3.TypedExtensionConfig{Name: PeersName, TypedConfig: filter})
}

// WithPeers returns a copy of a proxy's resources in which a result of PeerList replaces the empty
// list that Build generates.
func (r *Resources) WithPeers(peers *Resource) *Resources { return r.withExtension(peers) }

// withExtension returns a copy of a proxy's resources in which an ECDS resource replaces the one with the same name.
func (r *Resources) withExtension(extension *Resource) *Resources {
	out := maps.Clone(*r)
	out[ExtensionType] = maps.Clone(out[ExtensionType])
	out[ExtensionType][extension.Name] = extension
	return &out
}

// lookupKey matches the keys of the map literals that lookupDialed generates.
var lookupKey = regexp.MustCompile(`[{,]'([^']+)':`)

// ReadPeers returns the sorted addresses in a PeersName resource. It returns nil for a nil resource, because
// older servers do not send the resource. The result may include ports on 127.0.0.1, which stand for instances
// on the proxy's own host.
func ReadPeers(resource *anypb.Any) ([]netip.AddrPort, error) {
	if resource == nil {
		return nil, nil
	}
	var extension corev3.TypedExtensionConfig
	var filter listenerstatev3.Config
	if err := resource.UnmarshalTo(&extension); err != nil {
		return nil, fmt.Errorf("%s: %w", PeersName, err)
	}
	if err := extension.GetTypedConfig().UnmarshalTo(&filter); err != nil {
		return nil, fmt.Errorf("%s: %w", PeersName, err)
	}
	var out []netip.AddrPort
	for _, v := range filter.OnAccept {
		if v.GetObjectKey() != targetKey {
			continue
		}
		for _, key := range lookupKey.FindAllStringSubmatch(v.GetFormatString().GetTextFormatSource().GetInlineString(), -1) {
			address, err := netip.ParseAddrPort(key[1])
			if err != nil {
				return nil, fmt.Errorf("%s: %w", PeersName, err)
			}
			out = append(out, address)
		}
	}
	slices.SortFunc(out, netip.AddrPort.Compare)
	return out, nil
}

// lookupSetting is like lookupDialed for a key that Envoy itself reads.
func lookupSetting(key string, entries []lookupEntry) []*setstatev3.FilterStateValue {
	out := lookupDialed(key, entries)
	for _, v := range out {
		v.FactoryKey = "" // use the factory that is registered for the object key
	}
	return out
}

// targetHeader selects the virtual host of an intercepted request. It consists of the connection's target and
// the request's Host, as in "http/240.77.0.5||orders.shop.mesh". The proxy overwrites a client's header, and
// removes the header before it forwards the request.
const targetHeader = "x-ztmesh-target"

// targetPrefix returns the part of targetHeader that precedes the Host.
func targetPrefix(target string) string { return target + "||" }

// anyHost returns the domain that matches every request for a target. The domain includes only one of the two
// separators, because a wildcard must match at least one character, and the Host may be empty.
func anyHost(target string) string { return target + "|*" }

// namedHosts returns the domains that match the requests for a target that have one of the given hosts.
func namedHosts(target string, hosts ...string) []string {
	domains := hostDomains(hosts...)
	for i, d := range domains {
		domains[i] = targetPrefix(target) + d
	}
	return domains
}

// newTargetRoutes returns a route configuration whose virtual hosts match targetHeader.
func newTargetRoutes(name string) *routev3.RouteConfiguration {
	rc := newOutboundRoutes(name)
	rc.VhostHeader, rc.RequestHeadersToRemove = targetHeader, append(rc.RequestHeadersToRemove, targetHeader)
	return rc
}

// addRoutesByTarget adds the routes of dialedListener.
func (b *builder) addRoutesByTarget(services []*serviceCatalog) {
	own := b.encodeShared("dialed routes", func(c *Config) {
		b.keepExternalHosts(c)
		c.Kubernetes.Exposed = b.c.Kubernetes.Exposed
	}, (*builder).ownRoutesByTarget)
	kinds := []hostKind{byPeer, byVirtual}
	if b.host.Pod { // pods use ClusterIPs instead of virtual addresses
		kinds = kinds[:1]
	}
	if !b.sharesHosts(len(b.c.Destinations)) {
		var hosts pieces
		for _, kind := range kinds {
			hosts = append(hosts, b.separateHostsOf(services, kind)...)
		}
		b.addRoutes(dialedRoutes, hosts, own)
		return
	}
	b.addRoutesWithTail(dialedRoutes, own, fromCatalog(b, b.catalogs.destinations, dialedRoutes, b.c.routeSettings(), func(b *builder) *sharedTail {
		return b.dialedTable(services, kinds)
	}))
}

// ownRoutesByTarget returns the routes of dialedListener without their name and the virtual hosts of the destinations.
func (b *builder) ownRoutesByTarget() proto.Message {
	rc := newTargetRoutes("")
	if !b.host.Pod {
		rc.VirtualHosts = b.externalHostsAtNobody()
	}
	denied := b.noGrantHost()
	if b.host.Pod { // only a new connection can follow a new grant, or an address that has moved to another Service
		denied.ResponseHeadersToAdd = append(denied.ResponseHeadersToAdd, setHeader(flagsHeader, "UF")) // see reconnectFilter
	}
	rc.VirtualHosts = append(append(rc.VirtualHosts, b.exposedHosts()...), denied)
	return rc
}

// dialedEntry holds the virtual hosts of one service in the routes of dialedListener, by kind.
type dialedEntry struct {
	hosts [][]*tableHost
	id    digest
}

// dialedTable returns the end of the routes of dialedListener for a long list. If the mesh routes by address, the table has
// almost no names, so all namespaces share it.
func (b *builder) dialedTable(services []*serviceCatalog, kinds []hostKind) *sharedTail {
	settings := b.c.routeSettings()
	entries := fromServices(b, services, "dialed hosts", settings, func(b *builder, ports []Destination) *dialedEntry {
		e := &dialedEntry{hosts: make([][]*tableHost, len(kinds))}
		var domains [][]string
		for i, kind := range kinds {
			for _, h := range b.planHosts(b.servicePorts(ports, kind), kind, true) {
				e.hosts[i], domains = append(e.hosts[i], b.newTableHost(h)), append(domains, h.domains)
			}
		}
		unnamed := slices.Clone(ports)
		for i := range unnamed {
			d := &unnamed[i]
			d.Aliases, d.ServiceNames, d.Further, d.Floating = nil, nil, false, false // they differ between namespaces
		}
		e.id = fingerprint(unnamed, domains)
		return e
	})
	id := joinDigests(entries, func(e *dialedEntry) *digest { return &e.id })
	return sharedTable(b, dialedRoutes, fingerprint(id.name(), settings, &b.host), func() *sharedTail {
		var hosts []*tableHost
		for i := range kinds {
			for _, e := range entries {
				hosts = append(hosts, e.hosts[i]...)
			}
		}
		return b.joinHosts(nil, targetHeader, hosts)
	})
}

// namesIfNeeded is like namedHosts for a target that also has the domain from anyHost. If the mesh routes by address, that
// domain leads to the same virtual host, so a long list omits the names. The first parameter is the result of sharesHosts.
func (b *builder) namesIfNeeded(shares bool, target string, hosts []string) []string {
	if b.c.ByAddress && shares {
		return nil
	}
	return namedHosts(target, hosts...)
}

// hostsByPeer returns the virtual hosts for the instances of one service.
func (b *builder) hostsByPeer(ports []Destination, shares bool) (hosts []plannedHost) {
	for i := range ports {
		if d := &ports[i]; d.Protocol.IsHTTP() && d.PeerTarget() != "" {
			hosts = append(hosts, b.hostsByTarget(d, d.peerCluster(), nil, nil, shares)...)
		}
	}
	return hosts
}

// hostsByVirtual returns the virtual hosts for the virtual address of one service. They exist in both routing modes, because
// an open connection keeps its target when the mode changes.
func (b *builder) hostsByVirtual(s servicePorts, shares bool) (hosts []plannedHost) {
	if s.Target == "" {
		return nil
	}
	h := newVirtualHost(s.Ports)
	for _, d := range h.ports {
		if d == h.defaultPort() {
			hosts = append(hosts, b.hostsByTarget(d, d.Cluster(), b.namesIfNeeded(shares, s.Target, d.names()), []string{anyHost(s.Target)}, shares)...)
		} else if d.Protocol.IsHTTP() {
			hosts = append(hosts, b.hostsByTarget(d, d.Cluster(), namedHosts(s.Target, d.names()...), nil, shares)...)
		}
	}
	return hosts
}

// hostsByTarget returns the virtual hosts for the target of a cluster, and for the given further domains (see hostsTo).
func (b *builder) hostsByTarget(d *Destination, cluster string, named, others []string, shares bool) []plannedHost {
	named, others = append(named, b.namesIfNeeded(shares, httpTarget+cluster, d.names())...), append(others, anyHost(httpTarget+cluster))
	toPeer := cluster == d.peerCluster()
	return b.hostsTo(d, cluster, d.Host, named, others, strconv.FormatBool(toPeer), func(b *builder, host *routev3.VirtualHost) {
		host.Name, host.TypedPerFilterConfig = cluster+"/"+host.Name, b.skipEgressFilters()
		b.setReconnect(host, toPeer)
	})
}

// externalHostsAtNobody returns the virtual hosts for intercepted calls to external services. These services have
// no virtual addresses, so the Host selects them at the one address that belongs to no service.
func (b *builder) externalHostsAtNobody() (out []*routev3.VirtualHost) {
	nobody := addressTarget(b.c.nobody())
	out = b.externalHosts()
	for _, host := range out {
		for i, domain := range host.Domains {
			host.Domains[i] = targetPrefix(nobody) + domain
		}
	}
	return out
}

// hostsTo returns virtual hosts that forward requests for a destination to a cluster. The named domains
// match the hosts that the callee always serves, and the other domains match the remaining requests. If the mesh
// routes by name, the callee would reject the remaining requests, so their Host is replaced with the given host.
//
// The finish function completes each virtual host. Calls with the same kind must complete them in the same way.
func (b *builder) hostsTo(d *Destination, cluster, host string, named, others []string, kind string, finish func(*builder, *routev3.VirtualHost)) []plannedHost {
	plan := func(name string, domains []string, routes func(*builder) []*routev3.Route) plannedHost {
		return plannedHost{d.hostShape(name + " " + kind), domains, []string{cluster}, func(b *builder) *routev3.VirtualHost {
			out := &routev3.VirtualHost{Name: name, Routes: routes(b)}
			finish(b, out)
			return out
		}}
	}
	unchanged := func(b *builder) []*routev3.Route { return b.callRoutes(d, d.routeAction(cluster)) }
	if b.c.ByAddress {
		return []plannedHost{plan("any", slices.Concat(named, others), func(b *builder) []*routev3.Route {
			return append(b.missingHostRoutes(d, cluster, host), unchanged(b)...)
		})}
	}
	return []plannedHost{plan("known", named, unchanged), plan("other", others, func(b *builder) []*routev3.Route {
		rewritten := d.actionWithHost(cluster, host)
		rewritten.AppendXForwardedHost = true
		return append(b.missingHostRoutes(d, cluster, host), b.callRoutes(d, rewritten)...)
	})}
}

// actionWithHost is like routeAction, but replaces the request's Host.
func (d *Destination) actionWithHost(cluster, host string) *routev3.RouteAction {
	action := d.routeAction(cluster)
	action.HostRewriteSpecifier = &routev3.RouteAction_HostRewriteLiteral{HostRewriteLiteral: host}
	return action
}

// missingHostRoutes returns the route that replaces missingHost with the given host.
// If the mesh routes by name, a request to a virtual address needs its Host to select a service, and gets a 400 without one.
func (b *builder) missingHostRoutes(d *Destination, cluster, host string) []*routev3.Route {
	if !b.host.Transparent {
		return nil
	}
	match := everyPath()
	match.Headers = []*routev3.HeaderMatcher{{Name: ":authority", HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{
		StringMatch: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: missingHost}},
	}}}
	action := d.actionWithHost(cluster, host)
	if d.route() != nil {
		return onlyIf(b.callRoutes(d, action), match.Headers[0])
	}
	b.keepDefaultRetry(action, d)
	return []*routev3.Route{{Name: cluster, Match: match, Action: &routev3.Route_Route{Route: action}}}
}

// addVirtualTargets adds the filter state values that map virtual addresses to targets. The last match wins:
//
//  1. A connection is closed by default.
//  2. The lower half of the range has only HTTP services, so a connection to any port is handled as HTTP.
//  3. A service's own ports have their own targets, and so do the ports of external services at Nobody.
func (b *builder) addVirtualTargets(services []*serviceCatalog) {
	own := b.encodeShared("default targets", b.keepEgress, (*builder).defaultTargets).join()
	entriesOf := func(b *builder) []*targetEntry {
		return fromServices(b, services, "targets", b.c.routeSettings(), (*builder).virtualTargets)
	}
	encode := func(b *builder, services []*targetEntry) []byte {
		var entries []lookupEntry
		for _, s := range services {
			entries = append(entries, s.ports...)
		}
		return b.encodeState(lookupDialed(targetKey, entries))
	}
	if !b.sharesHosts(len(b.c.Destinations)) {
		b.addTargets(targetsName, own, fromCatalog(b, b.catalogs.destinations, "unshared targets", b.c.routeSettings(), func(b *builder) pieces {
			return pieces{encode(b, entriesOf(b))}
		}))
		return
	}
	b.addTargetsWithTail(targetsName, own, fromCatalog(b, b.catalogs.destinations, targetsName, b.c.routeSettings(), func(b *builder) *sharedTail {
		entries := entriesOf(b)
		return sharedTable(b, targetsName, joinDigests(entries, func(e *targetEntry) *digest { return &e.id }), func() *sharedTail {
			return newSharedTail(encode(b, entries))
		})
	}))
}

// targetEntry holds the targets for the ports of one virtual address.
type targetEntry struct {
	ports []lookupEntry
	id    digest
}

func (b *builder) virtualTargets(ports []Destination) *targetEntry {
	e := &targetEntry{}
	for _, h := range b.c.virtualHostsOf(ports) {
		targets := h.targets(b.c.ByAddress)
		for _, port := range sortedPorts(targets) {
			e.ports = append(e.ports, lookupEntry{netip.AddrPortFrom(h.address, uint16(port)).String(), targets[port]})
		}
	}
	e.id = fingerprint(e.ports)
	return e
}

// defaultTargets returns the filter that sets the targets for all but the ports of services.
func (b *builder) defaultTargets() proto.Message {
	const networkKey, addressKey = "zt.dialed_network", "zt.address_target"
	virtual := netip.MustParsePrefix(b.c.Interception.Virtual)
	lower := netip.PrefixFrom(virtual.Addr(), virtual.Bits()+1).Masked()
	byAddress := loopCluster // the Host selects the service
	if b.c.ByAddress {
		byAddress = httpTarget + "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"
	}
	return &listenerstatev3.Config{OnAccept: append(stateValues{
		filterStateValue(targetKey, noCluster),
		filterStateValue(addressKey, byAddress),
		filterStateValue(networkKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT("+strconv.Itoa(lower.Bits())+")%"),
		celState(targetKey, "filter_state['"+networkKey+"']==b'"+lower.String()+"'?filter_state['"+addressKey+"']:b''"),
	}, lookupDialed(targetKey, b.nobodyTargets())...)}
}

// stateValues lists the values that a listener filter sets.
type stateValues = []*setstatev3.FilterStateValue

// encodeState returns the values as the encoded fields of a listener filter.
func (b *builder) encodeState(values stateValues) []byte {
	return b.encode(&listenerstatev3.Config{OnAccept: values})
}

// addTargets adds the configuration of a targetFilter from the encoded values of the workload itself and of a list.
func (b *builder) addTargets(name string, own []byte, listed pieces) {
	b.addCached(b.piecedResource(ExtensionType, name, append(pieces{openTargets(name, own, listed.size())}, listed...)))
}

// addTargetsWithTail is like addTargets for a long list.
func (b *builder) addTargetsWithTail(name string, own []byte, listed *sharedTail) {
	b.addCached(tailedResource(ExtensionType, name, openTargets(name, own, len(listed.bytes)), listed))
}

// openTargets returns the start of the configuration of a targetFilter. More values with the given size must follow.
func openTargets(name string, values []byte, following int) []byte {
	const first, second = 1, 2 // the type URL and value of an Any, and the name and configuration of a TypedExtensionConfig
	packed := stringField(first, typeURL((*listenerstatev3.Config)(nil)))
	if len(values)+following > 0 {
		packed = openField(packed, second, values, following)
	}
	return openField(stringField(first, name), second, packed, following)
}
