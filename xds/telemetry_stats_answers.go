package xds

import (
	"slices"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/answers"
)

// A connection is counted when it opens, and a request by its status. With Features.CountsAnswers, the logs in this file
// also count whether the answer arrived. The agent uses them to correct the other counts.

// callerPatience is how long a caller's proxy waits for the first byte of an answer on a connection that stays open.
// Envoy does not log a half-close, so it cannot tell when the client gave up.
const callerPatience = 10 * time.Second

// isLongPoll is a CEL expression for the requests that announce that they wait for an event. A proxy has no other way to
// tell them from requests that hang. Each regular expression must stay within RE2's default size limit.
var isLongPoll = strings.Join([]string{
	"request.path.matches('(?i)[/=_-](long)?poll(ing)?([^a-z]|$)')",
	"request.path.matches('/(Poll|Watch)([A-Z]|$)')", // gRPC methods
	"request.path.matches('[?&](watch=(true|1)(&|$)|wait=)')",
	"'prefer' in request.headers && request.headers['prefer'].contains('wait')",
	"'accept' in request.headers && request.headers['accept'].startsWith('text/event-stream')",
}, " || ")

// longPollFlag returns the format that adds answers.LongPoll to the flags of a request.
func (b *builder) longPollFlag() string {
	if !b.host.CountsAnswers {
		return ""
	}
	return "%CEL(" + isLongPoll + " ? '," + answers.LongPoll + "' : '')%"
}

// countStalled counts the responses that the client abandons short of their Content-Length. It omits those that were
// flowing at 1 MB/s or more, which the client has merely canceled. A response without a length may be an endless stream.
func (b *builder) countStalled(hcm *hcmv3.HttpConnectionManager, c Counted, filters []*accesslogv3.AccessLogFilter) {
	if !b.host.CountsAnswers {
		return
	}
	filter := allFilters(slices.Concat([]*accesslogv3.AccessLogFilter{responseFlags("DC", "DR"), olderThan(answers.Patience)}, filters,
		[]*accesslogv3.AccessLogFilter{b.celFilter("request.method != 'HEAD' && response.size < int(response.headers['content-length']) && " +
			"response.size / 1000 < request.duration.getSeconds() * 1000 + request.duration.getMilliseconds()")})...)
	hcm.AccessLog = append(hcm.AccessLog, b.statsLog(filter, maxCounted, c.counter(answers.StalledStat)))
}

// countAnswers returns the access log that judges each connection once: at its first periodic entry, or when it ends
// earlier. It omits the short connections without any data, which are health checks.
func (b *builder) countAnswers(c Counted, events connectionEvents) []*accesslogv3.AccessLog {
	if !b.host.CountsAnswers {
		return nil
	}
	const longestProbe = 500 * time.Millisecond
	// The client of a server-first port waits for an answer without sending anything.
	c.Flags, c.Sent = "%RESPONSE_FLAGS%", "%CLUSTER_METADATA("+countMetadata+":"+serverFirstKey+")%"
	c.Uncounted = "%CLUSTER_METADATA(" + countMetadata + ":" + forwardedKey + ")%"
	c.Details = "%CEL(response.size > 0 ? '" + answers.Answered + "' : request.size > 0 ? '" + answers.Unanswered + "' : '')%"
	return []*accesslogv3.AccessLog{b.statsLog(allFilters(
		anyFilter(allFilters(events.ended, youngerThan(events.interval)), allFilters(events.periodic, youngerThan(events.interval*3/2))),
		events.connected,
		anyFilter(olderThan(longestProbe), responseFlags("UR"), b.celFilter("request.size > 0 || response.size > 0")),
	), maxCounted, c.counter(answers.ConnectionsStat))}
}

// countCallersAnswers makes the TCP proxy of a caller judge its connections to other proxies, because an answer can be lost
// on the way.
func (b *builder) countCallersAnswers(proxy *tcpproxyv3.TcpProxy) {
	if b.host.CountsAnswers {
		proxy.AccessLogOptions = &tcpproxyv3.TcpProxy_TcpAccessLogOptions{AccessLogFlushInterval: durationpb.New(callerPatience)}
		proxy.AccessLog = append(proxy.AccessLog, b.countAnswers(toDestination(), b.tcpEvents(proxy))...)
	}
}

// tcpEvents returns the events of a TCP proxy that has AccessLogOptions.
func (b *builder) tcpEvents(proxy *tcpproxyv3.TcpProxy) connectionEvents {
	return connectionEvents{
		opened:    logType(accesslogdatav3.AccessLogType_TcpUpstreamConnected),
		periodic:  logType(accesslogdatav3.AccessLogType_TcpPeriodic),
		ended:     connectionEnded(),
		connected: b.celFilter(isConnected),
		interval:  proxy.AccessLogOptions.AccessLogFlushInterval.AsDuration(),
	}
}

func olderThan(age time.Duration) *accesslogv3.AccessLogFilter {
	return durationFilter(accesslogv3.ComparisonFilter_GE, age, "")
}

func youngerThan(age time.Duration) *accesslogv3.AccessLogFilter {
	return durationFilter(accesslogv3.ComparisonFilter_LE, age-time.Millisecond, "")
}
