package xds

import (
	"slices"
	"time"

	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tracev3 "github.com/envoyproxy/go-control-plane/envoy/config/trace/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	uuidv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/request_id/uuid/v3"
	tracingv3 "github.com/envoyproxy/go-control-plane/envoy/type/tracing/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// trace makes a connection manager create a span for each sampled request. The span's kind follows from the
// listener's direction.
// A caller's proxy does not parse intercepted calls to a port with PerConnection, so those have only a server span.
func (b *builder) trace(hcm *hcmv3.HttpConnectionManager, inbound bool) {
	if b.c.Tracing == nil {
		return
	}
	name := "%REQ(:METHOD)% %REQ(:AUTHORITY):256%"
	if inbound {
		name = "%REQ(:METHOD)% " + b.c.Workload
	}
	hcm.Tracing = &hcmv3.HttpConnectionManager_Tracing{
		RandomSampling:   &typev3.Percent{}, // the runtime layer sets the rate
		MaxPathTagLength: wrapperspb.UInt32(0),
		Operation:        name,
		CustomTags:       b.spanAttributes(inbound),
		Provider: &tracev3.Tracing_Http{
			Name: "envoy.tracers.opentelemetry", ConfigType: &tracev3.Tracing_Http_TypedConfig{TypedConfig: b.any(b.tracer())},
		},
	}
	b.controlSampling(hcm)
}

// tracer returns the configuration of Envoy's OpenTelemetry tracer, which exports to TracingCluster.
// Exports carry no API key, because every machine in the mesh would have to hold it.
func (b *builder) tracer() *tracev3.OpenTelemetryConfig {
	tracer := &tracev3.OpenTelemetryConfig{ServiceName: b.c.Workload}
	if b.c.Tracing.Protocol == GRPC {
		tracer.GrpcService = grpcService(TracingCluster)
		return tracer
	}
	tracer.HttpService = &corev3.HttpService{HttpUri: &corev3.HttpUri{
		Uri:              "http://" + TracingCluster + "/", // the cluster replaces the host and the path
		HttpUpstreamType: &corev3.HttpUri_Cluster{Cluster: TracingCluster},
		Timeout:          durationpb.New(exportTimeout),
	}}
	return tracer
}

// controlSampling makes a connection manager follow a parent's sampling decision, and otherwise sample at random.
//
// Envoy bases its decision on two headers that belong to the application:
//   - x-request-id is Envoy's random number. A caller could use it to force sampling, and an ID that is not a UUID might
//     never be sampled. Envoy therefore generates a new ID for the decision.
//   - x-client-trace-id exempts a request from the sampling rate. It is set exactly if the request has a parent, because
//     Envoy would otherwise apply the rate to sampled parents too. The tracer still drops a span whose parent is not
//     sampled.
//
// The first filter restores the application's values. The tracer's own samplers do not need this detour, but their
// rate is part of the listener, so every change to the rate would drain all connections in the mesh.
func (b *builder) controlSampling(hcm *hcmv3.HttpConnectionManager) {
	const (
		name                      = "sampling"
		requestID, savedRequestID = "x-request-id", "x-ztmesh-request-id"
		traceID, savedTraceID     = "x-client-trace-id", "x-ztmesh-client-trace-id"
	)
	remove := func(header string) *mutationv3.HeaderMutation {
		return &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Remove{Remove: header}}
	}
	copyHeader := func(from, to string) *mutationv3.HeaderMutation { // does nothing if the source is missing
		return &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: setHeader(to, "%REQ("+from+")%")}}
	}
	save := []*mutationv3.HeaderMutation{
		remove(savedRequestID), copyHeader(requestID, savedRequestID),
		remove(savedTraceID), copyHeader(traceID, savedTraceID), remove(traceID), copyHeader("traceparent", traceID),
	}
	restore := []*mutationv3.HeaderMutation{
		copyHeader(savedRequestID, requestID), remove(savedRequestID), // a request without an ID keeps the generated one
		remove(traceID), copyHeader(savedTraceID, traceID), remove(savedTraceID),
	}
	hcm.EarlyHeaderMutationExtensions = append(hcm.EarlyHeaderMutationExtensions, b.filterConfig(name, &earlymutationv3.HeaderMutation{Mutations: save}))
	hcm.PreserveExternalRequestId = false
	hcm.RequestIdExtension = &hcmv3.RequestIDExtension{TypedConfig: b.any(&uuidv3.UuidRequestIdConfig{PackTraceReason: wrapperspb.Bool(false)})}
	hcm.HttpFilters = slices.Insert(hcm.HttpFilters, 0, b.httpFilter(name, &headermutationv3.HeaderMutation{
		Mutations: &headermutationv3.Mutations{RequestMutations: restore},
	}))
}

// spanAttributes returns the attributes that ztmesh adds to spans. Envoy omits an attribute whose value is empty,
// or whose expression fails.
func (b *builder) spanAttributes(inbound bool) []*tracingv3.CustomTag {
	const (
		path = "%PATH(NQ:PATH):1024%"
		// Every denial has a decision ID, whereas the responses of applications never have one.
		denied = "'" + DecisionHeader + "' in response.headers"
		action = "metadata.filter_metadata['" + rbacMetadata + "']['" + RBACStatPrefix + "enforced_effective_policy_id']"
	)
	caller, callee := "%DOWNSTREAM_PEER_URI_SAN%", b.c.ID
	// CEL ignores a failing operand of || if another operand is true.
	allowed := action + ".startsWith('" + reason.Prefix(reason.Grant) + "') || " + action + ".startsWith('" + reason.Prefix(reason.Exception) + "')"
	if !inbound {
		caller, callee = b.c.ID, "%UPSTREAM_PEER_URI_SAN%"
		allowed += " || response.code_details == '" + reason.DetailsUpstream + "'"
	}
	named := func(kind string) string {
		return "%CEL(re.capture(" + action + ", '^" + reason.Prefix(kind) + "(.*)'))%"
	}
	details := "'" + ReasonHeader + "' in response.headers ? response.headers['" + ReasonHeader + "'] : response.code_details"
	return []*tracingv3.CustomTag{
		customTag("ztmesh.caller", caller),
		customTag("ztmesh.callee", callee),
		customTag("ztmesh.verdict", "%CEL("+denied+" ? 'denied' : "+allowed+" ? 'allowed' : '')%"),
		customTag("ztmesh.grant", named(reason.Grant)),
		customTag("ztmesh.exception", named(reason.Exception)),
		customTag("ztmesh.reason", "%CEL("+denied+" ? ("+details+") : '')%"),
		customTag("ztmesh.decision", "%RESP("+DecisionHeader+")%"),
		// Envoy's own values of these attributes include the query, which may contain secrets.
		customTag("http.url", "%REQ(:SCHEME)%://%REQ(:AUTHORITY):256%"+path),
		customTag("grpc.path", "%CEL(request.headers['content-type'].startsWith('application/grpc') ? request.url_path : '')%"),
	}
}

// These limits bound the memory that a proxy uses for a collector that does not respond. The proxy drops the spans
// that exceed them.
const (
	exportBatch    = 128             // spans in each export
	exportInterval = 2 * time.Second // the longest time that a span waits for its batch
	exportTimeout  = 10 * time.Second
	maxExports     = 32 // exports in progress; the same number may wait for a connection

	// exportConnectionAge limits the life of a connection to the collector. HTTP/2 pings cannot be used to detect a
	// stuck connection, because gRPC servers disconnect a client that pings more often than every five minutes.
	exportConnectionAge = 5 * time.Minute
)
