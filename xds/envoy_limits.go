package xds

import (
	"math"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file holds the limits on traffic: timeouts, circuit breakers, HTTP/2 flow control and the maximum connection
// age.

// ReasonMaxConnections is the reason reported in a 503 response when Limits.MaxConnections is exceeded.
const ReasonMaxConnections = "max-connections"

// setTimeouts sets a route's timeouts, replacing Envoy's default timeout of 15 s.
func (l Limits) setTimeouts(action *routev3.RouteAction) {
	action.Timeout = durationpb.New(l.Timeout)
	action.IdleTimeout = durationpb.New(l.IdleTimeout)
}

// circuitBreakers limits a cluster's concurrent requests, or its connections for TCP ports. Requests over the
// limit get a 503 immediately. HTTP clusters are not limited by their number of connections, because Envoy
// would then queue the excess requests without a response.
func circuitBreakers(p Protocol, limit uint32) *clusterv3.CircuitBreakers {
	t := &clusterv3.CircuitBreakers_Thresholds{
		MaxConnections:     wrapperspb.UInt32(DefaultMaxConnections),
		MaxPendingRequests: wrapperspb.UInt32(DefaultMaxConnections),
		MaxRequests:        wrapperspb.UInt32(DefaultMaxConnections),
		MaxRetries:         wrapperspb.UInt32(DefaultMaxConnections),
	}
	switch {
	case limit == 0:
	case p.IsHTTP():
		t.MaxRequests = wrapperspb.UInt32(limit)
	default:
		t.MaxConnections = wrapperspb.UInt32(limit)
	}
	return &clusterv3.CircuitBreakers{Thresholds: []*clusterv3.CircuitBreakers_Thresholds{t}}
}

// explainMaxConnections adds the reason header, plus the given headers, to 503 responses caused by
// Limits.MaxConnections.
func explainMaxConnections(more ...*corev3.HeaderValueOption) *hcmv3.ResponseMapper {
	return &hcmv3.ResponseMapper{
		Filter: &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_ResponseFlagFilter{
			ResponseFlagFilter: &accesslogv3.ResponseFlagFilter{Flags: []string{"UO"}}, // upstream overflow
		}},
		HeadersToAdd: append(more, &corev3.HeaderValueOption{
			Header:       &corev3.HeaderValue{Key: ReasonHeader, Value: ReasonMaxConnections},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		}),
	}
}

// reportDeadlines makes the proxy respond to a gRPC call that exceeds a timeout with DEADLINE_EXCEEDED. By
// default, Envoy responds with UNAVAILABLE, which makes clients retry a call that the application may already
// have executed. After the response has started, Envoy can only reset the stream.
func (b *builder) reportDeadlines(hcm *hcmv3.HttpConnectionManager) {
	if b.keepsListeners() {
		return
	}
	isGRPC := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_HeaderFilter{
		HeaderFilter: &accesslogv3.HeaderFilter{Header: headerMatches("content-type", "application/grpc.*")},
	}}
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, &hcmv3.ResponseMapper{
		Filter:       allFilters(responseFlags("UT", "SI"), isGRPC), // Limits.Timeout and Limits.IdleTimeout
		HeadersToAdd: []*corev3.HeaderValueOption{setHeader("grpc-status", "4")},
	})
}

// tcpKeepalive returns keepalive settings that detect a dead peer within a minute.
func tcpKeepalive() *corev3.TcpKeepalive {
	return &corev3.TcpKeepalive{
		KeepaliveTime: wrapperspb.UInt32(30), KeepaliveInterval: wrapperspb.UInt32(10), KeepaliveProbes: wrapperspb.UInt32(3),
	}
}

// DefaultMaxConnections is the default limit on a proxy's downstream connections.
const DefaultMaxConnections = 50_000

// expressionLimit is the runtime key that limits the compiled size of regular expressions in Envoy. Envoy's
// default allows expressions of only about 90 characters.
const (
	expressionLimit = "re2.max_program_size.error_level"
	maxExpression   = 1 << 16
)

// An HTTP/2 stream window limits how much data one side may send before the other side has processed it. The window
// therefore bounds both the memory used by a stalled stream and the throughput per round trip.
const (
	localStreamWindow   = 1 << 20  // for applications, and for clients and servers outside the mesh
	peerStreamWindow    = 16 << 20 // for other proxies, which may be far away
	gatewayStreamWindow = 4 << 20  // for the responses that an edge gateway receives, because many of its clients are slow

	bufferLimit = 1 << 20 // per connection and direction; a smaller buffer costs more CPU time
	// sharedReadLimit is the most that a proxy reads at once from a connection whose data it passes to a shared one. Every
	// stream can add that much to the shared connection's queue, in which other responses and pings then wait.
	sharedReadLimit = 256 << 10
)

// The data of a stalled stream also occupies the window of its connection, and all streams stop when that window is
// full. Connections that carry the traffic of workloads therefore have the largest window that HTTP/2 allows, and a
// proxy opens another connection before its streams could occupy more than half of it. The other half must stay free,
// because Envoy may return consumed window only in steps of that size. The overload manager bounds the memory.
const (
	trafficConnectionWindow = math.MaxInt32
	peerStreams             = (trafficConnectionWindow + 1) / 2 / peerStreamWindow
)

// These connection windows remain on the connections to the agent, the servers and other helpers, whose streams never
// stall, and on the listeners of proxies without Features.IsolatesStreams.
const (
	localConnectionWindow = 4 << 20
	peerConnectionWindow  = 24 << 20
)

func setWindows(o *corev3.Http2ProtocolOptions, stream, connection uint32) {
	o.InitialStreamWindowSize = wrapperspb.UInt32(stream)
	o.InitialConnectionWindowSize = wrapperspb.UInt32(connection)
}

// listenerWindows sets the windows of a connection manager. Proxies without Features.IsolatesStreams keep the given
// connection window, because a changed listener would drain their connections when the servers are upgraded.
func (b *builder) listenerWindows(hcm *hcmv3.HttpConnectionManager, stream, releasedConnection uint32) {
	connection := releasedConnection
	if b.host.IsolatesStreams {
		connection = trafficConnectionWindow
	}
	setWindows(hcm.Http2ProtocolOptions, stream, connection)
}

// isolateStreams returns the option for an HTTP/2 cluster that carries the traffic of workloads.
func isolateStreams(window, streams uint32) func(*upstreamhttpv3.HttpProtocolOptions) {
	return func(m *upstreamhttpv3.HttpProtocolOptions) {
		setWindows(m.GetExplicitHttpConfig().GetHttp2ProtocolOptions(), window, trafficConnectionWindow)
		limitStreams(streams)(m)
	}
}

// limitStreams sets the maximum number of streams per HTTP/2 connection. Envoy opens another connection when
// it reaches the limit. Without this setting, Envoy would open up to 1,024 streams on a new connection before
// learning how many the server allows, and the excess streams would fail.
func limitStreams(limit uint32) func(*upstreamhttpv3.HttpProtocolOptions) {
	return func(m *upstreamhttpv3.HttpProtocolOptions) {
		m.GetExplicitHttpConfig().GetHttp2ProtocolOptions().MaxConcurrentStreams = wrapperspb.UInt32(limit)
	}
}

// protocolHeader passes the peer's HTTP version from the connection manager to the routes, which match on it.
// Peers cannot set this header, and it is removed before the request reaches the application.
const protocolHeader = "x-ztmesh-http"

// limitConnectionAge stops a connection from accepting new requests once it reaches MaxConnectionAge.
//
// A request in progress may exceed that age only if the connection gate can terminate the request when its
// caller loses access. The gate runs only when the client sends data. HTTP/2 clients send data regularly,
// because they must respond to pings. An HTTP/1.1 client sends nothing while it reads a response, and
// plaintext connections do not pass through the gate. Requests from HTTP/1.1 and plaintext clients are
// therefore also limited to MaxConnectionAge, except on ports whose connections the agent tracks (see tracksHTTP).
func (b *builder) limitConnectionAge(hcm *hcmv3.HttpConnectionManager, gated bool) {
	age := durationpb.New(b.c.MaxConnectionAge)
	hcm.CommonHttpProtocolOptions.MaxConnectionDuration = age
	hcm.CommonHttpProtocolOptions.MaxStreamDuration = age
	hcm.Http1SafeMaxConnectionDuration = true // a request in progress still gets its response
	protocol := plaintextFirst
	if gated {
		protocol = "%PROTOCOL%"
	}
	hcm.EarlyHeaderMutationExtensions = append(hcm.EarlyHeaderMutationExtensions, b.filterConfig("protocol", &earlymutationv3.HeaderMutation{
		Mutations: []*mutationv3.HeaderMutation{{Action: &mutationv3.HeaderMutation_Append{Append: &corev3.HeaderValueOption{
			Header:       &corev3.HeaderValue{Key: protocolHeader, Value: protocol},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		}}}},
	}))
}

// maxTCPDuration returns the maximum duration of a TCP connection, or nil if the duration is unlimited. The
// limit ensures that a caller that has lost access cannot keep its connection forever.
//
// TCP connections cannot be drained, so the limit also interrupts authorized callers. The limit is therefore
// omitted if a caller's connections can be terminated as soon as the caller loses access. That requires both
// of the following:
//   - The port has a connection gate, which terminates the connections of callers that send data.
//   - The agent can terminate the connections of callers that only read.
func (b *builder) maxTCPDuration(gated bool) *durationpb.Duration {
	if gated && b.host.CutsSilent {
		return nil
	}
	return durationpb.New(b.c.MaxConnectionAge)
}

// routesByProtocol returns two copies of a route: one for HTTP/2 peers, and an unchanged copy for other
// peers. The HTTP/2 copy has no maximum stream duration. It needs none, because the connection gate can
// terminate a running HTTP/2 request when the caller loses access.
//
// A gRPC call on the HTTP/2 route may run until its client's deadline. The route sets GrpcTimeoutHeaderMax so
// that the deadline reaches the application. Otherwise, Envoy would remove the deadline from the request, and
// the application would keep working after the client has given up.
func routesByProtocol(route *routev3.Route) []*routev3.Route {
	gated := proto.CloneOf(route)
	gated.Match.Headers = append(gated.Match.Headers, &routev3.HeaderMatcher{
		Name: protocolHeader,
		HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: "HTTP/2"},
		}},
	})
	gated.GetRoute().MaxStreamDuration = &routev3.RouteAction_MaxStreamDuration{
		MaxStreamDuration:    durationpb.New(0),
		GrpcTimeoutHeaderMax: durationpb.New(0), // no limit on the client's deadline
	}
	return []*routev3.Route{gated, route}
}
