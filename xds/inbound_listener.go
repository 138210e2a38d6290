package xds

import (
	"fmt"
	"slices"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// inboundListener returns the listener for one served port. A connection must first pass mTLS and the
// connection gate, which checks that the caller's identity may connect. The listener then authorizes each
// request, or the whole connection on a TCP port.
func (b *builder) inboundListener(in *Inbound) *listenerv3.Listener {
	// The connection gate is the first filter, so denied connections never reach an HTTP parser or the health
	// check. Being first also lets the gate terminate a connection in any state.
	filters := []*listenerv3.Filter{b.networkFilterByECDS(GateName(b.c.Workload, in.Name), denyAllNetwork())}
	if in.Protocol.IsHTTP() {
		filters = append(filters, b.inboundHTTPFilter(in))
	} else {
		filters = append(filters, b.networkFilterByECDS(TCPPolicyName(b.c.Workload, in.Name), denyAllTCP()))
		if b.checksHandshakes(in) {
			filters = append(filters, stateByECDS(handshakeName(b.c.Workload, in.Name)))
		}
		filters = append(filters, b.inboundTCPFilters(in, true)...)
	}
	name := InboundListener(in.Name)
	l := newListener(name)
	l.TrafficDirection = corev3.TrafficDirection_INBOUND
	l.AccessLog = append([]*accesslogv3.AccessLog{b.terminationLog()}, b.countRefused(in)...)
	l.FilterChains = []*listenerv3.FilterChain{{
		Name:                          name,
		TransportSocket:               b.serverTLS(in),
		TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		Filters:                       filters,
	}}
	if !in.Protocol.IsHTTP() {
		l.FilterChains = append(l.FilterChains, b.tcpHealthChain(in))
		b.limitTCPBuffer(&l.PerConnectionBufferLimitBytes)
	}
	if b.acceptsTunnels(in) {
		l.FilterChains = append(l.FilterChains, b.tunnelChain(in))
	}
	if b.opensPlaintext(in) {
		l.FilterChains = append(l.FilterChains, b.plaintextChain(in))
	}
	if b.marksPeers() {
		b.selectByMark(l, in)
	} else if len(l.FilterChains) > 1 || b.host.CountsTraffic { // Envoy reads the SNI only if the listener has a TLS inspector
		b.addTLSInspector(l, b.opensPlaintext(in))
	}
	return l
}

// inboundHTTPFilter returns the connection manager that authorizes requests on a port. Its filters run in
// this order:
//
//  1. Caller Blocks, which apply even if other configuration is wrong or missing.
//  2. The health check, which is available without a rule to every peer that passes the gate. The proxy
//     responds without calling the application.
//  3. JWT verification, which identifies the user.
//  4. User Blocks.
//  5. Shadow rules, which never deny a request.
//  6. The policy.
//  7. Leases and the external authorizer, for requests that the policy allows.
//  8. The router.
//
// No filter changes the path, so the application receives the path that was authorized.
//
// All filters except 2 and 8 load their configuration through ECDS, so updates apply to open connections
// immediately. A change to the listener itself applies only to new connections; open connections keep the old
// listener until they are drained hours later. Any logic that denies requests, removes headers or generates
// responses must therefore be in an ECDS resource or in the routes. Every ECDS filter except 5 denies all
// requests while its resource is missing.
func (b *builder) inboundHTTPFilter(in *Inbound, logs ...*accesslogv3.AccessLog) *listenerv3.Filter {
	w := b.c.Workload
	filters := slices.Concat([]*hcmv3.HttpFilter{b.httpFilterByECDS(BlockName(w, in.Name), b.denyAllChain())}, b.healthFilters(in), []*hcmv3.HttpFilter{
		b.httpFilterByECDS(TokensName(w, in.Name), b.denyAllChain()),
		b.httpFilterByECDS(UserBlockName(w, in.Name), b.denyAllChain()),
		b.httpFilterByECDS(ShadowName(w, in.Name), emptyChain()),
		b.httpFilterByECDS(PolicyName(w, in.Name), b.denyAllChain()),
	})
	return b.inboundConnectionManager(in, true, filters, logs...)
}

// addRequestFilters builds the ECDS resources of inboundHTTPFilter, except for the policy. The last parameter is the filter
// chain for the requests that the policy has allowed.
func (b *builder) addRequestFilters(in *Inbound, allowed proto.Message) {
	w := b.c.Workload
	b.addExtension(BlockName(w, in.Name), b.callerBlocks(in))
	b.addExtension(TokensName(w, in.Name), b.withSavedTokens(in, b.tokenChain(in)))
	b.addExtension(UserBlockName(w, in.Name), b.userBlocks(in))
	b.addExtension(ShadowName(w, in.Name), b.shadow(in))
	b.addExtension(AuthorizerName(w, in.Name), b.withLease(in, allowed))
}

// inboundConnectionManager returns a connection manager that runs the given filters, then the external
// authorizer and the router. The gated parameter is true if a gate filter precedes the connection manager.
// The given access logs are added to the standard access logs.
func (b *builder) inboundConnectionManager(in *Inbound, gated bool, filters []*hcmv3.HttpFilter, logs ...*accesslogv3.AccessLog) *listenerv3.Filter {
	filters = append(filters, b.httpFilterByECDS(AuthorizerName(b.c.Workload, in.Name), b.denyAllChain()))
	hcm := b.loggedConnectionManager("in_"+in.Name, append(filters, b.dialHTTPFilters(in)...)...)
	hcm.AccessLog = append(hcm.AccessLog, logs...)
	if in.Protocol == HTTP {
		allowWebSockets(hcm)
	}
	b.limitConnectionAge(hcm, gated)
	b.listenerWindows(hcm, b.peerWindow(), peerConnectionWindow)
	// The connection gate checks a connection only when the client sends data. HTTP/2 pings force even an
	// idle or read-only client to reply, so the gate can terminate the connection after the client loses
	// access.
	hcm.Http2ProtocolOptions.ConnectionKeepalive = callerPings(b.tracksStreams(in) || !gated && b.host.OutlastsPauses)
	if !gated && b.marksPeers() {
		b.liftAgeLimits(hcm)
	}
	hcm.LocalReplyConfig = explainDenial()
	// Envoy uses the first mapper that matches.
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(append(b.refusalID(), retryHeader())...), b.markRetriable())
	b.reportDeadlines(hcm)
	b.identifyRefusals(hcm, statedDetails())
	hcm.RouteSpecifier = routesByRDS(InboundListener(in.Name))
	b.countServed(hcm, in, gated)
	b.servePerConnection(hcm, in, gated)
	b.logOpenStreams(hcm)
	if gated && b.tracksStreams(in) && !b.tracksHTTP(in) {
		b.logStreamConnections(hcm, in)
	}
	if !gated && b.logsOpenStreams() {
		hcm.AccessLog = append(hcm.AccessLog, b.plaintextLog(openStream()))
	}
	b.setDefaultHost(hcm, in)
	return b.networkFilter("envoy.filters.network.http_connection_manager", hcm)
}

// inboundTCPFilters returns the filters that connect a TCP client to the application. The gated parameter is
// true if a gate precedes these filters.
//
// The proxy normally waits for the client's first data and checks the gate and the policy. Only then does it
// connect to the application. If the client disconnects earlier, the application never sees the connection.
//
// On a server-first port, the client waits for the application to send data. The proxy therefore connects
// right after the TLS handshake, which accepts only authorized clients (see Peers).
func (b *builder) inboundTCPFilters(in *Inbound, gated bool) []*listenerv3.Filter {
	var filters []*listenerv3.Filter
	logs, options := b.connectionLog(in), b.connectionLogOptions()
	if !gated {
		logs, options = []*accesslogv3.AccessLog{b.plaintextLog(connectionOpen())}, openConnectionOptions()
	}
	logs = append(append(logs, b.allowedConnectionLog()), b.closedLog(reason.Limit, connectionEnded(), responseFlags("UO"))...)
	mode := tcpproxyv3.UpstreamConnectMode_ON_DOWNSTREAM_TLS_HANDSHAKE
	if !in.ServerFirst {
		mode = tcpproxyv3.UpstreamConnectMode_ON_DOWNSTREAM_DATA
		filters = append(filters, b.closeUnused())
	}
	filters = append(filters, b.dialFilters(in)...)
	return append(filters, b.networkFilter("envoy.filters.network.tcp_proxy", b.countServedConnections(&tcpproxyv3.TcpProxy{
		StatPrefix:                      "in_" + in.Name,
		ClusterSpecifier:                &tcpproxyv3.TcpProxy_Cluster{Cluster: AppCluster(in.Name)},
		UpstreamConnectMode:             mode,
		MaxEarlyDataBytes:               wrapperspb.UInt32(bufferLimit),
		MaxDownstreamConnectionDuration: b.maxTCPDuration(gated),
		IdleTimeout:                     durationpb.New(in.IdleTimeout),
		AccessLog:                       append(b.accessLog("tcp"), logs...),
		AccessLogOptions:                options,
	}, in)))
}

// closeUnused returns a filter that closes a connection if the client hangs up without sending any data.
// Probes, load balancers and shrinking connection pools often hang up this way. Without the filter, Envoy's
// tcp_proxy would keep both sides open while it waits for data.
//
// The filter is a network RBAC filter that denies a connection if request.size is 0. Envoy runs such a filter
// when the first data arrives or the connection ends, whichever comes first. The size is therefore 0 only if
// the connection ended without data.
func (b *builder) closeUnused() *listenerv3.Filter {
	none, err := parseCEL("request.size == 0")
	if err != nil {
		b.errs = append(b.errs, err)
	}
	return b.networkFilter("envoy.filters.network.rbac", &networkrbacv3.RBAC{
		StatPrefix: "zt_unused_",
		Rules: &rbacv3.RBAC{Action: rbacv3.RBAC_DENY, Policies: map[string]*rbacv3.Policy{unusedPolicy: {
			Permissions: []*rbacv3.Permission{{Rule: &rbacv3.Permission_Any{Any: true}}},
			Principals:  []*rbacv3.Principal{{Identifier: &rbacv3.Principal_Any{Any: true}}},
			Condition:   none,
		}}},
	})
}

// servePerConnection adapts the complete connection manager of a port with PerConnection. The callee takes over the
// work of the caller's proxy, which may not parse the requests. The gated parameter is true for mesh callers.
func (b *builder) servePerConnection(hcm *hcmv3.HttpConnectionManager, in *Inbound, gated bool) {
	if !in.PerConnection {
		return
	}
	hcm.CommonHttpProtocolOptions.IdleTimeout = durationpb.New(perConnectionIdleTimeout)
	if !gated {
		return
	}
	// The client called without TLS, whereas Envoy would derive "https" from the connection between the proxies.
	scheme := setHeader("x-forwarded-proto", "http")
	scheme.AppendAction = corev3.HeaderValueOption_ADD_IF_ABSENT
	b.addEarlyHeader(hcm, scheme)
	// Routes cannot remove these headers, because Envoy adds them after the router. The first filter is the last one
	// to process a response.
	remove := &headermutationv3.Mutations{}
	for _, name := range proxyResponseHeaders() {
		remove.ResponseMutations = append(remove.ResponseMutations, &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Remove{Remove: name}})
	}
	hcm.HttpFilters = append([]*hcmv3.HttpFilter{
		b.httpFilter("envoy.filters.http.header_mutation", &headermutationv3.HeaderMutation{Mutations: remove}),
	}, hcm.HttpFilters...)
	if b.tracksHTTP(in) { // see maxTCPDuration
		hcm.CommonHttpProtocolOptions.MaxConnectionDuration, hcm.CommonHttpProtocolOptions.MaxStreamDuration = nil, nil
		b.logHTTPConnections(hcm, in)
	}
}

// Proxies always connect to a dual-stack pod at the address of its instance, so only callers outside the mesh arrive at
// its second address. That address has copies of the inbound listeners, because adding it to the listeners themselves
// would drain their connections.

// SecondAddress returns a pod's second address if the pod's proxy must listen there, and "" otherwise. That requires an
// Exception with peers in the address's IP family. Without one, the connect must fail, so that clients try the other family.
//
// If the mesh routes by name, the IPv6 calls of other pods bypass their proxies, and depend on that failure too.
func (c *Config) SecondAddress(f Features, address string) string {
	if address == "" || !f.Pod || !f.DualStack || !c.ByAddress {
		return ""
	}
	for i := range c.Inbound {
		for _, p := range c.Inbound[i].Plaintext {
			if slices.ContainsFunc(p.CIDRs, func(peers string) bool { return anyAddress(peers) == anyAddress(address) }) {
				return address
			}
		}
	}
	return ""
}

// addSecondListeners adds a copy of each inbound listener at the given address. It does nothing if the address is empty.
func (b *builder) addSecondListeners(listeners []*unboundListener, address string) {
	if address == "" {
		return
	}
	for _, l := range listeners {
		if l.port != 0 && (l.Name == podInbound || strings.HasPrefix(l.Name, InboundListener(""))) {
			name := l.Name + secondSuffix
			tail := b.encode(&listenerv3.Listener{Name: name, Address: socketAddress(address, l.port)}) // replaces the name in the body
			b.addResource(&Resource{Type: ListenerType, Name: name, Version: version(fmt.Append(nil, l.Version, tail)), Body: l.Body, pieces: l.pieces, tail: tail})
		}
	}
}
