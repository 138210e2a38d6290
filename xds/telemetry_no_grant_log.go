package xds

import (
	"net/netip"
	"strings"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	otellogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/open_telemetry/v3"
	commonv1 "go.opentelemetry.io/proto/otlp/common/v1"
	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// A proxy knows only the services that its workload may call, so its counts cannot name the destination of a call
// without a grant. The proxy therefore also logs the address and the Host of each such call. The server resolves them
// to a service, and labels the counts with that service.
//
// A tag with the Host would let requests create statistics. The decision log cannot serve either, because its streams
// stay with one server after the counts have moved to another. An OTLP log sends separate requests, as flushes do.

// ungrantedFlush is how long a proxy collects log entries. The server delays counts that arrive before their entries.
const ungrantedFlush = 250 * time.Millisecond

// Ungranted describes a request or a connection that the caller's proxy denied because it has no such destination.
type Ungranted struct {
	TCP, GRPC bool
	Tunnel    bool           // a CONNECT request
	Dialed    netip.AddrPort // valid only if the proxy routed the call by its dialed address
	Host      string
}

// ungrantedRequestsLog returns the access log for the requests that select no destination. A CONNECT request may match
// no route at all, and is then denied by the egress policy.
func (b *builder) ungrantedRequestsLog() *accesslogv3.AccessLog {
	denied := "response.code_details == '" + reason.DetailsDirect + "' || " +
		"request.method == 'CONNECT' && response.code_details == '" + reason.DeniedBy(ActionDefault) + "'"
	// The status is the cheapest way to rule out most requests.
	filter := allFilters(grpcStatus(accesslogv3.GrpcStatusFilter_PERMISSION_DENIED), b.celFilter(denied))
	return b.ungrantedLog(filter, "%FILTER_CHAIN_NAME% %DOWNSTREAM_LOCAL_ADDRESS% %GRPC_STATUS_NUMBER% %REQ(:METHOD):8% %REQ(:AUTHORITY):260%")
}

// ungrantedConnectionsLog returns the access log for the intercepted connections whose address selects no cluster.
func (b *builder) ungrantedConnectionsLog() []*accesslogv3.AccessLog {
	if !b.host.CountsTraffic {
		return nil
	}
	return []*accesslogv3.AccessLog{b.ungrantedLog(allFilters(connectionEnded(), responseFlags("NC", "NR")), "%DOWNSTREAM_LOCAL_ADDRESS%")}
}

func (b *builder) ungrantedLog(filter *accesslogv3.AccessLogFilter, format string) *accesslogv3.AccessLog {
	return &accesslogv3.AccessLog{
		Name: "envoy.access_loggers.open_telemetry", Filter: filter,
		ConfigType: &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(&otellogv3.OpenTelemetryAccessLogConfig{
			GrpcService: grpcService(b.reportsCluster()), BufferFlushInterval: durationpb.New(ungrantedFlush), DisableBuiltinLabels: true,
			Body: &commonv1.AnyValue{Value: &commonv1.AnyValue_StringValue{StringValue: format}},
		})},
	}
}

// ReadUngranted parses the body of an OTLP log entry, and reports whether the body is valid.
func ReadUngranted(body string) (u Ungranted, ok bool) {
	switch fields := strings.SplitN(body, " ", 5); len(fields) {
	case 1:
		u.TCP, u.Dialed = true, unmapped(fields[0])
		return u, u.Dialed.IsValid()
	case 5:
		if routesByAddress(fields[0]) {
			u.Dialed = unmapped(fields[1])
		}
		u.GRPC, u.Tunnel, u.Host = strings.TrimPrefix(fields[2], "-") != "", fields[3] == "CONNECT", fields[4]
		return u, true
	}
	return Ungranted{}, false
}

// unmapped parses an IP address with a port. It returns the zero value for any other text.
func unmapped(text string) netip.AddrPort {
	a, _ := netip.ParseAddrPort(text) // an error yields the zero value
	return netip.AddrPortFrom(a.Addr().Unmap(), a.Port())
}
