package xds

import (
	"fmt"
	"strconv"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// The classifier waits for a client's first bytes before it connects to some services, which stalls the protocols that
// start differently. This file reports who sends first on passed connections, so that their services can be declared
// correctly, and reports the connections that stall.

// The values of Outgoing.SentFirst.
const (
	SentByServer      = "server"
	SentByClient      = "client"
	SentByClientShort = "client-short" // the client's first message was too short for an inspection
)

// FailureNoData is the Attempt.Failure of a connection that the proxy has not opened, because it has been waiting for the
// application's first bytes.
// "ztctl why" does not find this failure for a service behind an egress gateway.
const FailureNoData = "no data from the application"

const (
	// inspectedBytes is the size of a TLS record's header. Envoy's TLS inspector waits for that many bytes.
	inspectedBytes = 5
	// stallInterval is how often the classifier's first stage checks whether a connection is stalled.
	stallInterval = 5 * time.Second

	firstDataKey = "zt.egress.first"   // the bytes sent to and received from the client when its first data arrives
	awaitedKey   = "zt.egress.awaited" // the cluster that a connection reaches only after an inspection without a short timeout

	firstDataTag = "first-data" // firstDataKey, followed by the bytes sent to the client so far
	sentFirstTag = "sent-first" // set only by the agent
	stalledTag   = "stalled"
)

// reportsSenders reports whether the proxy has the logs of this file.
func (b *builder) reportsSenders() bool { return b.host.ReportsSenders && b.agentCollectsEgress() }

// firstDataState returns the filter state values to set when a client's first data, or its FIN, arrives.
func firstDataState() []*setstatev3.FilterStateValue {
	return []*setstatev3.FilterStateValue{filterStateValue(firstDataKey, "%BYTES_SENT%,%BYTES_RECEIVED%")}
}

func firstDataCustomTag() *tracingv3.CustomTag {
	return customTag(firstDataTag, stateFormat(firstDataKey)+" %BYTES_SENT%")
}

// readSentFirst returns the Outgoing.SentFirst of an entry in the EgressLog.
func readSentFirst(common *accesslogdatav3.AccessLogCommon) string {
	switch who := loggedTag(common, sentFirstTag); who {
	case SentByServer, SentByClient, SentByClientShort:
		return who
	}
	atFirstData, sent, _ := strings.Cut(loggedTag(common, firstDataTag), " ")
	received := ""
	if before, size, arrived := strings.Cut(atFirstData, ","); arrived {
		sent, received = before, size
	}
	fromServer, _ := strconv.ParseUint(sent, 10, 64)
	switch fromClient, _ := strconv.ParseUint(received, 10, 64); {
	case fromServer > 0:
		return SentByServer
	case fromClient >= inspectedBytes:
		return SentByClient
	case fromClient > 0:
		return SentByClientShort
	}
	return ""
}

// logStalledConnections makes the classifier's first stage report the connections that have awaitedKey, and whose clients
// have sent too little for at least a second. The second stage cannot report them while it is waiting. The host is the
// format of the dialed name.
func (b *builder) logStalledConnections(proxy *tcpproxyv3.TcpProxy, host string) {
	if !b.reportsSenders() {
		return
	}
	proxy.AccessLogOptions = &tcpproxyv3.TcpProxy_TcpAccessLogOptions{AccessLogFlushInterval: durationpb.New(stallInterval)}
	lasted := func(op accesslogv3.ComparisonFilter_Op, d time.Duration) *accesslogv3.AccessLogFilter {
		return durationFilter(op, d, "zt_log.stalled."+d.String())
	}
	once := anyFilter(
		allFilters(logType(accesslogdatav3.AccessLogType_TcpPeriodic), lasted(accesslogv3.ComparisonFilter_LE, 2*stallInterval-time.Second)),
		allFilters(connectionEnded(), lasted(accesslogv3.ComparisonFilter_GE, time.Second), lasted(accesslogv3.ComparisonFilter_LE, stallInterval)),
	)
	stalled := b.celFilter(fmt.Sprintf("%s&&request.total_size<%d", hasState(awaitedKey), inspectedBytes))
	proxy.AccessLog = append(proxy.AccessLog, b.failureLog(allFilters(once, stalled), stateFormat(awaitedKey), customTag(stalledTag, host)))
}
