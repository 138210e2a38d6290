package xds

import (
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	streamlogv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/stream/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

// The runtime keys that switch parts of the access log off. See Config.WithSettings.
const (
	logAllKey    = "zt_log.access.all"
	logErrorsKey = "zt_log.access.errors"
)

// switchesAccessLog reports whether the access log reads its mode from the runtime layer, so that changing the mode
// drains no connections. Proxies of earlier releases keep their listeners until the mode differs from the default.
func (b *builder) switchesAccessLog() bool { return b.host.CountsTraffic || b.c.AccessLog != "" }

// accessLog returns an access log that writes one line of JSON to stdout for each request or connection. It
// omits the query, which may contain secrets, and skips the frequent health checks from peers.
func (b *builder) accessLog(kind string) []*accesslogv3.AccessLog { return b.accessLogWith(kind, nil) }

// accessLogWith is like accessLog, but adds fields with the given formats.
// A text format would save about 10,000 instructions per request, but does not escape values, so a caller could forge fields.
func (b *builder) accessLogWith(kind string, more map[string]string) []*accesslogv3.AccessLog {
	fields := map[string]*structpb.Value{
		"log":      structpb.NewStringValue("ztmesh.access." + kind),
		"time":     structpb.NewStringValue("%START_TIME%"),
		"listener": structpb.NewStringValue("%FILTER_CHAIN_NAME%"),
		"caller":   structpb.NewStringValue("%DOWNSTREAM_PEER_URI_SAN%"),
		"peer":     structpb.NewStringValue("%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%"),
		"upstream": structpb.NewStringValue("%UPSTREAM_CLUSTER%"),
		"flags":    structpb.NewStringValue("%RESPONSE_FLAGS%"),
		"duration": structpb.NewStringValue("%DURATION%"),
		"received": structpb.NewStringValue("%BYTES_RECEIVED%"),
		"sent":     structpb.NewStringValue("%BYTES_SENT%"),
		"ended":    structpb.NewStringValue("%CONNECTION_TERMINATION_DETAILS%"),
	}
	for name, format := range more {
		fields[name] = structpb.NewStringValue(format)
	}
	if kind == "http" {
		fields["method"] = structpb.NewStringValue("%REQ(:METHOD)%")
		fields["path"] = structpb.NewStringValue("%PATH(NQ:PATH)%")
		fields["authority"] = structpb.NewStringValue("%REQ(:AUTHORITY)%")
		fields["status"] = structpb.NewStringValue("%RESPONSE_CODE%")
		fields["details"] = structpb.NewStringValue("%RESPONSE_CODE_DETAILS%")
		// Logging a string instead of a typed value would save about 3,000 instructions per request, but turn null into "-".
		fields["matched"] = structpb.NewStringValue("%DYNAMIC_METADATA(envoy.filters.http.rbac:" + RBACStatPrefix + "enforced_effective_policy_id)%")
		fields["requestId"] = structpb.NewStringValue("%REQ(X-REQUEST-ID)%")
		if b.switchesAccessLog() {
			fields["grpcStatus"] = structpb.NewStringValue("%GRPC_STATUS_NUMBER%")
		}
		if b.c.Tracing != nil {
			fields["traceId"] = structpb.NewStringValue("%TRACE_ID%")
		}
	}
	filter := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_NotHealthCheckFilter{
		NotHealthCheckFilter: &accesslogv3.NotHealthCheckFilter{},
	}}
	if kind == "tcp" {
		filter = connectionEnded()
	}
	if b.switchesAccessLog() {
		filter = allFilters(filter, b.byLogMode(kind))
	}
	return []*accesslogv3.AccessLog{{
		Name:   "envoy.access_loggers.stdout",
		Filter: filter,
		ConfigType: &accesslogv3.AccessLog_TypedConfig{TypedConfig: b.any(&streamlogv3.StdoutAccessLog{
			AccessLogFormat: &streamlogv3.StdoutAccessLog_LogFormat{LogFormat: &corev3.SubstitutionFormatString{
				Format: &corev3.SubstitutionFormatString_JsonFormat{JsonFormat: &structpb.Struct{Fields: fields}},
			}},
		})},
	}}
}

// byLogMode returns a filter that matches the entries that the mode in the runtime layer selects. In the default
// mode, the filter costs one lookup.
func (b *builder) byLogMode(kind string) *accesslogv3.AccessLogFilter {
	enabled := func(key string) *accesslogv3.AccessLogFilter {
		return &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_RuntimeFilter{RuntimeFilter: &accesslogv3.RuntimeFilter{
			RuntimeKey: key, PercentSampled: &typev3.FractionalPercent{Numerator: 100}, UseIndependentRandomness: true,
		}}}
	}
	failed := failedRequest()
	if kind == "tcp" {
		failed = b.failedConnection()
	}
	return anyFilter(enabled(logAllKey), allFilters(failed, enabled(logErrorsKey)))
}

// failedRequest matches a request that has no response, a status of 400 or above, one of Envoy's response flags, or a
// gRPC status other than OK.
func failedRequest() *accesslogv3.AccessLogFilter {
	errorStatus := httpStatus(400)
	errorStatus.GetStatusCodeFilter().Comparison.Op = accesslogv3.ComparisonFilter_GE
	notOK := grpcStatus(accesslogv3.GrpcStatusFilter_OK)
	notOK.GetGrpcStatusFilter().Exclude = true
	// Envoy infers the status UNKNOWN for any other response with the status 200. That includes gRPC-Web, which
	// carries its status in the body.
	isGRPC := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_HeaderFilter{
		HeaderFilter: &accesslogv3.HeaderFilter{Header: headerMatches("content-type", `application/grpc([+;].*)?`)},
	}}
	return anyFilter(errorStatus, httpStatus(0), responseFlags(), allFilters(isGRPC, notOK))
}

// failedConnection matches a TCP connection that the proxy denied or terminated, or that has one of Envoy's response
// flags. It does not match a connection whose client hung up without sending anything.
func (b *builder) failedConnection() *accesslogv3.AccessLogFilter {
	return anyFilter(responseFlags(), b.celFilter(`!(connection.termination_details in ['', '`+DetailsUnused+`'])`))
}

// loggedConnectionManager returns a connectionManager with the access log, the decision log and tracing. The statPrefix
// of an inbound listener starts with "in_".
func (b *builder) loggedConnectionManager(statPrefix string, filters ...*hcmv3.HttpFilter) *hcmv3.HttpConnectionManager {
	hcm := b.connectionManager(statPrefix, filters...)
	hcm.AccessLog = append(b.accessLog("http"), b.decisionLog())
	if statPrefix != plainStatPrefix && statPrefix != classifierStatPrefix {
		b.trace(hcm, strings.HasPrefix(statPrefix, "in_"))
	}
	return hcm
}
