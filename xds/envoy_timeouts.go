package xds

import (
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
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

// Timeouts for opening upstream connections.
const (
	connectTimeout = 2 * time.Second
	// tcpConnectTimeout applies to TCP ports of peers. It includes the TLS handshake, which a proxy on a busy
	// host can delay for seconds. HTTP calls rarely wait for a handshake, because they share connections.
	tcpConnectTimeout = 5 * time.Second
)

const (
	// These are the proxy's idle timeouts for upstream HTTP/1.1 connections. Each must be shorter than the
	// upstream server's own idle timeout. Otherwise a request could be lost if the server closes the
	// connection just as the proxy reuses it. The timeout for applications is below the 2 s that Gunicorn
	// uses. The timeout for external servers is below the 5 s that Apache and Node use.
	appIdleTimeout      = time.Second
	externalIdleTimeout = 4 * time.Second
	// http2AppIdleTimeout releases the connections that a burst of requests has opened to an HTTP/2 application.
	http2AppIdleTimeout = time.Minute
)

// Timeouts for downstream connections.
const (
	headersTimeout   = time.Minute // from the first byte of a request to the end of its headers
	handshakeTimeout = 10 * time.Second
	idleTimeout      = 5 * time.Minute // for a connection with no active requests
	drainTime        = 5 * time.Second // between sending GOAWAY and closing the connection
)

// setTimeouts sets a route's timeouts, replacing Envoy's default timeout of 15 s.
func (l Limits) setTimeouts(action *routev3.RouteAction) {
	action.Timeout = durationpb.New(l.Timeout)
	action.IdleTimeout = durationpb.New(l.IdleTimeout)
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

// closeIdleAfter returns an option that closes connections after they have been idle for d.
func closeIdleAfter(d time.Duration) func(*upstreamhttpv3.HttpProtocolOptions) {
	return func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.CommonHttpProtocolOptions.IdleTimeout = durationpb.New(d)
	}
}

// A proxy tries the next address of an external host every 300 ms until a connection succeeds (RFC 8305).
// hostAddresses is the maximum number of addresses to try. hostTimeout is long enough to include the attempt
// on the last address.
const (
	hostAddresses = 8
	hostTimeout   = 5 * time.Second
)

// peerPingInterval is the interval between the HTTP/2 pings that a proxy sends to a connected peer. It is
// also the ping timeout. Without pings, nothing would terminate requests to a dead host.
const peerPingInterval = 5 * time.Second

// Timing of the HTTP/2 pings that a proxy sends to its callers.
const (
	pingInterval = 2 * time.Second
	pingTimeout  = 5 * time.Second
)

// tcpKeepalive returns keepalive settings that detect a dead peer within a minute.
func tcpKeepalive() *corev3.TcpKeepalive {
	return &corev3.TcpKeepalive{
		KeepaliveTime: wrapperspb.UInt32(30), KeepaliveInterval: wrapperspb.UInt32(10), KeepaliveProbes: wrapperspb.UInt32(3),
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
