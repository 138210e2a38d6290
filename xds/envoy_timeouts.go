package xds

import (
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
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

// hostTimeout is the timeout for connecting to an external host. It is long enough to include the attempt on the
// last address (see hostAddresses).
const hostTimeout = 5 * time.Second

// longestPause is how long a peer may be silent without losing its open connections, as a VM is during a snapshot. A pause
// can begin just before the first probe of a keepalive, so the probes alone must span more than this time.
const longestPause = 45 * time.Second

// tcpKeepalive returns keepalive settings that detect a dead peer within 90 seconds.
func tcpKeepalive() *corev3.TcpKeepalive {
	return &corev3.TcpKeepalive{
		KeepaliveTime: wrapperspb.UInt32(30), KeepaliveInterval: wrapperspb.UInt32(10), KeepaliveProbes: wrapperspb.UInt32(6),
	}
}

// listenerKeepalive adapts keepalive settings to a listener. The listeners of earlier releases keep their number of probes.
// So do those of a pod, which have no socket. A pod may start while the servers are being upgraded, and its Envoy would
// reject the change.
func (b *builder) listenerKeepalive(k *corev3.TcpKeepalive, releasedProbes uint32) *corev3.TcpKeepalive {
	if !b.host.OutlastsPauses || b.host.Pod {
		k.KeepaliveProbes = wrapperspb.UInt32(releasedProbes)
	}
	return k
}

// lostHostKeepalive returns keepalive settings that detect a dead peer in about a minute, and probe often. The
// unanswered probes let the agent end the connection early for an application that has asked for that.
//
// TCP_USER_TIMEOUT would also cover a connection with unacknowledged data, but Linux applies it to a peer that is only
// slow to read. The agent ends such connections instead.
func lostHostKeepalive() *corev3.TcpKeepalive {
	return &corev3.TcpKeepalive{KeepaliveTime: wrapperspb.UInt32(5), KeepaliveInterval: wrapperspb.UInt32(2), KeepaliveProbes: wrapperspb.UInt32(28)}
}

// onDemandTimeout is how long a call waits for its cluster. It covers a failover of the agent to another server
// and the cluster's first health check.
const onDemandTimeout = 30 * time.Second
