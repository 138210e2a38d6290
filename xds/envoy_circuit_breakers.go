package xds

import (
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// ReasonMaxConnections is the reason reported in a 503 response when Limits.MaxConnections is exceeded.
const ReasonMaxConnections = "max-connections"

// circuitBreakers limits a cluster's concurrent requests, or its connections for TCP ports. Requests over the
// limit get a 503 immediately. HTTP clusters are not limited by their number of connections, because Envoy
// would then queue the excess requests without a response.
func circuitBreakers(p Protocol, limit uint32) *clusterv3.CircuitBreakers {
	t := &clusterv3.CircuitBreakers_Thresholds{
		MaxConnections:     wrapperspb.UInt32(DefaultMaxConnections),
		MaxPendingRequests: wrapperspb.UInt32(DefaultMaxConnections),
		MaxRequests:        wrapperspb.UInt32(DefaultMaxConnections),
		MaxRetries:         wrapperspb.UInt32(DefaultMaxConnections),
	}
	switch {
	case limit == 0:
	case p.IsHTTP():
		t.MaxRequests = wrapperspb.UInt32(limit)
	default:
		t.MaxConnections = wrapperspb.UInt32(limit)
	}
	return &clusterv3.CircuitBreakers{Thresholds: []*clusterv3.CircuitBreakers_Thresholds{t}}
}

// explainMaxConnections adds the reason header, plus the given headers, to 503 responses caused by
// Limits.MaxConnections.
func explainMaxConnections(more ...*corev3.HeaderValueOption) *hcmv3.ResponseMapper {
	return &hcmv3.ResponseMapper{
		Filter: &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_ResponseFlagFilter{
			ResponseFlagFilter: &accesslogv3.ResponseFlagFilter{Flags: []string{"UO"}}, // upstream overflow
		}},
		HeadersToAdd: append(more, &corev3.HeaderValueOption{
			Header:       &corev3.HeaderValue{Key: ReasonHeader, Value: ReasonMaxConnections},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		}),
	}
}
