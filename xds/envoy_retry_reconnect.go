package xds

import (
	"time"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	celv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/access_loggers/filters/cel/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	previoushostsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/retry/host/previous_hosts/v3"
	previousprioritiesv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/retry/priority/previous_priorities/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A proxy retries a request once if the request cannot have reached the application. If the request may have
// reached the application, the proxy retries only idempotent methods (RFC 9110, section 9.2.2). Only the
// caller's proxy retries, because only it can choose another instance. The callee's proxy uses RetryHeader to
// report failures that the caller's proxy cannot observe.

// RetryHeader is the response header with which the callee's proxy marks a request as safe to retry. Its
// value is the reason for the failure. The header is never passed to applications.
const RetryHeader = "x-ztmesh-retry"

// idempotentMethods is a regular expression that matches the HTTP methods that are safe to repeat.
const idempotentMethods = "GET|HEAD|OPTIONS|PUT|DELETE"

// markRetriable returns a response mapper that adds RetryHeader to the proxy's own error responses. The
// header is added if the application did not respond and the request is safe to retry.
func (b *builder) markRetriable() *hcmv3.ResponseMapper {
	return &hcmv3.ResponseMapper{
		Filter: &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_ExtensionFilter{
			ExtensionFilter: &accesslogv3.ExtensionFilter{
				Name: "envoy.access_loggers.extension_filters.cel",
				ConfigType: &accesslogv3.ExtensionFilter_TypedConfig{TypedConfig: b.any(&celv3.ExpressionFilter{
					Expression: "response.code_details.startsWith('upstream_reset_before_response_started') && (" +
						"request.method.matches('^(" + idempotentMethods + ")$') || " +
						"response.code_details.matches('connection_(failure|timeout)|refused_stream|overflow'))",
				})},
			},
		}},
		HeadersToAdd: []*corev3.HeaderValueOption{retryHeader()},
	}
}

func retryHeader() *corev3.HeaderValueOption {
	return setHeader(RetryHeader, "%RESPONSE_CODE_DETAILS%")
}

// setHeader returns an option that sets a header, replacing any existing value.
func setHeader(name, format string) *corev3.HeaderValueOption {
	return &corev3.HeaderValueOption{
		Header:       &corev3.HeaderValue{Key: name, Value: format},
		AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
	}
}

// explainTooLarge changes Envoy's 507 response to a 503 with an explanation. Envoy sends a 507 when delivery
// fails and the request body is too large to buffer for a retry. The 507 status would wrongly suggest that
// the service is out of storage.
func explainTooLarge() *hcmv3.ResponseMapper {
	return &hcmv3.ResponseMapper{
		Filter:     httpStatus(507),
		StatusCode: wrapperspb.UInt32(503),
		Body: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{
			InlineString: "the service cannot be reached, and the request is too large to be sent again\n",
		}},
	}
}

// clusterRoutes returns the routes that forward all requests for a host to its cluster. The routes extend the
// cluster's retry policy for idempotent methods, so that such a request is retried even if it was sent and
// the callee's proxy did not respond.
func clusterRoutes(name string, p Protocol, action *routev3.RouteAction) []*routev3.Route {
	all := &routev3.Route{Name: name, Match: everyPath(), Action: &routev3.Route_Route{Route: action}}
	if p == GRPC { // all gRPC calls use POST, which is not idempotent
		return []*routev3.Route{all}
	}
	match := everyPath()
	match.Headers = []*routev3.HeaderMatcher{headerMatches(":method", idempotentMethods)}
	return []*routev3.Route{{
		Name: name, Match: match, Action: &routev3.Route_Route{Route: action},
		// This header adds "reset" to the retry conditions of the cluster's retry policy. Envoy's router
		// removes the header before forwarding the request.
		RequestHeadersToAdd: []*corev3.HeaderValueOption{{
			Header:       &corev3.HeaderValue{Key: "x-envoy-retry-on", Value: "reset"},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		}},
	}, all}
}

func headerMatches(name, regex string) *routev3.HeaderMatcher {
	return &routev3.HeaderMatcher{
		Name: name,
		HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: regex}},
		}},
	}
}

// retryUnsent configures Envoy to retry a request once if the request never reached a server. The retry
// prefers a different host.
func (b *builder) retryUnsent(o *upstreamhttpv3.HttpProtocolOptions) {
	o.RetryPolicy = &routev3.RetryPolicy{
		RetryOn:    "connect-failure,refused-stream,reset-before-request",
		NumRetries: wrapperspb.UInt32(1),
		// Keep the retry backoff as short as possible, because the proxy does not forward the client's data
		// while it waits to retry.
		RetryBackOff: &routev3.RetryPolicy_RetryBackOff{BaseInterval: durationpb.New(time.Millisecond)},
		RetryHostPredicate: []*routev3.RetryPolicy_RetryHostPredicate{{
			Name: "other-host", // Envoy identifies the predicate by its type, not by its name
			ConfigType: &routev3.RetryPolicy_RetryHostPredicate_TypedConfig{
				TypedConfig: b.any(&previoushostsv3.PreviousHostsPredicate{}),
			},
		}},
		HostSelectionRetryMaxAttempts: 5,
	}
}

// retryPeers is like retryUnsent, but also retries requests that the peer marked with RetryHeader. After a
// failure in the caller's own zone, the retry goes to another zone.
func (b *builder) retryPeers(o *upstreamhttpv3.HttpProtocolOptions) {
	b.retryUnsent(o)
	o.RetryPolicy.RetryOn += ",retriable-headers"
	o.RetryPolicy.RetriableHeaders = []*routev3.HeaderMatcher{{
		Name:                 RetryHeader,
		HeaderMatchSpecifier: &routev3.HeaderMatcher_PresentMatch{PresentMatch: true},
	}}
	o.RetryPolicy.RetryPriority = &routev3.RetryPolicy_RetryPriority{
		Name: "other-zone",
		ConfigType: &routev3.RetryPolicy_RetryPriority_TypedConfig{
			TypedConfig: b.any(&previousprioritiesv3.PreviousPrioritiesConfig{UpdateFrequency: 1}),
		},
	}
}

// The target of a connection is chosen once, when the connection opens. If an instance's address then passes to
// another workload, every request on that connection fails the identity check. Without the mesh, the connection
// would have ended together with the old instance. The proxy therefore closes the application's connection after it
// has failed to connect to an instance, and the next connection gets the current target.
//
// Only Lua can close the connection. Envoy removes a Connection header that a route or a response mapper adds.
const (
	reconnectFilterName = "zt.reconnect"
	flagsHeader         = "x-ztmesh-flags" // passes Envoy's response flags from the route to the script
)

// reconnectFilter returns the filter that closes the application's connection after an upstream connection failure.
func (b *builder) reconnectFilter() *hcmv3.HttpFilter {
	return b.reconnectIf(`flags:find("UF", 1, true)`)
}

// passedReconnectFilter is like reconnectFilter, but for requests that bypass the mesh. Their destination may have joined
// the mesh since the connection opened. Its proxy then closes each upstream connection or denies each request.
func (b *builder) passedReconnectFilter() *hcmv3.HttpFilter {
	return b.reconnectIf(`flags:find("U[FC]") or handle:headers():get("` + ReasonHeader + `")`)
}

// reconnectIf returns a filter that closes the application's connection if a Lua condition holds for a response. The
// filter ignores the responses of routes that do not set flagsHeader.
func (b *builder) reconnectIf(condition string) *hcmv3.HttpFilter {
	script := `function envoy_on_response(handle)
  local flags = handle:headers():get("` + flagsHeader + `")
  if flags == nil then return end
  handle:headers():remove("` + flagsHeader + `")
  if ` + condition + ` then handle:streamInfo():drainConnectionUponCompletion() end
end`
	return b.httpFilter(reconnectFilterName, &luav3.Lua{
		DefaultSourceCode: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: script}},
	})
}

// setReconnect enables or disables reconnectFilter for a virtual host. Calls to a service do not need the filter.
func (b *builder) setReconnect(host *routev3.VirtualHost, enabled bool) {
	if !enabled {
		if host.TypedPerFilterConfig == nil {
			host.TypedPerFilterConfig = map[string]*anypb.Any{}
		}
		host.TypedPerFilterConfig[reconnectFilterName] = b.any(&routev3.FilterConfig{Disabled: true})
		return
	}
	host.ResponseHeadersToAdd = append(host.ResponseHeadersToAdd, setHeader(flagsHeader, "%RESPONSE_FLAGS%"))
}
