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
	if b.host.HalfClosesTunnels {
		b.divertTunnels(calls)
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
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(b.refusalID()...), explainTooLarge())
	b.reportDeadlines(hcm)
	b.identifyRefusals(hcm, statedDetails())
	b.countCalls(hcm)
	b.logRequestFailures(hcm)
	b.reportShedRequests(hcm)
	hcm.RouteSpecifier = routesByRDS(routes)
	return hcm
}

// outboundTCPListener returns a listener that forwards a local port to one destination. The server is the value of
// destinationTag, or empty.
func (b *builder) outboundTCPListener(name, cluster, server string, limits Limits) *listenerv3.Listener {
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
		b.logOpenCalls(proxy, service, server, socketFormat, "true")
	} else {
		b.countUnconnected(proxy, toDestination())
		b.countCallersAnswers(proxy)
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
	services := b.catalogs.services
	if b.catalogs.destinations == nil {
		services = b.cache.servicesOf(b.c.Destinations)
		b.kept = append(b.kept, services)
	}
	b.addShared("outbound listeners", b.keepDisplacingCalls, (*builder).outboundListeners)
	if b.hasClassifier() {
		b.addShared("classifier listeners", nil, (*builder).classifierListeners)
		if b.hasInstanceCA() {
			b.addShared("termination listener", nil, (*builder).addTerminationListener)
		}
	}
	b.addShared("egress", b.keepEgress, (*builder).egressResources)
	b.addOutboundRoutes(services)
	if b.host.InternalListeners {
		b.addNumberedLoop(services)
	}
	if b.interceptsCalls() {
		b.addVirtualAddresses(services)
	}
	if b.routesDialed() {
		b.addRoutesByTarget(services)
	}
	b.addDestinationClusters(services)
	for _, t := range b.c.TCPCalls {
		b.addTCPCall(t)
	}
}

// outboundListeners builds the listeners for outbound calls that do not depend on the workload's grants, and the resources
// that belong to them.
func (b *builder) outboundListeners() {
	b.addOutboundHTTPListener()
	if b.host.InternalListeners {
		b.loop()
	}
	if b.interceptsCalls() {
		b.interceptedCalls()
	}
	if b.routesDialed() {
		b.addResource(PeerList(nil))
	}
}

// addTCPCall adds the listener of a TCPCall, if the workload may call its service.
func (b *builder) addTCPCall(t TCPCall) {
	name := TCPListener(t.LocalPort)
	for i := range b.c.Egress {
		e := &b.c.Egress[i]
		_, blocked := e.blockedBy(b.c)
		if e.Service == t.Service && t.Port == ExternalPort && e.Protocol == TCP && !blocked && len(e.Hosts) > 0 && !isWildcard(e.Hosts[0]) {
			b.addShared("external call "+name+" "+e.Service, b.keepEgress, func(b *builder) {
				e := &b.c.Egress[i]
				b.addListener(b.outboundTCPListener(name, e.connectionCluster(e.Hosts[0], e.Port), e.Hosts[0]+" "+portText(e.Port), e.Limits), t.LocalPort, true)
			})
			return
		}
	}
	for i := range b.c.Destinations {
		if d := &b.c.Destinations[i]; d.Service == t.Service && d.Port == t.Port {
			addSharedFor(b, name, *d, func(_ *Config, h *holes) Destination { return d.standIn(h) }, func(b *builder, d Destination) {
				b.addListener(b.outboundTCPListener(name, d.Cluster(), "", d.Limits), t.LocalPort, true)
			})
			return
		}
	}
}

// keepDisplacingCalls completes a stand-in with the TCP calls that freePort may have to avoid.
func (b *builder) keepDisplacingCalls(standIn *Config) {
	for _, t := range b.c.TCPCalls {
		if t.LocalPort >= virtualPort && t.LocalPort <= otherPort+2*uint32(len(b.c.TCPCalls)) {
			standIn.TCPCalls = append(standIn.TCPCalls, TCPCall{LocalPort: t.LocalPort})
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

// egressResources builds the resources that depend on the workload's external services, except for the virtual hosts and
// targets that share their resources with mesh destinations.
func (b *builder) egressResources() {
	b.egressPolicies()
	for i := range b.c.Egress {
		b.externalClusters(&b.c.Egress[i])
	}
	if !b.hasClassifier() {
		return
	}
	if b.hasFirstStage() {
		b.addExtension(firstStageName, &networkstatev3.Config{OnNewConnection: b.firstStageValues()})
		b.classifierRequestResources()
	}
	b.addExtension(verdictName, &networkstatev3.Config{OnNewConnection: b.verdictValues()})
	b.add(tunnelsName, b.tunnelRoutes())
	if b.hasInstanceCA() {
		b.add(terminationName, b.terminationRoutes())
	}
}

// classifierListeners builds the classifier's internal listeners and the clusters that connect to them.
func (b *builder) classifierListeners() {
	inspections := []inspection{inspectNothing, inspectTLS, inspectWeb}
	if b.hasFirstStage() {
		inspections = append(inspections, inspectBriefly)
	}
	for _, i := range inspections {
		b.addListener(b.classifierListener(i), 0, true)
		b.add(string(i), b.internalCluster(string(i), string(i)))
	}
	if b.keepsSources() {
		b.addSourceListener()
	}
	b.add(classifierLoopCluster, b.classifierLoop())
	b.addTunnelListener()
}
