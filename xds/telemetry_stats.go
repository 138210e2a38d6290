package xds

import (
	"slices"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	statslogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/stats/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	internalv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/internal_upstream/v3"
	metadatav3 "github.com/envoyproxy/go-control-plane/envoy/type/metadata/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A proxy with Features.CountsTraffic counts requests and connections in access logs that update statistics. Every
// statistic has a single tag, which ReadCounted parses. One tag costs much less than several, and a histogram also
// provides the count, so a request updates only one statistic.
//
// Agents and servers of other versions read these statistics. To change the meaning of a statistic or the form of its
// tag, add a statistic with a new name.

// These constants limit the number of statistics in a proxy. Unconnected callers have a separate limit, because they
// need no grant and could otherwise crowd out the other callers.
const (
	maxCounted     = 10_000
	maxUnconnected = 2_000
)

// toDestination returns the formats that describe an outbound call by its cluster.
func toDestination() Counted {
	field := func(key string) string { return "%CLUSTER_METADATA(" + countMetadata + ":" + key + ")%" }
	return Counted{Side: Side(field("side")), Port: field("port"), Peer: field("service")}
}

// statsLog returns an access log that updates the statistics in config.
//
// All logs that have the same limit share one scope, which lives as long as any listener uses it. Otherwise, the
// counts since the last flush would be lost whenever a listener is replaced.
func (b *builder) statsLog(filter *accesslogv3.AccessLogFilter, limit uint32, config *statslogv3.Config) *accesslogv3.AccessLog {
	config.StatsScope = &typev3.Scope{
		Prefix: countPrefix, SharingName: countPrefix, EnableEviction: true,
		MaxCounters: wrapperspb.UInt32(limit), MaxHistograms: wrapperspb.UInt32(limit),
	}
	return &accesslogv3.AccessLog{Name: "envoy.access_loggers.stats", Filter: filter, ConfigType: &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(config)}}
}

// stat returns the statistic that has the given full name and a tag with the formats in c.
func (c Counted) stat(name string) *statslogv3.Config_Stat {
	return &statslogv3.Config_Stat{
		Name: strings.TrimPrefix(name, countPrefix+"."),
		Tags: []*statslogv3.Config_Tag{{Name: countTagKey, ValueFormat: c.tag()}},
	}
}

// compare returns the comparison of an access log filter with a constant.
func compare(op accesslogv3.ComparisonFilter_Op, value uint32) *accesslogv3.ComparisonFilter {
	return &accesslogv3.ComparisonFilter{Op: op, Value: &corev3.RuntimeUInt32{DefaultValue: value}}
}

// countServed makes a port's connection manager count every request except health checks. The last parameter is true
// if Blocks can deny the health checks of callers that have passed a gate.
func (b *builder) countServed(hcm *hcmv3.HttpConnectionManager, in *Inbound, blocksChecks bool) {
	if !b.host.CountsTraffic {
		return
	}
	markUncounted(hcm, ifCountingCaller) // Envoy omits an empty header
	filters := []*accesslogv3.AccessLogFilter{{FilterSpecifier: &accesslogv3.AccessLogFilter_NotHealthCheckFilter{
		NotHealthCheckFilter: &accesslogv3.NotHealthCheckFilter{},
	}}}
	if blocksChecks {
		filters = append(filters, b.notPeerHealthCheck())
	}
	b.countRequests(hcm, Counted{Side: SideCallee, Port: in.Name, Peer: "%DOWNSTREAM_PEER_URI_SAN%"}, filters...)
}

// countCalls makes an outbound connection manager count the requests that the callee's proxy may not have counted.
// The filter only has to exclude ordinary requests cheaply, because the reader of the statistics makes the exact choice.
func (b *builder) countCalls(hcm *hcmv3.HttpConnectionManager) {
	if !b.host.CountsTraffic {
		return
	}
	c := toDestination()
	c.Sent = "%UPSTREAM_PROTOCOL%"
	b.countRequests(hcm, c, anyFilter(
		responseFlags(), // any flag
		grpcStatus(accesslogv3.GrpcStatusFilter_PERMISSION_DENIED, accesslogv3.GrpcStatusFilter_UNAVAILABLE),
		rbacResult(RBACStatPrefix+"enforced_engine_result", "allowed"), // calls to external services
	))
	hcm.AccessLog = append(hcm.AccessLog, b.ungrantedRequestsLog())
}

// countPlainRequests makes the connection manager that stands in for a missing sidecar count as the sidecar would.
func (b *builder) countPlainRequests(hcm *hcmv3.HttpConnectionManager) {
	if b.host.CountsTraffic {
		markUncounted(hcm, "true")
		b.countRequests(hcm, toPlainPod())
	}
}

// markUncounted adds UncountedHeader to the responses that get RetryHeader.
func markUncounted(hcm *hcmv3.HttpConnectionManager, format string) {
	for _, mapper := range hcm.LocalReplyConfig.Mappers {
		for _, h := range mapper.HeadersToAdd {
			if h.Header.Key == RetryHeader {
				mapper.HeadersToAdd = append(mapper.HeadersToAdd, setHeader(UncountedHeader, format))
			}
		}
	}
}

// countRequests adds the access logs that count the requests that match all filters. Envoy provides a duration in
// microseconds only if a response has started, so the other requests need a histogram of their own.
func (b *builder) countRequests(hcm *hcmv3.HttpConnectionManager, c Counted, filters ...*accesslogv3.AccessLogFilter) {
	c.Action = "%DYNAMIC_METADATA(" + rbacMetadata + ":" + RBACStatPrefix + "enforced_effective_policy_id)%"
	c.Status, c.GRPCStatus, c.Flags, c.Details = "%RESPONSE_CODE%", "%GRPC_STATUS_NUMBER%", "%RESPONSE_FLAGS%", "%RESPONSE_CODE_DETAILS%"
	c.Uncounted = "%RESP(" + UncountedHeader + "):1%"
	add := func(name, duration string, unit statslogv3.Config_Histogram_Unit, filters []*accesslogv3.AccessLogFilter) {
		filter := filters[0]
		if len(filters) > 1 {
			filter = allFilters(filters...)
		}
		hcm.AccessLog = append(hcm.AccessLog, b.statsLog(filter, maxCounted, &statslogv3.Config{
			Histograms: []*statslogv3.Config_Histogram{{Stat: c.stat(name), Unit: unit, ValueFormat: duration}},
		}))
	}
	status := func(op accesslogv3.ComparisonFilter_Op, code uint32) *accesslogv3.AccessLogFilter {
		return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_StatusCodeFilter{
			StatusCodeFilter: &accesslogv3.StatusCodeFilter{Comparison: compare(op, code)},
		}}
	}
	// COMMON_DURATION has no value until the response starts, and the logger skips an entry without a value.
	// "100 Continue" is not the start of a response.
	add(RequestsStat, "%COMMON_DURATION(DS_RX_BEG:DS_TX_BEG:us)%", statslogv3.Config_Histogram_Microseconds,
		append(slices.Clone(filters), status(accesslogv3.ComparisonFilter_GE, 101)))
	b.countStalled(hcm, c, filters)
	c.Flags += b.longPollFlag()
	add(AbandonedStat, "%DURATION%", statslogv3.Config_Histogram_Milliseconds,
		slices.Insert(filters, 0, status(accesslogv3.ComparisonFilter_LE, 100)))
}

// The internal listener that stands in for a pod's missing sidecar also counts the pod's traffic. The destination's
// cluster passes its countMetadata to that listener, which copies the names to filter state, because a request cannot
// read the metadata of its connection.

// passDestination makes a connection to the internal listener carry the countMetadata of its cluster.
func (b *builder) passDestination(socket *internalv3.InternalUpstreamTransport) {
	if b.host.CountsTraffic {
		socket.PassthroughMetadata = append(socket.PassthroughMetadata, &internalv3.InternalUpstreamTransport_MetadataValueSource{
			Kind: &metadatav3.MetadataKind{Kind: &metadatav3.MetadataKind_Cluster_{Cluster: &metadatav3.MetadataKind_Cluster{}}}, Name: countMetadata,
		})
	}
}

// keepDestination returns the filter state values that toPlainPod reads.
func (b *builder) keepDestination() (out []*setstatev3.FilterStateValue) {
	if !b.host.CountsTraffic {
		return nil
	}
	for _, key := range []string{"service", "port"} {
		out = append(out, filterStateValue(countMetadata+"."+key, "%DYNAMIC_METADATA("+countMetadata+":"+key+")%"))
	}
	return out
}

// toPlainPod returns the formats that describe a call to a pod without a sidecar.
func toPlainPod() Counted {
	field := func(key string) string { return "%FILTER_STATE(" + countMetadata + "." + key + ":PLAIN)%" }
	return Counted{Side: SidePlain, Port: field("port"), Peer: field("service")}
}

// Envoy can log only the total bytes of a connection, and a statistic cannot subtract the previous total. A proxy with
// an agent therefore reports the totals of long connections in an access log (ALS), and the agent computes the
// differences. A proxy without an agent counts the bytes of a connection when the connection ends.
const (
	BytesLog = "ztmesh.bytes" // the access log's log_name

	// BytesLogInterval is the longest time between two entries of a connection.
	BytesLogInterval = plaintextInterval

	// longConnection is the age from which BytesLog reports a connection. It must be shorter than the time until a
	// connection's first periodic entry.
	longConnection = ConnectionLogInterval / 2

	bytesBuffer   = 1 << 20
	connectionTag = "connection"
)

// UnverifiedCaller is the Counted.Peer of a caller whose certificate is invalid or has a malformed identity.
const UnverifiedCaller = "unknown"

// These values of Counted.Details describe connections that did not reach the application.
const (
	// DetailsHandshake describes a connection that the TLS handshake rejected.
	DetailsHandshake = "handshake"
	// DetailsUnused describes an allowed connection whose client closed it without sending data.
	DetailsUnused = CutDetailsPrefix + unusedPolicy + "]"
)

// These constants are CEL expressions about a connection.
const (
	isConnected = "has(upstream.local_address)"
	isDenied    = "has(connection.termination_details) && connection.termination_details.startsWith('" + CutDetailsPrefix + "')"
)

// checkedCaller is the format of the identity of a caller that may not have passed the gate. A federated trust domain
// could put any bytes into an identity, and a flush that is not valid UTF-8 cannot be decoded.
const checkedCaller = "%CEL(!connection.mtls ? '' : connection.uri_san_peer_certificate.matches('^spiffe://[!-~]+$') && " +
	"size(connection.uri_san_peer_certificate) <= 2048 ? connection.uri_san_peer_certificate : '" + UnverifiedCaller + "')%"

// countServedConnections makes the TCP proxy of a port count its connections.
func (b *builder) countServedConnections(proxy *tcpproxyv3.TcpProxy, in *Inbound) *tcpproxyv3.TcpProxy {
	return b.countConnections(proxy, Counted{
		Action: "%DYNAMIC_METADATA(envoy.filters.network.rbac:" + tcpActionKey + ")%", Side: SideCallee, Port: in.Name, Peer: checkedCaller,
	})
}

// tcpActionKey is the metadata key in which the TCP policy stores its action. See nameTCPAction.
const tcpActionKey = "shadow_effective_policy_id"

// countConnections makes a TCP proxy count all of its connections and their bytes. A connection is counted as soon as
// it reaches its destination.
func (b *builder) countConnections(proxy *tcpproxyv3.TcpProxy, c Counted) *tcpproxyv3.TcpProxy {
	if !b.host.CountsTraffic {
		return proxy
	}
	if proxy.AccessLogOptions == nil {
		proxy.AccessLogOptions = openConnectionOptions()
	}
	proxy.AccessLog = append(proxy.AccessLog, b.connectionCounts(c, b.tcpEvents(proxy))...)
	return b.countUnconnected(proxy, c)
}

// connectionEvents holds the access log filters that match the events in the life of a connection.
type connectionEvents struct {
	opened, periodic, ended *accesslogv3.AccessLogFilter
	connected               *accesslogv3.AccessLogFilter // matches every entry of a connection that reached its destination
	interval                time.Duration                // between the periodic entries
}

// connectionCounts returns the access logs that count the connections that reach their destination, and their bytes.
func (b *builder) connectionCounts(c Counted, events connectionEvents) []*accesslogv3.AccessLog {
	logs := append(b.countAnswers(c, events), b.statsLog(events.opened, maxCounted, c.counter(ConnectedStat)))
	ended := allFilters(events.ended, events.connected)
	if b.host.Secrets == FromAgent {
		long := allFilters(olderThan(longConnection), anyFilter(events.periodic, events.ended), events.connected)
		logs = append(logs, b.grpcLog(long, &grpclogv3.CommonGrpcAccessLogConfig{
			LogName:             BytesLog,
			GrpcService:         grpcService(AgentCluster),
			BufferFlushInterval: durationpb.New(decisionFlush),
			BufferSizeBytes:     wrapperspb.UInt32(bytesBuffer),
			CustomTags:          []*tracingv3.CustomTag{customTag(countTagKey, c.tag()), customTag(connectionTag, "%CONNECTION_ID%")},
		}))
		ended = allFilters(youngerThan(longConnection), ended)
	}
	return append(logs, b.statsLog(ended, maxCounted, &statslogv3.Config{Counters: []*statslogv3.Config_Counter{
		{Stat: c.stat(RequestBytesStat), ValueFormat: "%BYTES_RECEIVED%"},
		{Stat: c.stat(ResponseBytesStat), ValueFormat: "%BYTES_SENT%"},
	}}))
}

// countUnconnected makes a TCP proxy count the connections that a policy denies or that cannot reach their destination.
// Both outcomes require a complete TLS handshake, so the caller's identity is verified.
func (b *builder) countUnconnected(proxy *tcpproxyv3.TcpProxy, c Counted) *tcpproxyv3.TcpProxy {
	if !b.host.CountsTraffic {
		return proxy
	}
	c.Flags, c.Details = "%RESPONSE_FLAGS%", "%CEL("+isDenied+" ? connection.termination_details : '')%"
	filter := allFilters(connectionEnded(), anyFilter(responseFlags("UF", "UH", "UO", "URX", "NC", "NR"), b.celFilter(isDenied)), b.celFilter("!"+isConnected))
	proxy.AccessLog = append(proxy.AccessLog, b.statsLog(filter, maxUnconnected, c.counter(UnconnectedStat)))
	return proxy
}

// countRefused returns the listener access logs that count the connections that a port's TLS handshake rejects, and
// those that the gate of an HTTP port denies. The logs omit a client that sends nothing, such as a TCP probe.
//
// Any client can claim to count its own requests. The gate's log therefore only records the claim, and a server checks it.
func (b *builder) countRefused(in *Inbound) []*accesslogv3.AccessLog {
	return b.countRefusedOn(InboundListener(in.Name), in.Name, in.Protocol.IsHTTP())
}

// countRefusedOn is like countRefused, given the name of the filter chain and the format of the port.
func (b *builder) countRefusedOn(chain, port string, http bool) []*accesslogv3.AccessLog {
	if !b.host.CountsTraffic {
		return nil
	}
	const (
		failure = "connection.transport_failure_reason"
		invalid = "CERTIFICATE_VERIFY_FAILED"
	)
	count := func(condition string, c Counted) *accesslogv3.AccessLog {
		c.Side, c.Port = SideCallee, port
		filter := b.celFilter(condition + " && xds.filter_chain_name == '" + chain + "'")
		return b.statsLog(filter, maxUnconnected, c.counter(UnconnectedStat))
	}
	// CEL in an access log has no comprehensions, and its regular expressions ignore the runtime's size limit.
	var rejected []string
	for _, code := range []string{"WRONG_VERSION_NUMBER", "HTTP_REQUEST", "UNSUPPORTED_PROTOCOL", "PEER_DID_NOT_RETURN_A_CERTIFICATE", invalid} {
		rejected = append(rejected, failure+".contains('"+code+"')")
	}
	logs := []*accesslogv3.AccessLog{count(
		"("+strings.Join(rejected, " || ")+")",
		Counted{Details: DetailsHandshake, Peer: "%CEL(" + failure + ".contains('" + invalid + "') ? '" + UnverifiedCaller + "' : '')%"},
	)}
	if http {
		logs = append(logs, count(isDenied, Counted{Details: "%CONNECTION_TERMINATION_DETAILS%", Uncounted: ifCountingCaller, Peer: checkedCaller}))
	}
	return logs
}

// counter returns the configuration of an access log that adds 1 to the named counter.
func (c Counted) counter(name string) *statslogv3.Config {
	return &statslogv3.Config{Counters: []*statslogv3.Config_Counter{{Stat: c.stat(name), ValueFixed: wrapperspb.UInt64(1)}}}
}

func logType(t accesslogdatav3.AccessLogType) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_LogTypeFilter{
		LogTypeFilter: &accesslogv3.LogTypeFilter{Types: []accesslogdatav3.AccessLogType{t}},
	}}
}

// ReadBytesEntry returns the description of the connection in an entry of the BytesLog, and the connection's ID, which
// is unique within one run of Envoy. It reports whether the entry is valid.
func ReadBytesEntry(e *accesslogdatav3.TCPAccessLogEntry) (c Counted, id string, ok bool) {
	tags := e.GetCommonProperties().GetCustomTags()
	c, ok = ReadCounted(tags[countTagKey])
	return c, tags[connectionTag], ok
}
