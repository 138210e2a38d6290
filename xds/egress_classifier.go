package xds

import (
	"cmp"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	httpinspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/http_inspector/v3"
	tlsinspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/tls_inspector/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	preservecasev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/header_formatters/preserve_case/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// The egress classifier decides which external service, if any, a connection is meant for. It works in two stages:
//
//  1. A filter chain (egress_classifier_original_dst.go) receives intercepted connections, and the tunnel listener
//     (outbound_http_connect.go) receives CONNECT requests. They select a service by what is known before the client sends
//     data, and choose an inspection.
//  2. An internal listener inspects the first bytes. An SNI overrides the selected service (see verdictValues), and
//     plain HTTP is classified request by request (see classifierManager). TLS that the proxy terminates goes on to
//     another listener (egress_tls_termination.go).
//
// Each inspection has its own listener, because only a fixed list of ports can disable a listener filter. Everything that
// depends on the spec is in ECDS and RDS resources, so no update drains a connection.

// PodOutboundListener is the name of the listener on PodOutboundPort.
const PodOutboundListener = podOutbound

// classifiesEgress is Config.SortsEgress for the proxy that b builds.
func (b *builder) classifiesEgress() bool { return b.c.SortsEgress(b.host.Features) }

// hasFirstStage reports whether the listeners for intercepted calls can pass connections to the classifier. Unlike
// classifiesEgress, the result does not depend on the routing mode, so changing that mode drains no listener.
func (b *builder) hasFirstStage() bool {
	return b.host.SortsEgress && b.host.InternalListeners && b.routesDialed()
}

// hasClassifier reports whether the proxy has the classifier's internal listeners. The proxies of earlier releases need
// them only for tunnels that carry connections to external services.
func (b *builder) hasClassifier() bool {
	return b.hasFirstStage() || b.host.InternalListeners && len(b.c.Egress)+len(b.c.UngrantedEgress) > 0
}

// An inspection determines what the classifier reads before it decides. Its value names an internal listener and the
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

// namedPorts lists the standard ports on which clients start with HTTP or TLS. The classifier inspects the connections to
// these ports even if it passes them, so that they are recorded by name.
var namedPorts = []uint32{80, 443, 465, 636, 853, 993, 995, 5671, 6380, 6443, 8080, 8443, 8883, 9093}

// portDefaults returns the inspection for connections that select no granted service, and the ports that have another
// inspection. It also returns the ports on which plain HTTP is parsed although other destinations are passed.
//
// Parsing changes details of a request, so it is limited to the ports of HTTP services. A pod's port 80 is the
// exception, because only the Host tells the name of that destination.
// The TLS inspector waits for five bytes. The HTTP inspector rejects binary data at once, but waits for the end of a line of
// text, so passthrough TCP services must not use it.
func (b *builder) portDefaults(rules hostRules) (byDefault inspection, inspections, requests map[uint32]string) {
	inspections, requests = map[uint32]string{}, map[uint32]string{}
	if b.refusesOthers() {
		// A slow client must not lose a connection that its first bytes would have authorized.
		for port, list := range rules.byPort() {
			awaited := slices.ContainsFunc(list, func(r classifierRule) bool {
				i := r.selection(b.c).inspection
				return i == inspectTLS || i == inspectWeb
			})
			if awaited && !slices.ContainsFunc(list, func(r classifierRule) bool { return r.serverFirst() }) {
				inspections[port] = string(inspectWeb)
			}
		}
		return inspectBriefly, inspections, requests
	}
	if !b.classifiesEgress() {
		return inspectNothing, inspections, requests
	}
	for _, port := range namedPorts {
		inspections[port] = string(inspectBriefly)
	}
	if b.host.Pod {
		requests[defaultHTTPPort] = classifiedChain
	}
	for port, list := range rules.byPort() {
		for _, r := range list {
			if r.Protocol != TCP {
				inspections[port], requests[port] = string(inspectBriefly), classifiedChain
			} else if r.Passthrough && !r.serverFirst() {
				inspections[port] = string(inspectBriefly)
			}
		}
	}
	return inspectNothing, inspections, requests
}

// The first stage passes these filter state keys to the second stage, in addition to dialedNameKey and rangeKey.
const (
	originKey    = "zt.sort.origin"    // one of the origin constants
	selectionKey = "zt.sort.selection" // the result of selection.String
	requestsKey  = "zt.sort.requests"  // the filter chain for plain HTTP: classifiedChain, loopChain or DialedHTTP
	socketKey    = "zt.sort.socket"    // the result of socketFormat

	// The original_dst listener filter restores the addresses of an internal connection from these keys.
	localAddressKey  = "envoy.filters.listener.original_dst.local_ip"
	remoteAddressKey = "envoy.filters.listener.original_dst.remote_ip"
)

// The origins of a classified connection.
const (
	originIntercepted = "intercepted"
	originNobody      = "nobody" // intercepted at the address Intercepted.Nobody, where no server exists
	originTunnel      = "tunnel"
)

// loopChain names the filter chain that treats all requests like those on EgressPort. Only that chain and classifiedChain
// parse plain HTTP. The other chains are named after the protocols that they forward.
const loopChain = "loop"

// internalCluster returns a cluster that connects to an internal listener and passes on the shared filter state.
func (b *builder) internalCluster(name, listener string) *clusterv3.Cluster {
	c := staticCluster(name, internalAddress(listener, ""))
	c.CircuitBreakers = circuitBreakers(TCP, 0)
	b.connectInternally(c)
	return c
}

// classifierListener returns the internal listener for an inspection.
func (b *builder) classifierListener(i inspection) *listenerv3.Listener {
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
		if b.hasFirstStage() {
			sorted := b.httpChain(string(i)+"/"+classifiedChain, b.classifierManager())
			sorted.Filters = append([]*listenerv3.Filter{b.shareRange()}, sorted.Filters...)
			parsers[classifiedChain] = use(sorted)
		}
		http := map[string]*onMatch{"'h": b.byExact(b.filterStateInput(requestsKey), parsers, use(b.forwardingChain(i, DialedHTTP)))} // 'http/1.1' or 'h2c'
		if b.reportsSenders() {
			http["'h2c"] = b.byExact(b.filterStateInput(requestsKey), parsers, use(b.forwardingChain(i, dialedH2C)))
		}
		chains = b.byPrefix(b.typedConfig("alpn", &networkinputv3.ApplicationProtocolInput{}), http, chains)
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
	proxy.StatPrefix, proxy.AccessLog = classifierStatPrefix, b.accessLog("tcp")
	proxy.MaxConnectAttempts = wrapperspb.UInt32(2) // see outboundTCPListener
	if !b.agentCollectsEgress() {                   // nothing else ends a connection that has lost its grant
		proxy.MaxDownstreamConnectionDuration = durationpb.New(b.c.MaxConnectionAge)
	}
	b.logOpenCalls(proxy, stateFormat(classifiedServiceKey), connectionDestination(serverKey), stateFormat(socketKey), stateIs(classifiedVerdictKey, VerdictGrant))
	b.countClassified(proxy)
	state := &networkstatev3.Config{OnNewConnection: []*setstatev3.FilterStateValue{filterStateValue(classifiedProtocolKey, protocol)}}
	findsSender := protocol == DialedTCP && b.reportsSenders()
	if findsSender {
		state.OnDownstreamData = firstDataState()
	}
	b.logClassifiedConnections(proxy, findsSender)
	return &listenerv3.FilterChain{Name: string(i) + "/" + protocol, Filters: []*listenerv3.Filter{
		b.networkFilter("envoy.filters.network.set_filter_state", state),
		stateByECDS(verdictName),
		b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}}
}

// loopingChain returns the filter chain that hands a connection to the proxy's own HTTP handling.
func (b *builder) loopingChain(i inspection) *listenerv3.FilterChain {
	return &listenerv3.FilterChain{Name: string(i) + "/" + loopChain, Filters: []*listenerv3.Filter{
		b.networkFilter("envoy.filters.network.tcp_proxy", relayProxy(classifierLoopCluster)),
	}}
}

// relayProxy returns a TCP proxy that forwards to an internal listener, which has the logs and the timeouts.
func relayProxy(cluster string) *tcpproxyv3.TcpProxy {
	return &tcpproxyv3.TcpProxy{StatPrefix: classifierStatPrefix, ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: cluster}, IdleTimeout: durationpb.New(0)}
}

// connectionState returns a network filter that sets filter state for each new connection.
func (b *builder) connectionState(values ...*setstatev3.FilterStateValue) *listenerv3.Filter {
	return b.networkFilter("envoy.filters.network.set_filter_state", &networkstatev3.Config{OnNewConnection: values})
}

// verdictName is the name of the ECDS resource that decides about a connection after its inspection.
const verdictName = "out/verdict"

// actionKey is the filter state key that holds the action of the final selection.
const actionKey = "zt.sort.action"

// serverKey is the filter state key that holds the name or the address to which the proxy connects.
const serverKey = "zt.sort.server"

// verdictValues returns the filter state values that combine the first stage's selection with the SNI, and then
// configure the TCP proxy. A connection for which they choose no cluster is closed.
func (b *builder) verdictValues() []*setstatev3.FilterStateValue {
	const (
		sni        = "connection.requested_server_name" // in lowercase
		sniKey     = "zt.sort.sni"                      // set only if the SNI is a plain DNS name
		lookupKey  = "zt.sort.lookup"                   // like sniKey, but not set in a tunnel
		addressKey = "zt.sort.address"
	)
	var values []*setstatev3.FilterStateValue
	compute := func(key, expression string) { values = append(values, b.computed(key, expression)) }
	deny := func(verdict string) string { // returns the expression for a denial that keeps the selected service
		return "'" + selection{service: "'+" + selected(serviceField) + "+'", kind: kindOther}.deny(verdict).String() + "'"
	}
	inTunnel := stateIs(originKey, originTunnel)
	others := "'" + refuseOther.String() + "'"
	if !b.refusesOthers() && b.hasFirstStage() {
		others = "(" + stateIs(originKey, originIntercepted) + "?'" + passOther.String() + "':" + others + ")"
	}

	compute(sniKey, plainName(sni))
	compute(lookupKey, inTunnel+"?'':"+stateText(sniKey))
	// A tunnel is bound to its host. An intercepted connection with another SNI is meant for another server, which may
	// share its address with the selected one. With encrypted SNI (ECH), the proxy sees only the outer name. The GREASE
	// form of ECH, which browsers send by default, leaves the real name there.
	sameName := hasState(sniKey) + "&&" + hasState(dialedNameKey) + "&&" + stateText(sniKey) + "==" + stateText(dialedNameKey)
	compute(selectionKey, sni+"==''||("+sameName+")||!("+selected(kindField)+" in ['"+kindHTTP+"','"+kindTCP+"'])?'':"+
		inTunnel+"?"+deny(VerdictSNIMismatch)+":"+hasState(rangeKey)+"?"+stateText(rangeKey)+":"+others)
	values = append(values, b.selectByName(b.interceptedRules(), lookupKey)...)
	// Another namespace must not be able to stop the calls to a range (see refusingRules).
	compute(selectionKey, selected(verdictField)+"=='"+VerdictNotAccepted+"'&&"+rangeGranted()+"?"+stateText(rangeKey)+":''")
	compute(selectionKey, sni+"==''&&"+selected(kindField)+"=='"+kindHTTP+"'&&"+selected(verdictField)+"=='"+VerdictGrant+"'?"+deny(VerdictNotInspectable)+":''")

	values = append(values, b.selectTermination(sniKey)...)
	values = append(values, b.shareDialedPort()...)

	compute(classifiedVerdictKey, selected(verdictField))
	compute(classifiedServiceKey, selected(serviceField))
	compute(actionKey, selected(actionField))
	values = append(values, b.noteReserved(selected(serviceField), b.c.Egress)...)
	compute(classifiedHostKey, sni+"==''||"+inTunnel+"?"+stateText(dialedNameKey)+":"+stateText(sniKey))
	destination := destinationState(stateFormat(serverKey))
	if b.hasInstanceCA() { // the requests of a terminated connection could not override the connection's destination
		destination.SkipIfEmpty, destination.GetFormatString().OmitEmptyValues = true, true
	}
	values = append(values,
		filterStateValue(classifiedAddressKey, "%DOWNSTREAM_LOCAL_ADDRESS%"),
		// The proxy connects to the name that selected the service. Only an address range uses the dialed address.
		filterStateValue(addressKey, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%"),
		b.computed(serverKey, selected(kindField)+" in ['"+kindHTTP+"','"+kindTCP+"']?"+stateText(classifiedHostKey)+":"+
			selected(kindField)+"=='"+kindAddress+"'?"+stateText(addressKey)+":''"),
		destination,
		forEnvoy(b.computed("envoy.tcp_proxy.per_connection_idle_timeout_ms", selected(idleField))),
		forEnvoy(b.computed("envoy.tcp_proxy.cluster", selected(clusterField))),
	)
	return append(values, b.connectionSourceValues()...)
}

// countClassified makes the classifier's TCP proxy count the connections that it does not pass to another destination.
func (b *builder) countClassified(proxy *tcpproxyv3.TcpProxy) {
	if !b.host.CountsTraffic {
		return
	}
	only := func(condition string, logs ...*accesslogv3.AccessLog) {
		for _, l := range logs {
			l.Filter = allFilters(l.Filter, b.celFilter(condition))
		}
	}
	service := Counted{Action: stateFormat(actionKey), Side: SideExternal, Port: ExternalPort, Peer: stateFormat(classifiedServiceKey)}
	granted, first := stateIs(classifiedVerdictKey, VerdictGrant), len(proxy.AccessLog)
	b.countConnections(proxy, service)
	only(granted, proxy.AccessLog[first:]...)

	service.Action, service.Details = "", reason.DeniedBy(stateFormat(actionKey))
	denied := b.statsLog(connectionEnded(), maxUnconnected, service.counter(UnconnectedStat))
	only(hasState(classifiedServiceKey)+"&&!("+granted+")", denied)
	refused := append(b.ungrantedConnectionsLog(), b.statsLog(connectionEnded(), maxUnconnected, Counted{Flags: "NC"}.counter(UnconnectedStat)))
	only(stateIs(classifiedVerdictKey, VerdictRefused), refused...)
	proxy.AccessLog = append(append(proxy.AccessLog, denied), refused...)
}

// An external service has no proxy whose gate could end the connections of a caller that has lost access. Neither a
// filter update nor the removal of a cluster ends a connection. The proxy therefore reports its open connections to
// external services to the agent, which resets those whose service is no longer listed in the routes' metadata.
const (
	// OpenCallsLog is the log_name of the access log (ALS) that reports these connections.
	OpenCallsLog = "ztmesh.calls"

	openMetadata   = "ztmesh.calls"
	openServices   = "services"
	socketTag      = "socket"
	destinationTag = "destination" // the host, the port and any reserved ranges, separated by spaces

	// socketFormat is the format of the two ends of the application's connection to Envoy.
	socketFormat = "%DOWNSTREAM_DIRECT_LOCAL_ADDRESS% %DOWNSTREAM_DIRECT_REMOTE_ADDRESS%"
)

// logOpenCalls makes a TCP proxy report the connections for which a CEL condition is true. The service, the server and
// the socket are formats.
func (b *builder) logOpenCalls(proxy *tcpproxyv3.TcpProxy, service, server, socket, condition string) {
	if !b.agentCollectsEgress() {
		return
	}
	if proxy.AccessLogOptions == nil {
		proxy.AccessLogOptions = openConnectionOptions()
	}
	tags := []*tracingv3.CustomTag{customTag(serviceTag, service), customTag(socketTag, socket), customTag(connectionTag, "%CONNECTION_ID%")}
	if b.leasesRequests() && server != "" {
		tags = append(tags, customTag(destinationTag, server))
	}
	proxy.AccessLog = append(proxy.AccessLog, b.grpcLog(allFilters(anyFilter(connectionOpen(), connectionEnded()), b.celFilter(condition)), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             OpenCallsLog,
		GrpcService:         grpcService(AgentCluster),
		BufferFlushInterval: durationpb.New(connectionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(bytesBuffer),
		CustomTags:          tags,
	}))
}

// OpenCall describes an entry of the OpenCallsLog. An open connection has an entry at least every OpenCallInterval.
type OpenCall struct {
	ID          string // unique within one run of Envoy
	Service     string // the external service, as namespace/name
	Local, Peer netip.AddrPort
	Ended       bool
	Host        string // the server's name or address; empty if it is unknown
	Port        uint32 // the server's port; 0 if it is unknown
	Forwarded   bool   // the connection is a caller's tunnel through an egress gateway
	Reserved    string // the reserved ranges that Exceptions allowed when it opened, separated by spaces; may be "-"
}

// OpenCallInterval is the longest time between two entries about a connection in the OpenCallsLog.
const OpenCallInterval = plaintextInterval

// ReadOpenCall reports whether an entry belongs to the OpenCallsLog. Local and Peer are Envoy's and the application's
// end of the connection between them. They are invalid if the connection has no socket.
func ReadOpenCall(common *accesslogdatav3.AccessLogCommon) (OpenCall, bool) {
	tags := common.GetCustomTags()
	socket, ok := tags[socketTag]
	local, peer, _ := strings.Cut(socket, " ")
	service, forwarded := strings.CutSuffix(tags[serviceTag], tunnelPortSuffix)
	if !strings.Contains(service, "/") { // the service is named "tunnel"
		service, forwarded = tags[serviceTag], false
	}
	host, portText, _ := strings.Cut(tags[destinationTag], " ")
	portText, reserved, _ := strings.Cut(portText, " ")
	port, _ := strconv.ParseUint(portText, 10, 16) // 0 means unknown
	return OpenCall{
		Host: strings.TrimPrefix(host, "-"), Port: uint32(port), Forwarded: forwarded, Reserved: reserved,
		ID: tags[connectionTag], Service: service, Local: unmapped(local), Peer: unmapped(peer),
		Ended: common.GetAccessLogType() == accesslogdatav3.AccessLogType_TcpConnectionEnd,
	}, ok
}

// listOpenServices adds the external services to which the workload may keep connections open to the metadata of the
// OutboundHTTP routes.
func (b *builder) listOpenServices(rc *routev3.RouteConfiguration) {
	if !b.agentCollectsEgress() {
		return
	}
	var services []string
	var unblocked []Egress
	for i := range b.c.Egress {
		e := &b.c.Egress[i]
		if _, blocked := e.blockedBy(b.c); blocked {
			continue
		}
		if unblocked = append(unblocked, *e); e.allowsConnections() {
			services = append(services, e.Service)
		}
	}
	fields := map[string]*structpb.Value{openServices: structpb.NewStringValue(strings.Join(services, " "))}
	if b.leasesRequests() {
		fields[openDestinations] = b.destinationsField(unblocked)
	}
	setAgentMetadata(rc, openMetadata, fields)
}

// setAgentMetadata sets one namespace of the route metadata that the agent reads.
func setAgentMetadata(rc *routev3.RouteConfiguration, namespace string, fields map[string]*structpb.Value) {
	if rc.Metadata == nil {
		rc.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{}}
	}
	rc.Metadata.FilterMetadata[namespace] = &structpb.Struct{Fields: fields}
}

// ReadOpenServices returns the external services to which a proxy may keep connections open, given its OutboundHTTP
// routes. It returns false if the routes have no such list, for example because an older server sent them.
func ReadOpenServices(routes *anypb.Any) (services []string, ok bool) {
	metadata, err := metadataOf(routes.GetValue())
	list := metadata.GetFilterMetadata()[openMetadata]
	return strings.Fields(list.GetFields()[openServices].GetStringValue()), err == nil && list != nil
}

// The classifier's connection manager authorizes nothing and changes as little as possible. It forwards the requests for
// external services to loopListener, which treats them like any other call. A request that it passes to its dialed
// address therefore never meets a service's routes, clusters or credential.
const (
	classifierRoutes      = "out/sort/requests" // RDS
	classifierLoopCluster = "out/sort/loop"     // connects to loopListener
	passRequestCluster    = "out/sort/pass"     // passCluster for requests

	// clientSchemeHeader keeps the client's X-Forwarded-Proto while Envoy works with its own.
	clientSchemeHeader = "x-ztmesh-scheme"

	// absoluteHeader is present if the client has sent an absolute URL, as it does to a forward proxy, or has used HTTP/2.
	absoluteHeader = "x-ztmesh-absolute"
	// absoluteSuffix ends the names of the clusters that send an absolute URL over HTTP/1.
	absoluteSuffix = "/absolute"

	dialedAddressKey = "zt.sort.dialed"
	bareHostKey      = "zt.sort.host" // the Host without its port
)

// classifierManager returns the connection manager that classifies intercepted requests by their Host.
// Some changes to a passed request are unavoidable. Envoy drops hop-by-hop headers, rejects malformed requests, and
// cancels a request when its client half-closes the connection.
func (b *builder) classifierManager() *hcmv3.HttpConnectionManager {
	hcm := &hcmv3.HttpConnectionManager{
		StatPrefix:     classifierStatPrefix,
		RouteSpecifier: routesByRDS(classifierRoutes),
		HttpFilters: []*hcmv3.HttpFilter{
			b.httpFilter("zt.dialed", &httpsetstatev3.Config{ClearRouteCache: true, OnRequestHeaders: []*setstatev3.FilterStateValue{
				filterStateValue(dialedAddressKey, "%DOWNSTREAM_LOCAL_ADDRESS%"),
			}}),
			b.httpFilter(routeFilter, &httpsetstatev3.Config{}),
			b.passedReconnectFilter(),
			b.router(),
		},
		UpgradeConfigs:            []*hcmv3.HttpConnectionManager_UpgradeConfig{{UpgradeType: "websocket"}, {UpgradeType: "CONNECT"}},
		InternalAddressConfig:     noInternalAddresses(),
		SkipXffAppend:             true,
		GenerateRequestId:         wrapperspb.Bool(false),
		ForwardClientCertDetails:  hcmv3.HttpConnectionManager_ALWAYS_FORWARD_ONLY,
		StreamIdleTimeout:         durationpb.New(0),
		CommonHttpProtocolOptions: &corev3.HttpProtocolOptions{},
		Http2ProtocolOptions:      &corev3.Http2ProtocolOptions{AllowConnect: true, MaxConcurrentStreams: wrapperspb.UInt32(DefaultMaxConnections)},
		AccessLog:                 b.accessLog("http"),
	}
	b.listenerWindows(hcm, localStreamWindow, localConnectionWindow)
	passUnchanged(hcm)
	http1 := hcm.HttpProtocolOptions
	http1.HeaderKeyFormat, http1.DefaultHostForHttp_10 = b.preserveCase(), missingHost
	// Some clients offer TLS on ordinary requests (RFC 2817), and Envoy closes a connection after a declined upgrade.
	http1.IgnoreHttp_11Upgrade = []*typematcherv3.StringMatcher{{IgnoreCase: true, MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: "TLS/"}}}
	// Envoy forwards only the upgrades that its configuration names, so every upgrade is disguised as a WebSocket.
	b.addEarlyHeader(hcm, setHeader(clientUpgradeHeader, "%REQ(UPGRADE)%"))
	b.addEarlyHeader(hcm, &corev3.HeaderValueOption{Header: &corev3.HeaderValue{Key: "upgrade", Value: "websocket"}, AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS})
	b.addEarlyHeader(hcm, setHeader(clientSchemeHeader, "%REQ(X-FORWARDED-PROTO)%"))
	if b.host.KeepsAbsoluteURLs { // Envoy gives the other requests their scheme later
		b.addEarlyHeader(hcm, setHeader(absoluteHeader, "%REQ(:SCHEME)%"))
	}

	b.countCalls(hcm)
	b.logClassifiedRequests(hcm)
	for _, l := range hcm.AccessLog { // loopListener logs the requests that have no verdict
		l.Filter = allFilters(l.Filter, b.celFilter(hasState(classifiedVerdictKey)))
	}
	if b.host.RecordsRefusals { // a request that cannot be parsed has no verdict, and never reaches loopListener
		b.identifyRefusals(hcm, statedDetails())
		unparsed := b.decisionLog()
		unparsed.Filter = allFilters(requestEnded(), b.refusedLocally(), b.celFilter("!("+hasState(classifiedVerdictKey)+")"))
		hcm.AccessLog = append(hcm.AccessLog, unparsed)
	}
	return hcm
}

func (b *builder) preserveCase() *corev3.Http1ProtocolOptions_HeaderKeyFormat {
	return &corev3.Http1ProtocolOptions_HeaderKeyFormat{HeaderFormat: &corev3.Http1ProtocolOptions_HeaderKeyFormat_StatefulFormatter{
		StatefulFormatter: b.filterConfig("preserve_case", &preservecasev3.PreserveCaseFormatterConfig{ForwardReasonPhrase: true}),
	}}
}

// classifierRequestResources builds the routes of classifierManager and the clusters that only they use.
func (b *builder) classifierRequestResources() {
	rc := ignorePort(&routev3.RouteConfiguration{Name: classifierRoutes, RequestHeadersToRemove: []string{clientUpgradeHeader, clientSchemeHeader}})
	if b.host.KeepsAbsoluteURLs {
		rc.RequestHeadersToRemove = append(rc.RequestHeadersToRemove, absoluteHeader)
	}
	rules := b.interceptedRules()
	contested := rules.contestedPorts()
	unnamed := func() []*routev3.Route {
		nobody := forwardedRequest(classifierLoopCluster)
		nobody.Match.FilterState = []*typematcherv3.FilterStateMatcher{stateEndsWith(originKey, originNobody)}
		return withTunnels(slices.Concat([]*routev3.Route{nobody}, b.rangeRequests(contested), b.otherRequests()))
	}
	for _, host := range rules.hosts() {
		var routes []*routev3.Route
		byPort := rules.matching(host)
		for _, port := range sortedPorts(byPort) {
			if r := byPort[port]; r.Protocol != TCP {
				list := []*routev3.Route{b.serviceRequest(r)}
				if r.ExplicitOnly { // see refusingRules
					list = append(b.rangeRequests(contested), list...)
				}
				for _, route := range list {
					route.Match.FilterState = append(route.Match.FilterState, stateEndsWith(dialedAddressKey, ":"+portText(port)))
				}
				routes = append(routes, list...)
			}
		}
		if len(routes) > 0 && host != missingHost { // any namespace can declare that host, and Envoy rejects duplicate domains
			rc.VirtualHosts = append(rc.VirtualHosts, &routev3.VirtualHost{Name: host, Domains: hostDomains(host), Routes: append(routes, unnamed()...)})
		}
	}
	others := unnamed()
	others = slices.Insert(others, len(others)-2, b.requestsByAddress()...) // before the two routes from otherRequest
	rc.VirtualHosts = append(rc.VirtualHosts,
		&routev3.VirtualHost{Name: missingHost, Domains: []string{missingHost}, Routes: b.requestsWithoutHost(unnamed())},
		&routev3.VirtualHost{Name: kindOther, Domains: []string{"*"}, Routes: others})
	b.add(classifierRoutes, rc)

	var clusters []*clusterv3.Cluster
	for _, suffix := range b.urlSuffixes() {
		clusters = append(clusters, passedCluster(passRequestCluster+suffix), b.internalCluster(rangeRequestCluster+suffix, string(inspectNothing)))
		if b.keepsSources() {
			clusters = append(clusters, b.internalCluster(sourceRequestCluster+suffix, sourceListener))
		}
	}
	for _, c := range clusters {
		c.ConnectionPoolPerDownstreamConnection = true // NTLM and Negotiate authenticate a connection, and shareRange describes one
		http1 := http1Options()
		http1.HeaderKeyFormat, http1.SendFullyQualifiedUrl = b.preserveCase(), strings.HasSuffix(c.Name, absoluteSuffix)
		c.TypedExtensionProtocolOptions = b.httpOptions(nil, clientProtocol(http1), closeIdleAfter(externalIdleTimeout))
		b.add(c.Name, c)
	}
}

// serviceRequest returns the route for the requests that a rule of an HTTP service matches. If the service lists the
// dialed port, that port replaces the one in the Host, by which loopListener selects the service.
func (b *builder) serviceRequest(r classifierRule) *routev3.Route {
	if !r.granted {
		return b.refusedRequest(VerdictNoGrant, r.Service)
	}
	route := forwardedRequest(classifierLoopCluster)
	if r.hasPort(r.port) {
		route.TypedPerFilterConfig = b.routeState(b.computed(bareHostKey, `re.extract(request.host, '^(.*?)(:[0-9]*)?$', '\\1')`))
		route.GetRoute().HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: stateFormat(bareHostKey) + ":" + portText(r.port)}
	}
	return route
}

// classifierLoop returns the cluster that carries connections and requests to loopListener.
func (b *builder) classifierLoop() *clusterv3.Cluster {
	c := b.internalCluster(classifierLoopCluster, loopListener)
	c.TypedExtensionProtocolOptions = b.httpOptions(nil, clientProtocol(http1Options()), closeIdleAfter(time.Minute)) // before the listener closes them
	return c
}

// clientProtocol makes a cluster use the HTTP version of each request's client.
func clientProtocol(http1 *corev3.Http1ProtocolOptions) func(*upstreamhttpv3.HttpProtocolOptions) {
	http2 := &corev3.Http2ProtocolOptions{AllowConnect: true}
	setWindows(http2, localStreamWindow, trafficConnectionWindow) // Envoy opens at most 1,024 streams on a connection
	return func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.UpstreamProtocolOptions = &upstreamhttpv3.HttpProtocolOptions_UseDownstreamProtocolConfig{
			UseDownstreamProtocolConfig: &upstreamhttpv3.HttpProtocolOptions_UseDownstreamHttpConfig{HttpProtocolOptions: http1, Http2ProtocolOptions: http2},
		}
	}
}

// otherRequests returns the routes for the requests that match no external service.
func (b *builder) otherRequests() []*routev3.Route {
	if b.refusesOthers() {
		return []*routev3.Route{b.refusedRequest(VerdictRefused, "")}
	}
	return b.passedRequests()
}

// withTunnels precedes each route with a copy for CONNECT requests, because the dialed server may be a proxy.
func withTunnels(routes []*routev3.Route) (out []*routev3.Route) {
	for _, r := range routes {
		tunnel := proto.CloneOf(r)
		tunnel.Match.PathSpecifier = connectMatch().PathSpecifier
		out = append(out, tunnel, r)
	}
	return out
}

// requestsWithoutHost returns the routes for HTTP/1.0 requests that have no Host. The dialed name takes its place if it
// belongs to an HTTP service, whose rules would otherwise be skipped. The given routes handle the other requests.
func (b *builder) requestsWithoutHost(others []*routev3.Route) []*routev3.Route {
	for _, other := range others {
		if action := other.GetRoute(); action != nil {
			action.HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: "%DOWNSTREAM_LOCAL_ADDRESS%"}
		}
	}
	return append([]*routev3.Route{requestForDialedName()}, others...)
}

// requestForDialedName returns a route that replaces the Host with the dialed name, if that name selects an HTTP service.
func requestForDialedName() *routev3.Route {
	r := forwardedRequest(classifierLoopCluster)
	r.Match.FilterState = []*typematcherv3.FilterStateMatcher{stateEndsWith(selectionKey, "|"+kindHTTP)}
	r.GetRoute().HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: stateFormat(dialedNameKey) + ":%DOWNSTREAM_LOCAL_PORT%"}
	return r
}

// requestsByAddress returns the routes for the requests that would be refused because their Host is an IP address, although
// the dialed name selects a service without TLS. The proxy does not read passed requests on most ports, so such a request
// is recorded under the dialed name, and must keep working with the service that is suggested for that name.
func (b *builder) requestsByAddress() (out []*routev3.Route) {
	for i := range b.c.Egress {
		if e := &b.c.Egress[i]; b.refusesOthers() && e.Protocol != TCP && e.Plaintext && !e.ExplicitOnly {
			r := requestForDialedName()
			r.Match.FilterState = append(r.Match.FilterState, stateContains(selectionKey, "|"+e.Service+"|"))
			r.Match.Headers = append(r.Match.Headers, headerMatches(":authority", `([0-9.]+|\[[0-9a-fA-F:.]+\])(:[0-9]*)?`))
			out = append(out, r)
		}
	}
	return out
}

// forwardedRequest returns a route that sends every request to a cluster, with the headers that the client sent.
func forwardedRequest(cluster string) *routev3.Route {
	action := &routev3.RouteAction{ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: cluster}}
	Limits{}.setTimeouts(action)
	return &routev3.Route{
		Name: cluster, Match: everyPath(), Action: &routev3.Route_Route{Route: action},
		RequestHeadersToRemove: []string{"x-forwarded-proto"},
		RequestHeadersToAdd: []*corev3.HeaderValueOption{ // Envoy omits an empty header
			setHeader("upgrade", "%REQ("+clientUpgradeHeader+")%"), setHeader("x-forwarded-proto", "%REQ("+clientSchemeHeader+")%"),
		},
	}
}

// urlSuffixes returns the suffixes of the clusters that send requests to their dialed address, in the order of their routes.
func (b *builder) urlSuffixes() []string {
	if b.host.KeepsAbsoluteURLs {
		return []string{absoluteSuffix, ""}
	}
	return []string{""}
}

// forwardedAs is forwardedRequest for the requests that need the cluster with one of the urlSuffixes.
func forwardedAs(cluster, suffix string) *routev3.Route {
	r := forwardedRequest(cluster + suffix)
	if suffix == absoluteSuffix {
		r.Match.Headers = []*routev3.HeaderMatcher{headerMatches(absoluteHeader, "http")}
	}
	return r
}

// refusedRequest returns a route that denies every request for lack of a grant. The service may be empty.
func (b *builder) refusedRequest(verdict, service string) *routev3.Route {
	r := b.noGrant()
	r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, decisionID())
	r.TypedPerFilterConfig = b.routeState(filterStateValue(classifiedVerdictKey, verdict), filterStateValue(classifiedServiceKey, cmp.Or(service, "-")))
	return r
}

// routeState returns the route settings that make the filter named routeFilter set additional filter state.
func (b *builder) routeState(values ...*setstatev3.FilterStateValue) map[string]*anypb.Any {
	return map[string]*anypb.Any{routeFilter: b.any(&httpsetstatev3.Config{OnRequestHeaders: values})}
}

// stateEndsWith returns a route condition on the end of a filter state value.
func stateEndsWith(key, suffix string) *typematcherv3.FilterStateMatcher {
	return &typematcherv3.FilterStateMatcher{Key: key, Matcher: &typematcherv3.FilterStateMatcher_StringMatch{
		StringMatch: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Suffix{Suffix: suffix}},
	}}
}

// stateContains returns a route condition on a part of a filter state value.
func stateContains(key, part string) *typematcherv3.FilterStateMatcher {
	return &typematcherv3.FilterStateMatcher{Key: key, Matcher: &typematcherv3.FilterStateMatcher_StringMatch{
		StringMatch: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Contains{Contains: part}},
	}}
}
