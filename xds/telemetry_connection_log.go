package xds

import (
	"bytes"
	"slices"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// Settings for the access log (ALS) in which a proxy reports open TCP connections to its agent.
const (
	ConnectionLog = "ztmesh.connections" // the access log's log_name

	// ConnectionLogInterval is how often Envoy logs each open connection. A restarted agent learns of all
	// open connections within one interval. The agent forgets a connection that has not been logged for three
	// intervals.
	ConnectionLogInterval = 20 * time.Second

	connectionFlush = 100 * time.Millisecond
)

// connectionLog returns an access log that tells the agent which caller owns each open connection. The agent
// uses the log to terminate the connections of a client that has lost access but only reads. The connection
// gate cannot terminate those connections, because it runs only when the client sends data.
// If a client has never sent data, the agent may learn of its connection only after ConnectionLogInterval.
func (b *builder) connectionLog(in *Inbound) []*accesslogv3.AccessLog {
	if _, target := TargetOfPort(in.Name); b.host.Secrets != FromAgent || target { // the connections of a Target have no socket
		return nil
	}
	if !b.host.Transparent {
		return []*accesslogv3.AccessLog{b.agentLog(nil)}
	}
	// The tag is needed for a connection whose client has sent nothing yet, because such a connection has no cluster.
	return []*accesslogv3.AccessLog{b.agentLog(nil, customTag(portTag, in.Name))}
}

// agentLog returns an access log that sends the matching entries to the agent's ConnectionLog.
func (b *builder) agentLog(filter *accesslogv3.AccessLogFilter, tags ...*tracingv3.CustomTag) *accesslogv3.AccessLog {
	return b.grpcLog(filter, &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             ConnectionLog,
		GrpcService:         grpcService(AgentCluster),
		BufferFlushInterval: durationpb.New(connectionFlush),
		CustomTags:          tags,
	})
}

// ConnectionEntry describes an entry of the ConnectionLog.
type ConnectionEntry struct {
	Port   string    // the name of the served port
	Opened time.Time // the same in all entries of a connection
	Ended  bool
	// HTTP is true for a connection to an HTTP port. The entry's upstream addresses then apply only to one request.
	HTTP bool
	// Interval is the longest time until the next entry of the connection.
	Interval time.Duration
}

// ReadConnectionEntry interprets an entry of the ConnectionLog. It reports whether the entry describes a connection
// to a served port.
func ReadConnectionEntry(p *accesslogdatav3.AccessLogCommon) (ConnectionEntry, bool) {
	tags := p.GetCustomTags()
	// An HTTP port's listener also logs the end of its other connections, such as those without TLS. They have no openedTag.
	if text, http := tags[openedTag]; http || tags[endedTag] != "" {
		opened, err := time.Parse(time.RFC3339Nano, text)
		return ConnectionEntry{
			Port: tags[portTag], Opened: opened, Ended: tags[endedTag] != "", HTTP: true, Interval: plaintextInterval + perConnectionIdleTimeout,
		}, err == nil
	}
	port, ok := strings.CutPrefix(p.GetUpstreamCluster(), AppCluster(""))
	if tags[portTag] != "" {
		port, ok = tags[portTag], true
	}
	return ConnectionEntry{
		Port: port, Opened: p.GetStartTime().AsTime(), Ended: ConnectionEnded(p),
		Interval: ConnectionLogInterval,
	}, ok
}

// ConnectionReports describes how the connections of an encoded listener can appear in the ConnectionLog or the
// OpenCallsLog. The interval is the longest time between two entries of a connection that carries data, or 0 if such a
// connection may have no entries. The listener may be nil if it is unknown.
func ConnectionReports(name string, listener *anypb.Any) (inbound bool, interval time.Duration) {
	has := func(text string) bool { return listener == nil || bytes.Contains(listener.GetValue(), []byte(text)) }
	switch inbound = strings.HasPrefix(name, InboundListener("")) || strings.HasPrefix(name, podInbound); {
	case !inbound:
		return false, plaintextInterval // the listener may pass its connections to an internal listener
	case has(firstRequestHeader):
		return true, plaintextInterval
	case has(string(proto.MessageName(&tcpproxyv3.TcpProxy{}))):
		return true, ConnectionLogInterval
	}
	return true, 0
}

// ConnectionEnded reports whether a log entry is the last one of a TCP connection or a tunnel.
func ConnectionEnded(p *accesslogdatav3.AccessLogCommon) bool {
	t := p.GetAccessLogType()
	return t == accesslogdatav3.AccessLogType_TcpConnectionEnd || t == accesslogdatav3.AccessLogType_DownstreamEnd
}

func (b *builder) connectionLogOptions() *tcpproxyv3.TcpProxy_TcpAccessLogOptions {
	if b.host.Secrets != FromAgent {
		return openConnectionOptions()
	}
	return &tcpproxyv3.TcpProxy_TcpAccessLogOptions{
		FlushAccessLogOnConnected: true,
		AccessLogFlushInterval:    durationpb.New(ConnectionLogInterval),
	}
}

// connectionEnded matches log entries of connections that have ended.
func connectionEnded() *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_LogTypeFilter{
		LogTypeFilter: &accesslogv3.LogTypeFilter{Types: []accesslogdatav3.AccessLogType{accesslogdatav3.AccessLogType_TcpConnectionEnd}},
	}}
}

// On a port with PerConnection, callers use HTTP/1.1, which has no pings that could trigger the gate. The proxy
// therefore reports these connections in the ConnectionLog too. Envoy logs requests instead of connections, so a
// connection is reported by its first request in each minute, by every long request, and when it closes.

const (
	// firstRequestHeader marks the requests that are logged (see markFirstRequests).
	firstRequestHeader = "x-ztmesh-first"

	openedKey = "zt.opened" // filter state: the start of the connection, in RFC 3339 format

	portTag   = "port"
	openedTag = "opened"
	endedTag  = "ended"
)

// tracksHTTP reports whether the agent terminates the HTTP connections of a port when their caller loses access.
func (b *builder) tracksHTTP(in *Inbound) bool {
	return in.PerConnection && b.host.CutsSilent && b.host.Transparent && b.host.Secrets == FromAgent
}

// logHTTPConnections makes a connection manager report its connections while they are open.
func (b *builder) logHTTPConnections(hcm *hcmv3.HttpConnectionManager, in *Inbound) {
	offerLongRequests(hcm)
	b.addEarlyHeader(hcm, setHeader(firstRequestHeader, plaintextFirst))
	hcm.HttpFilters = append(b.markFirstRequests(firstRequestHeader), hcm.HttpFilters...)
	first := metadataFilter(plaintextMetadata, stringValue(plaintextFirst), plaintextKey)
	hcm.AccessLog = append(hcm.AccessLog, b.agentLog(anyFilter(logType(accesslogdatav3.AccessLogType_DownstreamPeriodic), first), connectionTags(in)...))
}

// tracksStreams reports whether the agent terminates the connections that carry a port's long requests when their caller
// loses access. A caller that ignores pings never triggers the gate, so only such a port can afford the long pingTimeout.
func (b *builder) tracksStreams(in *Inbound) bool {
	_, target := TargetOfPort(in.Name) // the connections of a Target have no socket
	return in.Protocol.IsHTTP() && !target && b.host.OutlastsPauses && b.host.CutsSilent && b.host.Secrets == FromAgent
}

// logStreamConnections is like logHTTPConnections, but reports only the connections of long requests, so that it costs
// other requests nothing. A caller cannot start a request without triggering the gate. A request is reported in every interval
// of its first half minute, so that an agent which was restarting learns of it at once.
func (b *builder) logStreamConnections(hcm *hcmv3.HttpConnectionManager, in *Inbound) {
	offerLongRequests(hcm)
	young := allFilters(logType(accesslogdatav3.AccessLogType_DownstreamPeriodic),
		durationFilter(accesslogv3.ComparisonFilter_LE, 30*time.Second, "zt_log.stream.young"))
	hcm.AccessLog = append(hcm.AccessLog, b.agentLog(anyFilter(young, openStream()), connectionTags(in)...))
}

// logClosedHTTPConnections complements logHTTPConnections and logStreamConnections in the port's listener, whose first
// filter chain must be the one for mesh callers.
func (b *builder) logClosedHTTPConnections(l *listenerv3.Listener, in *Inbound) {
	if !b.tracksHTTP(in) && !b.tracksStreams(in) {
		return
	}
	chain := l.FilterChains[0]
	chain.Filters = slices.Insert(chain.Filters, len(chain.Filters)-1, b.networkFilter("envoy.filters.network.set_filter_state", &networkstatev3.Config{
		OnNewConnection: []*setstatev3.FilterStateValue{filterStateValue(openedKey, "%START_TIME(%Y-%m-%dT%H:%M:%E9SZ)%")},
	}))
	l.AccessLog = append(l.AccessLog, b.agentLog(nil, append(connectionTags(in), customTag(endedTag, "true"))...))
}

func connectionTags(in *Inbound) []*tracingv3.CustomTag {
	return []*tracingv3.CustomTag{customTag(portTag, in.Name), customTag(openedTag, "%FILTER_STATE("+openedKey+":PLAIN)%")}
}

// These constants configure the access log in which a proxy reports connections that a port's connection gate
// terminated.
const (
	CutLog = "ztmesh.cuts" // the access log's log_name

	// CutDetailsPrefix is the prefix of Envoy's termination details for a connection that a gate terminated.
	CutDetailsPrefix = reason.DetailsActionPrefix

	// CutByAgent is the termination detail that an agent uses when it reports a connection whose caller lost
	// access. If the connection gate terminates such a connection, Envoy reports the connection itself. The
	// agent reports the connection only if it ended in one of these other ways:
	//   - The agent terminated the connection.
	//   - The connection reached its maximum age.
	//   - The peer closed the connection.
	CutByAgent = "ztmesh_caller_not_admitted"

	terminationBuffer = 16 << 10 // maximum unsent bytes; further entries are dropped
	terminationFlush  = 100 * time.Millisecond
)

// terminationLog returns an access log that reports terminated connections to the control plane. It logs one entry
// whenever a gate or a TCP port's policy terminates a connection. It omits all other connections, including
// those closed by the closeUnused filter.
func (b *builder) terminationLog() *accesslogv3.AccessLog {
	cut := `connection.termination_details.startsWith("` + CutDetailsPrefix + `")` +
		` && connection.termination_details != "` + DetailsUnused + `"`
	return b.grpcLog(b.celFilter(cut), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             CutLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(terminationFlush),
		BufferSizeBytes:     wrapperspb.UInt32(terminationBuffer),
	})
}

// shedTag holds the protocol, the status and the local address of a request that the overload manager has ended.
const shedTag = "shed"

// reportShedRequests tells the agent about the requests that the overload manager has ended. When Envoy resets an
// HTTP/1.1 request, it leaves the connection open, so the client would wait for the rest until the idle timeout.
func (b *builder) reportShedRequests(hcm *hcmv3.HttpConnectionManager) {
	if b.host.IsolatesStreams && b.host.Secrets == FromAgent {
		tag := customTag(shedTag, "%PROTOCOL% %RESPONSE_CODE% %DOWNSTREAM_DIRECT_LOCAL_ADDRESS%")
		hcm.AccessLog = append(hcm.AccessLog, b.agentLog(responseFlags("OM"), tag))
	}
}
