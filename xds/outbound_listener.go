package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// outboundHTTPListener returns the listener that accepts the workload's outbound HTTP calls. The listener
// contains nothing workload-specific, so many workloads can share one encoded copy. Workloads without grants
// also get the listener, so that their calls fail with an explanation.
func (b *builder) outboundHTTPListener() *listenerv3.Listener {
	return b.callsListener(OutboundHTTP, b.callsManager(OutboundHTTP, b.egressFilters()...))
}

func (b *builder) addOutboundHTTPListener() {
	calls := b.outboundHTTPListener()
	if b.host.Intercepts {
		// The policy needs the original destination (see ifAccepted). The filter is present even if no service
		// has ExplicitOnly, because another namespace could otherwise drain the listener by adding a grant.
		calls.ListenerFilters = b.restoreDestination()
	}
	b.addListener(calls, EgressPort, true)
}

// callsManager returns a connection manager for the workload's outbound HTTP calls that uses the named route
// configuration.
func (b *builder) callsManager(routes string, filters ...*hcmv3.HttpFilter) *hcmv3.HttpConnectionManager {
	hcm := b.outboundManager("out_http", routes, slices.Concat(filters, b.onDemandFilters())...)
	if len(filters) > 0 { // the filters authorize calls to external services
		b.logOpenStreams(hcm)
	}
	return hcm
}

// outboundManager is callsManager with another prefix for its statistics.
func (b *builder) outboundManager(statPrefix, routes string, filters ...*hcmv3.HttpFilter) *hcmv3.HttpConnectionManager {
	hcm := b.loggedConnectionManager(statPrefix, append(filters, b.sessionFilters()...)...)
	// Accept protocol upgrades at the listener level. The routes decide which calls may upgrade.
	hcm.Http2ProtocolOptions.AllowConnect = true
	// Raise the stream limit, because a gRPC client uses a single connection and would queue calls that
	// exceed the limit.
	hcm.Http2ProtocolOptions.MaxConcurrentStreams = wrapperspb.UInt32(DefaultMaxConnections)
	// Do not append to X-Forwarded-For, because the client is always the local workload. The callee's proxy
	// appends the address.
	hcm.SkipXffAppend = true
	hcm.LocalReplyConfig = explainDenial()
	// Keep the reason header that the no-grant route sets.
	hcm.LocalReplyConfig.Mappers[0].HeadersToAdd[0].AppendAction = corev3.HeaderValueOption_ADD_IF_ABSENT
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(), explainTooLarge())
	b.reportDeadlines(hcm)
	b.countCalls(hcm)
	b.logRequestFailures(hcm)
	b.reportShedRequests(hcm)
	hcm.RouteSpecifier = routesByRDS(routes)
	return hcm
}

// outboundTCPListener returns a listener that forwards a local port to one destination.
func (b *builder) outboundTCPListener(name, cluster string, limits Limits) *listenerv3.Listener {
	proxy := &tcpproxyv3.TcpProxy{
		StatPrefix: "out_tcp",
		// Try another instance if the first one does not respond.
		MaxConnectAttempts: wrapperspb.UInt32(2),
		ClusterSpecifier:   &tcpproxyv3.TcpProxy_Cluster{Cluster: cluster},
		IdleTimeout:        durationpb.New(limits.IdleTimeout),
		AccessLog:          b.accessLog("tcp"),
	}
	if service := externalServiceOf(cluster); service != "" { // external services have no proxy, so the caller's proxy logs the connection
		proxy.AccessLog, proxy.AccessLogOptions = append(proxy.AccessLog, b.allowedConnectionLog()), openConnectionOptions()
		b.countConnections(proxy, toDestination())
		b.logConnectFailures(proxy)
		b.logOpenCalls(proxy, service, socketFormat, "true")
	} else {
		b.countUnconnected(proxy, toDestination())
		proxy.OnDemand = b.onDemandConnections()
	}
	l := newListener(name)
	l.TrafficDirection = corev3.TrafficDirection_OUTBOUND
	l.FilterChains = []*listenerv3.FilterChain{{
		Name:    name,
		Filters: []*listenerv3.Filter{b.networkFilter("envoy.filters.network.tcp_proxy", proxy)},
	}}
	return l
}

// outboundResources builds all resources for the workload's outbound calls.
func (b *builder) outboundResources() {
	b.addSharedListener(OutboundHTTP, (*builder).addOutboundHTTPListener)
	b.addOutboundRoutes()
	b.addSharedEgressPolicies()
	if b.host.InternalListeners {
		b.addSharedListener(loopListener, (*builder).loop)
		b.addNumberedLoop()
	}
	if b.interceptsCalls() {
		b.interceptedCalls()
	}
	if b.routesDialed() {
		b.dialedResources()
	}
	b.classifierResources()
	if b.catalogs.destinations == nil { // see addCatalogClusters
		b.addClusters(b.destinationClusters())
	}
	type target struct {
		cluster string
		limits  Limits
	}
	tcpTargets := map[string]target{} // by service and port
	for i := range b.c.Destinations {
		if d := &b.c.Destinations[i]; b.c.hasTCPCall(d) {
			tcpTargets[d.Service+" "+d.Port] = target{d.Cluster(), d.Limits}
		}
	}
	for i := range b.c.Egress {
		e := &b.c.Egress[i]
		b.externalClusters(e)
		if _, blocked := e.blockedBy(b.c); e.Protocol == TCP && !blocked && len(e.Hosts) > 0 && !isWildcard(e.Hosts[0]) {
			tcpTargets[e.Service+" "+ExternalPort] = target{e.connectionCluster(e.Hosts[0], e.Port), e.Limits}
		}
	}
	for _, t := range b.c.TCPCalls {
		if to, ok := tcpTargets[t.Service+" "+t.Port]; ok {
			b.addListener(b.outboundTCPListener(TCPListener(t.LocalPort), to.cluster, to.limits), t.LocalPort, true)
		}
	}
}

// freePort returns a port that no TCPCall uses as its local port. It starts at the given port and counts up
// in steps of two, so that searches from an odd and an even port never return the same result.
func (b *builder) freePort(first uint32) uint32 {
	for slices.ContainsFunc(b.c.TCPCalls, func(t TCPCall) bool { return t.LocalPort == first }) {
		first += 2 // step by 2 so that virtualPort and otherPort never collide
	}
	return first
}

// classifierResources builds the classifier, apart from the filter chains that deliver intercepted connections to it.
func (b *builder) classifierResources() {
	if !b.hasClassifier() {
		return
	}
	inspections := []inspection{inspectNothing, inspectTLS, inspectWeb}
	if b.hasFirstStage() {
		inspections = append(inspections, inspectBriefly)
		b.addExtension(firstStageName, &networkstatev3.Config{OnNewConnection: b.firstStageValues()})
		b.classifierRequestResources()
	}
	for _, i := range inspections {
		b.addSharedListener(string(i), func(b *builder) {
			b.addListener(b.classifierListener(i), 0, true)
			b.add(string(i), b.internalCluster(string(i), string(i)))
		})
	}
	b.add(classifierLoopCluster, b.classifierLoop())
	b.addExtension(verdictName, &networkstatev3.Config{OnNewConnection: b.verdictValues()})
	b.tunnelResources()
	b.terminationResources()
}
