package xds

import (
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpinspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/http_inspector/v3"
	tlsinspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/tls_inspector/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The sorter decides which external service, if any, a connection is meant for. It works in two stages:
//
//  1. The intake (sort_intake.go) receives intercepted connections, and the tunnel listener (sort_tunnels.go) receives
//     CONNECT requests. They select a service by what is known before the client sends data, and choose an inspection.
//  2. An internal listener inspects the first bytes. An SNI overrides the selected service (sort_verdict.go), and
//     plain HTTP is sorted request by request (sort_requests.go).
//
// Each inspection has its own listener, because only a fixed list of ports can disable a listener filter. Everything that
// depends on the spec is in ECDS and RDS resources, so no update drains a connection.

// PodOutboundListener is the name of the listener on PodOutboundPort.
const PodOutboundListener = podOutbound

// SortsEgress reports whether a proxy with the given features routes intercepted calls to external services by
// their real names. If it does, the agent delivers connections to these listeners:
//
//   - On a host, OtherListener receives the connections to addresses outside the mesh. The listener exists in both
//     interception modes, and also if Interception.RefuseOthers is set. With InterceptMesh, it needs only the
//     connections to the addresses of external services.
//   - On a host, VirtualListener receives the connections to Intercepted.Nobody, even if the mesh routes by name.
//   - In a pod, PodOutboundListener receives every connection.
//
// Each listener has only an IPv4 address. For IPv6 connections, the agent adds the address ::1 with the same port,
// because only the agent can tell whether that address exists.
func (c *Config) SortsEgress(f Features) bool {
	return f.SortsEgress && f.InternalListeners && c.InterceptsPeers(f) && (c.ByAddress || c.Interception.RefuseOthers)
}

// sortsEgress is Config.SortsEgress for the proxy that b builds.
func (b *builder) sortsEgress() bool { return b.c.SortsEgress(b.host.Features) }

// hasIntake reports whether the listeners for intercepted calls can pass connections to the sorter. Unlike sortsEgress,
// the result does not depend on the routing mode, so changing that mode drains no listener.
func (b *builder) hasIntake() bool {
	return b.host.SortsEgress && b.host.InternalListeners && b.routesDialed()
}

// hasSorter reports whether the proxy has the sorter's internal listeners. The proxies of earlier releases need them
// only for tunnels that carry connections to external services.
func (b *builder) hasSorter() bool {
	return b.hasIntake() || b.host.InternalListeners && len(b.c.Egress)+len(b.c.UngrantedEgress) > 0
}

// An inspection determines what the sorter reads before it decides. Its value names an internal listener and the
// cluster that connects to that listener.
type inspection string

const (
	inspectNothing inspection = "out/sort/none"
	// These inspections close a connection whose client sends too little. If they continued, a client could evade the
	// check by delaying its ClientHello.
	inspectTLS inspection = "out/sort/tls"
	inspectWeb inspection = "out/sort/web" // TLS and HTTP
	// inspectBriefly is inspectWeb for connections whose server may speak first. It continues after briefInspection.
	inspectBriefly inspection = "out/sort/brief"

	briefInspection = time.Second
)

// The first stage passes these filter state keys to the second stage, in addition to dialedNameKey and rangeKey.
const (
	originKey    = "zt.sort.origin"    // one of the origin constants
	selectionKey = "zt.sort.selection" // the result of selection.String
	requestsKey  = "zt.sort.requests"  // the filter chain for plain HTTP: sortedChain, loopChain or DialedHTTP
	socketKey    = "zt.sort.socket"    // the result of socketFormat

	// The original_dst listener filter restores the addresses of an internal connection from these keys.
	localAddressKey  = "envoy.filters.listener.original_dst.local_ip"
	remoteAddressKey = "envoy.filters.listener.original_dst.remote_ip"
)

// The origins of a sorted connection.
const (
	originIntercepted = "intercepted"
	originNobody      = "nobody" // intercepted at the address Intercepted.Nobody, where no server exists
	originTunnel      = "tunnel"
)

// The names of the filter chains that parse plain HTTP. The other chains are named after the protocols that they forward.
const (
	sortedChain = "requests" // passes or refuses the requests that match no external service
	loopChain   = "loop"     // treats all requests like those on EgressPort
)

// sortStatPrefix identifies the sorter's proxies and connection managers. They create no spans, and the dot hides them
// from the agent's count of open calls, because another listener handles each of their calls too.
const sortStatPrefix = "zt.sort"

// sorterResources builds the sorter, apart from the filter chains that deliver intercepted connections to it.
func (b *builder) sorterResources() {
	if !b.hasSorter() {
		return
	}
	inspections := []inspection{inspectNothing, inspectTLS, inspectWeb}
	if b.hasIntake() {
		inspections = append(inspections, inspectBriefly)
		b.addExtension(intakeName, &networkstatev3.Config{OnNewConnection: b.intakeValues()})
		b.sortedRequestResources()
	}
	for _, i := range inspections {
		b.addSharedListener(string(i), func(b *builder) {
			b.addListener(b.sorterListener(i), 0, true)
			b.add(string(i), b.internalCluster(string(i), string(i)))
		})
	}
	b.add(sortLoopCluster, b.sortLoop())
	b.addExtension(verdictName, &networkstatev3.Config{OnNewConnection: b.verdictValues()})
	b.tunnelResources()
}

// internalCluster returns a cluster that connects to an internal listener and passes on the shared filter state.
func (b *builder) internalCluster(name, listener string) *clusterv3.Cluster {
	c := staticCluster(name, internalAddress(listener, ""))
	c.CircuitBreakers = circuitBreakers(TCP, 0)
	b.connectInternally(c)
	return c
}

// sorterListener returns the internal listener for an inspection.
func (b *builder) sorterListener(i inspection) *listenerv3.Listener {
	l := makeInternal(newListener(string(i)))
	l.TrafficDirection = corev3.TrafficDirection_OUTBOUND
	l.ListenerFilters = b.restoreDestination()
	l.AccessLog = append(l.AccessLog, b.deniedConnectionsLog())
	use := func(chain *listenerv3.FilterChain) *onMatch {
		l.FilterChains = append(l.FilterChains, chain)
		return b.useChain(chain.Name)
	}
	inspect := func(name string, m proto.Message) {
		l.ListenerFilters = append(l.ListenerFilters, &listenerv3.ListenerFilter{Name: name, ConfigType: &listenerv3.ListenerFilter_TypedConfig{TypedConfig: b.any(m)}})
	}
	chains := use(b.forwardingChain(i, DialedTCP))
	if i != inspectNothing {
		l.ListenerFiltersTimeout = durationpb.New(headersTimeout)
		inspect("envoy.filters.listener.tls_inspector", &tlsinspectorv3.TlsInspector{})
	}
	if i == inspectWeb || i == inspectBriefly {
		inspect("envoy.filters.listener.http_inspector", &httpinspectorv3.HttpInspector{})
		parsers := map[string]*onMatch{loopChain: use(b.loopingChain(i))}
		if b.hasIntake() {
			sorted := b.httpChain(string(i)+"/"+sortedChain, b.sortedRequestsManager())
			sorted.Filters = append([]*listenerv3.Filter{b.shareRange()}, sorted.Filters...)
			parsers[sortedChain] = use(sorted)
		}
		http := b.byExact(b.filterStateInput(requestsKey), parsers, use(b.forwardingChain(i, DialedHTTP)))
		chains = b.byPrefix(b.typedConfig("alpn", &networkinputv3.ApplicationProtocolInput{}), map[string]*onMatch{"'h": http}, chains) // 'http/1.1' or 'h2c'
	}
	if i != inspectNothing {
		chains = b.byExact(b.typedConfig("transport", &networkinputv3.TransportProtocolInput{}), map[string]*onMatch{"tls": use(b.forwardingChain(i, DialedTLS))}, chains)
	}
	if i == inspectBriefly {
		l.ListenerFiltersTimeout, l.ContinueOnListenerFiltersTimeout = durationpb.New(briefInspection), true
	}
	l.FilterChainMatcher = asMatcher(chains)
	return l
}

// forwardingChain returns the filter chain that forwards or closes a connection according to its verdict.
func (b *builder) forwardingChain(i inspection, protocol string) *listenerv3.FilterChain {
	proxy := closingProxy()
	proxy.StatPrefix, proxy.AccessLog = sortStatPrefix, b.accessLog("tcp")
	proxy.MaxConnectAttempts = wrapperspb.UInt32(2) // see outboundTCPListener
	if !b.agentCollectsEgress() {                   // nothing else ends a connection that has lost its grant
		proxy.MaxDownstreamConnectionDuration = durationpb.New(b.c.MaxConnectionAge)
	}
	b.logOpenCalls(proxy, stateFormat(sortedServiceKey), stateFormat(socketKey), stateIs(sortedVerdictKey, VerdictGrant))
	b.countSorted(proxy)
	b.logSortedConnections(proxy)
	return &listenerv3.FilterChain{Name: string(i) + "/" + protocol, Filters: []*listenerv3.Filter{
		b.connectionState(filterStateValue(sortedProtocolKey, protocol)),
		stateByECDS(verdictName),
		b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}}
}

// loopingChain returns the filter chain that hands a connection to the proxy's own HTTP handling.
func (b *builder) loopingChain(i inspection) *listenerv3.FilterChain {
	return &listenerv3.FilterChain{Name: string(i) + "/" + loopChain, Filters: []*listenerv3.Filter{
		b.networkFilter("envoy.filters.network.tcp_proxy", relayProxy(sortLoopCluster)),
	}}
}

// relayProxy returns a TCP proxy that forwards to an internal listener, which has the logs and the timeouts.
func relayProxy(cluster string) *tcpproxyv3.TcpProxy {
	return &tcpproxyv3.TcpProxy{StatPrefix: sortStatPrefix, ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: cluster}, IdleTimeout: durationpb.New(0)}
}

// connectionState returns a network filter that sets filter state for each new connection.
func (b *builder) connectionState(values ...*setstatev3.FilterStateValue) *listenerv3.Filter {
	return b.networkFilter("envoy.filters.network.set_filter_state", &networkstatev3.Config{OnNewConnection: values})
}

// stateByECDS is like connectionState, but the values are in the named ECDS resource. The listener does not start
// until it has received the resource.
func stateByECDS(name string) *listenerv3.Filter {
	return &listenerv3.Filter{Name: name, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{typeURL(&networkstatev3.Config{})}},
	}}
}
