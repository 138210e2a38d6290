package xds

import (
	"strconv"
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	celv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/filters/cel/v3"
	grpclogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/grpc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Settings for the access log (ALS) in which a proxy reports authorization decisions to the control plane.
const (
	DecisionLog = "ztmesh.decisions" // the access log's log_name

	// DefaultSamplePercent is the default percentage of allowed requests that proxies log.
	DefaultSamplePercent = 1

	decisionBuffer = 256 << 10 // maximum unsent bytes; further entries are dropped
	decisionFlush  = time.Second

	methodTag    = "method"
	pathTag      = "path" // without the query
	authorityTag = "authority"
	detailsTag   = "details"
	idTag        = "id"
	upgradeTag   = "upgrade"
	statusTag    = "status"  // the HTTP status and the gRPC status, separated by a space
	chainTag     = "chain"   // the name of the filter chain
	clusterTag   = "cluster" // set only in entries for TCP connections
)

// DecisionHeader is the response header that contains the decision ID of a denied request.
const DecisionHeader = "x-ztmesh-decision"

// decisionID returns a response header that contains a new decision ID, which identifies a denial in the
// decision log. The ID consists of the request's start time in seconds and a UUID. Envoy generates the ID
// only when it denies a request, and the decision log copies the ID from the response header.
//
// Envoy's request ID is not used for this purpose, because callers can choose their own request IDs.
func decisionID() *corev3.HeaderValueOption {
	return &corev3.HeaderValueOption{
		Header:       &corev3.HeaderValue{Key: DecisionHeader, Value: "%START_TIME(%s)%-%UNIQUE_ID%"},
		AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
	}
}

// identifyDenial adds a decision ID to 401 responses and to denials by the external authorizer. The
// authorizer may deny a request with any status code, so its denials are recognized by Envoy's UAEX response
// flag.
func identifyDenial() *hcmv3.ResponseMapper {
	return &hcmv3.ResponseMapper{
		Filter:       anyFilter(httpStatus(401), responseFlags("UAEX")),
		HeadersToAdd: []*corev3.HeaderValueOption{decisionID()},
	}
}

// rbacMetadata is the metadata namespace for the results of policy filters.
const rbacMetadata = "envoy.filters.http.rbac"

// decisionLog returns the access log that reports requests to the control plane. The log includes:
//   - requests that the proxy denied
//   - requests that shadow rules would have denied
//   - requests that exceeded a limit
//   - a sample of all other requests
//
// Logging never blocks a request; entries that cannot be sent are dropped.
//
// Envoy's HTTP access log would include queries and referrers, which may contain secrets. decisionLog
// therefore uses the TCP access log and describes the request in custom tags.
func (b *builder) decisionLog(tags ...*tracingv3.CustomTag) *accesslogv3.AccessLog {
	const unauthenticated = accesslogv3.GrpcStatusFilter_UNAUTHENTICATED
	return b.grpcLog(allFilters(
		&accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_NotHealthCheckFilter{
			NotHealthCheckFilter: &accesslogv3.NotHealthCheckFilter{},
		}},
		anyFilter(
			// Check the status first, because it is the cheapest way to rule out most requests.
			allFilters(grpcStatus(unauthenticated, accesslogv3.GrpcStatusFilter_PERMISSION_DENIED), anyFilter(
				// Log every 401, even if the application sent it. Readers of the log must use the entry's
				// response code details to tell the proxy's 401 responses from the application's.
				grpcStatus(unauthenticated),
				metadataFilter(tokenMetadata, &typematcherv3.ValueMatcher{
					MatchPattern: &typematcherv3.ValueMatcher_PresentMatch{PresentMatch: true},
				}, failureKey, "message"),
				rbacResult(RBACStatPrefix+"enforced_engine_result", "denied"),
				rbacResult(blockStatPrefix+"enforced_engine_result", "denied"),
				rbacResult(userBlockStatPrefix+"enforced_engine_result", "denied"),
				rbacResult(RBACStatPrefix+"enforced_effective_policy_id", ReasonNoGrant),
				// Log any other 403 that the proxy generated, such as for an unsupported upgrade. This check
				// comes last because it is the most expensive.
				b.celFilter(`response.code_details != "`+viaUpstream+`"`),
			)),
			// Log requests that exceeded Limits.MaxConnections, and requests that the external authorizer
			// denied. Match on response flags, because the authorizer may respond with any status.
			responseFlags("UAEX", "UO"),
			rbacResult(RBACStatPrefix+"shadow_engine_result", "denied"),
			// Log a sample of the requests that this proxy's own policy allowed. Outbound calls to other mesh
			// workloads are not sampled here, because the callee's proxy authorizes and logs them.
			allFilters(sampled(), rbacResult(RBACStatPrefix+"enforced_engine_result", "allowed")),
		),
	), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags: append([]*tracingv3.CustomTag{
			customTag(methodTag, "%REQ(:METHOD)%"),
			customTag(pathTag, "%PATH(NQ:PATH)%"),
			customTag(authorityTag, "%REQ(:AUTHORITY)%"),
			customTag(detailsTag, "%RESPONSE_CODE_DETAILS%"),
			customTag(idTag, "%RESP("+DecisionHeader+")%"),
			customTag(upgradeTag, "%REQ(UPGRADE)%"),
			customTag(statusTag, "%RESPONSE_CODE% %GRPC_STATUS_NUMBER%"),
			customTag(chainTag, "%FILTER_CHAIN_NAME%"),
		}, tags...),
	})
}

// viaUpstream is the response code details value that Envoy sets when a response came from the upstream
// server.
const viaUpstream = "via_upstream"

// allowedConnectionLog returns the access log that reports a sample of allowed TCP connections to the control
// plane. Connections are logged when they open and then periodically, because some stay open for weeks. For
// denied connections, see cutLog.
func (b *builder) allowedConnectionLog() *accesslogv3.AccessLog {
	return b.grpcLog(allFilters(connectionOpen(), sampled()), &grpclogv3.CommonGrpcAccessLogConfig{
		LogName:             DecisionLog,
		GrpcService:         grpcService(XDSCluster),
		BufferFlushInterval: durationpb.New(decisionFlush),
		BufferSizeBytes:     wrapperspb.UInt32(decisionBuffer),
		CustomTags:          []*tracingv3.CustomTag{customTag(clusterTag, "%UPSTREAM_CLUSTER%")},
	})
}

// sampled returns a filter that matches a random sample of log entries.
func sampled() *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_RuntimeFilter{
		RuntimeFilter: &accesslogv3.RuntimeFilter{
			RuntimeKey:               decisionKey,
			PercentSampled:           &typev3.FractionalPercent{Numerator: DefaultSamplePercent, Denominator: typev3.FractionalPercent_HUNDRED},
			UseIndependentRandomness: true,
		},
	}}
}

func responseFlags(flags ...string) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_ResponseFlagFilter{
		ResponseFlagFilter: &accesslogv3.ResponseFlagFilter{Flags: flags},
	}}
}

func (b *builder) celFilter(expression string) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_ExtensionFilter{
		ExtensionFilter: &accesslogv3.ExtensionFilter{
			Name:       "envoy.access_loggers.extension_filters.cel",
			ConfigType: &accesslogv3.ExtensionFilter_TypedConfig{TypedConfig: b.any(&celv3.ExpressionFilter{Expression: expression})},
		},
	}}
}

// grpcLog returns a TCP access log that sends its entries to a gRPC access log service (ALS).
func (b *builder) grpcLog(filter *accesslogv3.AccessLogFilter, common *grpclogv3.CommonGrpcAccessLogConfig) *accesslogv3.AccessLog {
	common.TransportApiVersion = corev3.ApiVersion_V3
	return &accesslogv3.AccessLog{
		Name:       "envoy.access_loggers.tcp_grpc",
		Filter:     filter,
		ConfigType: &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(&grpclogv3.TcpGrpcAccessLogConfig{CommonConfig: common})},
	}
}

func customTag(name, format string) *tracingv3.CustomTag {
	return &tracingv3.CustomTag{Tag: name, Type: &tracingv3.CustomTag_Value{Value: format}}
}

// rbacResult returns an access log filter. The filter matches requests for which an RBAC filter has stored
// the given metadata key and value.
func rbacResult(key, value string) *accesslogv3.AccessLogFilter {
	return metadataFilter(rbacMetadata, stringValue(value), key)
}

func metadataFilter(filter string, value *typematcherv3.ValueMatcher, path ...string) *accesslogv3.AccessLogFilter {
	m := &typematcherv3.MetadataMatcher{Filter: filter, Value: value}
	for _, key := range path {
		m.Path = append(m.Path, &typematcherv3.MetadataMatcher_PathSegment{
			Segment: &typematcherv3.MetadataMatcher_PathSegment_Key{Key: key},
		})
	}
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_MetadataFilter{
		MetadataFilter: &accesslogv3.MetadataFilter{Matcher: m, MatchIfKeyNotFound: wrapperspb.Bool(false)},
	}}
}

// grpcStatus returns an access log filter that matches responses by gRPC status. The HTTP status is not
// enough, because Envoy responds with 200 when it denies a gRPC call. For non-gRPC requests, the filter
// treats 401 as UNAUTHENTICATED and 403 as PERMISSION_DENIED.
func grpcStatus(statuses ...accesslogv3.GrpcStatusFilter_Status) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_GrpcStatusFilter{
		GrpcStatusFilter: &accesslogv3.GrpcStatusFilter{Statuses: statuses},
	}}
}

func httpStatus(code uint32) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_StatusCodeFilter{
		StatusCodeFilter: &accesslogv3.StatusCodeFilter{Comparison: &accesslogv3.ComparisonFilter{
			Op:    accesslogv3.ComparisonFilter_EQ,
			Value: &corev3.RuntimeUInt32{DefaultValue: code, RuntimeKey: decisionKey + "." + strconv.Itoa(int(code))},
		}},
	}}
}

func allFilters(filters ...*accesslogv3.AccessLogFilter) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_AndFilter{
		AndFilter: &accesslogv3.AndFilter{Filters: filters},
	}}
}

func anyFilter(filters ...*accesslogv3.AccessLogFilter) *accesslogv3.AccessLogFilter {
	return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_OrFilter{
		OrFilter: &accesslogv3.OrFilter{Filters: filters},
	}}
}
