package xds

import (
	"math"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Timing of HTTP/2 pings. Without pings, nothing would terminate requests to a dead host.
const (
	peerPingInterval = 5 * time.Second // for the pings to a callee
	pingInterval     = 2 * time.Second // for the pings to a caller, whose responses trigger the gate

	// pingTimeout outlasts the longestPause. The kernel doubles the time between retransmissions, so a ping may arrive
	// only after twice the pause.
	pingTimeout = 2*longestPause + 10*time.Second
	// shortPingTimeout applies where only the timeout terminates the streams of a caller that has lost access and ignores pings.
	shortPingTimeout = 5 * time.Second
)

func pings(interval, timeout time.Duration) *corev3.KeepaliveSettings {
	return &corev3.KeepaliveSettings{Interval: durationpb.New(interval), Timeout: durationpb.New(timeout)}
}

// callerPings returns the pings of a listener. The patient parameter is true if it may wait for a paused caller.
func callerPings(patient bool) *corev3.KeepaliveSettings {
	if patient {
		return pings(pingInterval, pingTimeout)
	}
	return pings(pingInterval, shortPingTimeout)
}

// uncheckedConnectionAge is how long an HTTP/2 connection accepts new requests if no health check covers its path. A
// failed check keeps new requests off a silent connection, and without one, they would use it until the pingTimeout.
const uncheckedConnectionAge = 10 * time.Second

// renewAfter returns the option that moves new requests to another connection. Open requests continue on the old one.
func renewAfter(age time.Duration) func(*upstreamhttpv3.HttpProtocolOptions) {
	return func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(age)
	}
}

// Limits on HTTP/2 streams.
const (
	maxStreams       = 256 // concurrent streams that a listener accepts on an HTTP/2 connection
	minServerStreams = 100 // concurrent streams that every server should accept (RFC 9113, 6.5.2)
)

// An HTTP/2 stream window limits how much data one side may send before the other side has processed it. The window
// therefore bounds both the memory used by a stalled stream and the throughput per round trip.
// A listener's window also limits each stream's send buffer, so a callee buffers a whole window for a slow download.
const (
	localStreamWindow = 1 << 20 // for applications, and for clients and servers outside the mesh
	// peerStreamWindow is for other proxies, which may be far away. By default, Linux keeps at most this much of a TCP
	// connection in flight (net.ipv4.tcp_wmem). A larger window would make high-latency transfers about 50% faster, because
	// the receiver batches its window updates. However, each slow transfer would buffer a whole window.
	peerStreamWindow = 4 << 20
	// largePeerStreamWindow replaces peerStreamWindow without Features.SmallBuffers.
	largePeerStreamWindow = 16 << 20

	bufferLimit = 1 << 20 // per connection and direction; a smaller buffer costs more CPU time
	// tcpBufferLimit replaces bufferLimit for TCP ports, except in outbound listeners, which also carry HTTP. The agent needs a
	// second to tell a stalled peer from a busy one, and many connections must not exhaust the memory in that time.
	tcpBufferLimit = 256 << 10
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
	peerStreams             = (trafficConnectionWindow + 1) / 2 / largePeerStreamWindow // the other proxy may have either window
)

// These connection windows remain on the connections to the agent, the servers and other helpers, whose streams never
// stall, and on the listeners of proxies without Features.IsolatesStreams.
const (
	localConnectionWindow = 4 << 20
	peerConnectionWindow  = 24 << 20
)

// peerWindow returns the stream window for other proxies.
func (b *builder) peerWindow() uint32 {
	if b.host.SmallBuffers {
		return peerStreamWindow
	}
	return largePeerStreamWindow
}

// limitTCPBuffer sets the buffer limit of a listener or cluster that belongs to a TCP port.
func (b *builder) limitTCPBuffer(limit **wrapperspb.UInt32Value) {
	if b.host.SmallBuffers {
		*limit = wrapperspb.UInt32(tcpBufferLimit)
	}
}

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
