package xds

import (
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// refusalID returns the headers that mark a mapper's responses as refusals.
func (b *builder) refusalID() []*corev3.HeaderValueOption {
	if !b.host.RecordsRefusals {
		return nil
	}
	return []*corev3.HeaderValueOption{decisionID()}
}

// identifyRefusals adds a decision ID and the given headers to the refusals that no other mapper matches, so call it after
// adding those. The decision log has every local reply with an ID (see refusedLocally).
//
// A refusal is a local reply that blames the request, sheds load, or reports a missing Credential. A timeout is a failure instead. A status that an
// EdgeRoute or a ServiceRoute configures is an answer, and only the names of such direct responses contain a slash.
func (b *builder) identifyRefusals(hcm *hcmv3.HttpConnectionManager, headers ...*corev3.HeaderValueOption) {
	if !b.host.RecordsRefusals {
		return
	}
	if hcm.LocalReplyConfig == nil {
		hcm.LocalReplyConfig = &hcmv3.LocalReplyConfig{}
	}
	blamesRequest := b.celFilter("(response.code / 100 == 4 && response.code != 408 || response.code == 501) && " +
		"(response.code_details != '" + reason.DetailsDirect + "' || !xds.route_name.contains('/'))")
	// The only other script that responds with 503 is retryElsewhere, whose requests the caller sends to another instance.
	lacksCredential := b.celFilter("response.code == 503 && response.code_details == '" + reason.DetailsScript + "' && !('" + RetryHeader + "' in response.headers)")
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, &hcmv3.ResponseMapper{
		Filter: anyFilter(responseFlags("OM"), blamesRequest, lacksCredential), HeadersToAdd: append(headers, decisionID()),
	})
}

// statedDetails returns the header that tells a mesh peer why the proxy has refused its request. A route's own reason wins.
func statedDetails() *corev3.HeaderValueOption {
	h := setHeader(ReasonHeader, "%RESPONSE_CODE_DETAILS%")
	h.AppendAction = corev3.HeaderValueOption_ADD_IF_ABSENT
	return h
}

// refusedLocally matches the local replies that have a decision ID. Only an error reaches the expression. An error for a gRPC
// client has the HTTP status 200, and Envoy infers the gRPC status UNKNOWN for all other responses with that status.
func (b *builder) refusedLocally() *accesslogv3.AccessLogFilter {
	httpError, grpcError := httpStatus(400), grpcStatus(accesslogv3.GrpcStatusFilter_OK, accesslogv3.GrpcStatusFilter_UNKNOWN)
	httpError.GetStatusCodeFilter().Comparison.Op, grpcError.GetGrpcStatusFilter().Exclude = accesslogv3.ComparisonFilter_GE, true
	return allFilters(anyFilter(httpError, grpcError),
		b.celFilter("response.code_details != '"+reason.DetailsUpstream+"' && '"+DecisionHeader+"' in response.headers"))
}

// closedLog returns the access log that reports the connections that match all filters, which the proxy has closed without
// forwarding them. The reason is the most that the proxy knows; see ReadClosed.
func (b *builder) closedLog(why string, filters ...*accesslogv3.AccessLogFilter) []*accesslogv3.AccessLog {
	if !b.host.RecordsRefusals {
		return nil
	}
	return []*accesslogv3.AccessLog{b.grpcLog(allFilters(filters...), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags:          []*tracingv3.CustomTag{customTag(closedTag, why+" %REQUESTED_SERVER_NAME%")},
	})}
}

// ReadClosed returns the reason why a proxy has closed a connection, and the connection's server name. The reason is empty if
// the entry describes something else. Otherwise, it is one of these:
//   - reason.Default, if the dialed address of an intercepted call selects no destination
//   - reason.Limit, if a TCP port has reached Limits.MaxConnections
//   - reason.Route, if a gateway does not serve the name to this client
func ReadClosed(common *accesslogdatav3.AccessLogCommon) (why, serverName string) {
	why, serverName, _ = strings.Cut(common.GetCustomTags()[closedTag], " ")
	return why, loggedValue(serverName)
}
