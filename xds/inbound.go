package xds

import (
	"strconv"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	healthcheckv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/health_check/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// ReasonHeader is the response header that gives the reason for a 403 response.
const ReasonHeader = "x-ztmesh-reason"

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
		filters = append(filters, b.inboundTCPFilters(in, true)...)
	}
	name := InboundListener(in.Name)
	l := newListener(name)
	l.TrafficDirection = corev3.TrafficDirection_INBOUND
	l.AccessLog = append([]*accesslogv3.AccessLog{b.cutLog()}, b.countRefused(in)...)
	l.FilterChains = []*listenerv3.FilterChain{{
		Name:                          name,
		TransportSocket:               b.serverTLS(in),
		TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		Filters:                       filters,
	}}
	if !in.Protocol.IsHTTP() {
		l.FilterChains = append(l.FilterChains, b.tcpHealthChain(in))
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

// newListener returns a listener without an address. Prepared.ForInstance adds the address.
//
// SO_REUSEPORT is disabled on the listener. With that option, two proxies that run as the same user could
// bind the same address, and the kernel could deliver one workload's connections to the other workload's
// proxy. With the option disabled, the second proxy fails to start instead.
//
// Do not add or remove socket options here, including keepalives. When SO_REUSEPORT is disabled, Envoy
// rejects any update that changes a listener's socket options.
func newListener(name string) *listenerv3.Listener {
	return &listenerv3.Listener{
		Name:                          name,
		EnableReusePort:               wrapperspb.Bool(false),
		PerConnectionBufferLimitBytes: wrapperspb.UInt32(bufferLimit),
	}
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
// listener until they are drained minutes later. Any logic that denies requests, removes headers or generates
// responses must therefore be in an ECDS resource or in the routes. Every ECDS filter except 5 denies all
// requests while its resource is missing.
func (b *builder) inboundHTTPFilter(in *Inbound) *listenerv3.Filter {
	w := b.c.Workload
	filters := []*hcmv3.HttpFilter{
		b.httpFilterByECDS(BlockName(w, in.Name), b.denyAllChain()),
		b.healthFilter(in),
		b.httpFilterByECDS(TokensName(w, in.Name), b.denyAllChain()),
		b.httpFilterByECDS(UserBlockName(w, in.Name), b.denyAllChain()),
		b.httpFilterByECDS(ShadowName(w, in.Name), emptyChain()),
		b.httpFilterByECDS(PolicyName(w, in.Name), b.denyAllChain()),
	}
	return b.inboundConnectionManager(in, true, filters)
}

// inboundConnectionManager returns a connection manager that runs the given filters, then the external
// authorizer and the router. The gated parameter is true if a gate filter precedes the connection manager.
// The given access logs are added to the standard access logs.
func (b *builder) inboundConnectionManager(in *Inbound, gated bool, filters []*hcmv3.HttpFilter, logs ...*accesslogv3.AccessLog) *listenerv3.Filter {
	filters = append(filters, b.httpFilterByECDS(AuthorizerName(b.c.Workload, in.Name), b.denyAllChain()))
	hcm := b.sharedInboundManager(in, gated, filters, logs)
	b.setDefaultHost(hcm, in)
	return b.networkFilter("envoy.filters.network.http_connection_manager", hcm)
}

// inboundManager returns the message for inboundConnectionManager, without the default host. Add settings that name
// the workload to inboundConnectionManager instead, because workloads share the result (see sharedInboundManager).
func (b *builder) inboundManager(in *Inbound, gated bool, filters []*hcmv3.HttpFilter, logs []*accesslogv3.AccessLog) *hcmv3.HttpConnectionManager {
	hcm := b.loggedConnectionManager("in_"+in.Name, append(filters, b.dialHTTPFilters(in)...)...)
	hcm.AccessLog = append(hcm.AccessLog, logs...)
	if in.Protocol == HTTP {
		allowWebSockets(hcm)
	}
	b.limitConnectionAge(hcm, gated)
	b.listenerWindows(hcm, peerStreamWindow, peerConnectionWindow)
	// The connection gate checks a connection only when the client sends data. HTTP/2 pings force even an
	// idle or read-only client to reply, so the gate can terminate the connection after the client loses
	// access.
	hcm.Http2ProtocolOptions.ConnectionKeepalive = &corev3.KeepaliveSettings{
		Interval: durationpb.New(pingInterval),
		Timeout:  durationpb.New(pingTimeout),
	}
	if !gated && b.marksPeers() {
		b.liftAgeLimits(hcm)
	}
	hcm.LocalReplyConfig = explainDenial()
	// Envoy uses the first mapper that matches.
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(retryHeader()), b.markRetriable())
	b.reportDeadlines(hcm)
	hcm.RouteSpecifier = routesByRDS(InboundListener(in.Name))
	b.countServed(hcm, in)
	b.servePerConnection(hcm, in, gated)
	b.logOpenStreams(hcm)
	if !gated && b.logsOpenStreams() {
		hcm.AccessLog = append(hcm.AccessLog, b.plaintextLog(openStream()))
	}
	return hcm
}

// healthFilter returns the filter that responds to health checks from peers. It responds with 200, or with
// 503 while the application reports that it is not ready. An application without a HealthPath is always
// considered ready.
//
// Do not disable the filter on ordinary routes to save CPU time. While the proxy drains, the filter also marks ordinary
// responses, so that callers stop choosing this instance before their next health check.
func (b *builder) healthFilter(in *Inbound) *hcmv3.HttpFilter {
	m := healthResponder()
	m.ClusterMinHealthyPercentages = map[string]*typev3.Percent{b.checkedCluster(in): {Value: 100}}
	return b.httpFilter("envoy.filters.http.health_check", m)
}

// healthResponder returns the configuration of a filter that responds to the requests for HealthPath.
func healthResponder() *healthcheckv3.HealthCheck {
	return &healthcheckv3.HealthCheck{
		PassThroughMode: wrapperspb.Bool(false),
		Headers: []*routev3.HeaderMatcher{{
			Name: ":path",
			HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
				MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: HealthPath},
			}},
		}, {
			Name: "upgrade", InvertMatch: true, // upgrade requests must go through the policy
			HeaderMatchSpecifier: &routev3.HeaderMatcher_PresentMatch{PresentMatch: true},
		}},
	}
}

// explainDenial adds the reason and a decision ID to 403 responses generated by the proxy. For example,
// "rbac_access_denied_matched_policy[default-deny]" shows the caller that it reached the service but lacks a
// grant. Callers are authenticated mesh peers, so the reason is not disclosed to outsiders.
func explainDenial() *hcmv3.LocalReplyConfig {
	return &hcmv3.LocalReplyConfig{Mappers: []*hcmv3.ResponseMapper{{
		Filter: &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_StatusCodeFilter{
			StatusCodeFilter: &accesslogv3.StatusCodeFilter{Comparison: &accesslogv3.ComparisonFilter{
				Op:    accesslogv3.ComparisonFilter_EQ,
				Value: &corev3.RuntimeUInt32{DefaultValue: 403, RuntimeKey: "zt.reason_status"},
			}},
		}},
		HeadersToAdd: []*corev3.HeaderValueOption{{
			Header:       &corev3.HeaderValue{Key: ReasonHeader, Value: "%RESPONSE_CODE_DETAILS%"},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		}, decisionID()},
	}, identifyDenial()}}
}

func everyPath() *routev3.RouteMatch {
	return &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_Prefix{Prefix: "/"}}
}

func socketAddress(address string, port uint32) *corev3.Address {
	return &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
		Address:       address,
		PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: port},
	}}}
}

// targetAddress converts a target such as "127.0.0.1:8080" or "unix:/path" to an Envoy address. The target
// must have passed Validate.
func targetAddress(target string) *corev3.Address {
	if path, ok := strings.CutPrefix(target, "unix:"); ok {
		return &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: path}}}
	}
	i := strings.LastIndexByte(target, ':')
	port, _ := strconv.ParseUint(target[i+1:], 10, 16) // already checked by Validate
	return socketAddress(strings.Trim(target[:i], "[]"), uint32(port))
}
