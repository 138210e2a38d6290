package xds

import (
	"strings"

	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	routerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/router/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// plainStatPrefix identifies the connection manager that stands in for a missing sidecar. It creates no spans,
// because the listener that received the call has already created one.
const plainStatPrefix = "out_plain"

// connectionManager returns the HTTP connection manager used by both inbound and outbound listeners. Each of
// its settings for paths, hosts and headers prevents a known way to bypass path-based rules.
func (b *builder) connectionManager(statPrefix string, filters ...*hcmv3.HttpFilter) *hcmv3.HttpConnectionManager {
	hcm := &hcmv3.HttpConnectionManager{
		CodecType:   hcmv3.HttpConnectionManager_AUTO,
		StatPrefix:  statPrefix,
		HttpFilters: append(filters, b.router()),

		// The application receives the path unchanged. The policy compares a normalized copy (see authz_path_normalization.lua).
		NormalizePath:                wrapperspb.Bool(false),
		PathWithEscapedSlashesAction: hcmv3.HttpConnectionManager_KEEP_UNCHANGED,

		// Prevent clients from setting headers that only the proxy may set. No address counts as internal, so
		// Envoy removes the client's x-envoy-* headers. Envoy also overwrites the header that carries the
		// caller's identity.
		UseRemoteAddress:            wrapperspb.Bool(true),
		InternalAddressConfig:       noInternalAddresses(),
		ForwardClientCertDetails:    hcmv3.HttpConnectionManager_SANITIZE_SET,
		SetCurrentClientCertDetails: &hcmv3.HttpConnectionManager_SetCurrentClientCertDetails{Uri: true},
		// Keep the request ID, so that the caller's proxy and the callee's proxy log the same ID.
		PreserveExternalRequestId: true,

		RequestHeadersTimeout: durationpb.New(headersTimeout),
		StreamIdleTimeout:     durationpb.New(idleTimeout), // routes override this timeout
		DrainTimeout:          durationpb.New(drainTime),
		CommonHttpProtocolOptions: &corev3.HttpProtocolOptions{
			IdleTimeout: durationpb.New(idleTimeout),
		},
		// Only the stream limit is set here. Envoy also applies its default limits on control frames, empty
		// frames and resets.
		//
		// AllowConnect (HTTP/2 extended CONNECT) stays off, which is the default. Envoy presents an extended
		// CONNECT request to filters as a GET. If AllowConnect were on, a rule that allows GET could
		// therefore also authorize a protocol upgrade.
		Http2ProtocolOptions: &corev3.Http2ProtocolOptions{
			MaxConcurrentStreams: wrapperspb.UInt32(maxStreams),
		},
	}
	b.listenerWindows(hcm, localStreamWindow, localConnectionWindow)
	passUnchanged(hcm)
	return hcm
}

// The router method returns the last filter of a connection manager. The filter suppresses its x-envoy-* headers, so
// that the application does not see them.
func (b *builder) router() *hcmv3.HttpFilter {
	router := &routerv3.Router{SuppressEnvoyHeaders: true}
	if b.c.BasicStats {
		// These statistics cost about 15,000 instructions per request. Without them, a host's rq_error omits HTTP errors.
		router.DynamicStats = wrapperspb.Bool(false)
	}
	return b.httpFilter("envoy.filters.http.router", router)
}

// keepsListeners reports whether the proxy must keep the HTTP listeners of earlier releases, so that upgrading
// the servers does not drain its connections. That requirement ends when the proxy's agent is upgraded or when
// the mesh routes by address.
func (b *builder) keepsListeners() bool { return !b.host.Transparent && !b.c.ByAddress }

// noInternalAddresses configures Envoy to treat no peer as internal, because Envoy honors the x-envoy-* retry
// and timeout headers of internal peers and forwards those headers to the application.
//
// The list of internal address ranges contains one range from which no connection can originate. An empty
// list would not work, because Envoy would then treat loopback and private addresses as internal, and most
// peers have such addresses.
func noInternalAddresses() *hcmv3.HttpConnectionManager_InternalAddressConfig {
	return &hcmv3.HttpConnectionManager_InternalAddressConfig{CidrRanges: []*corev3.CidrRange{
		{AddressPrefix: "255.255.255.255", PrefixLen: wrapperspb.UInt32(32)},
	}}
}

// allowWebSockets lets WebSocket upgrade requests reach the policy filter, including upgrades that use HTTP/2
// extended CONNECT (RFC 8441). It does not authorize them. The policy still denies an upgrade unless the port
// enables WebSockets.
func allowWebSockets(hcm *hcmv3.HttpConnectionManager) {
	hcm.UpgradeConfigs = []*hcmv3.HttpConnectionManager_UpgradeConfig{{UpgradeType: "websocket"}}
	hcm.Http2ProtocolOptions.AllowConnect = true
}

// routesByRDS configures a connection manager to load its routes through RDS, because RDS updates also apply
// to open connections.
func routesByRDS(name string) *hcmv3.HttpConnectionManager_Rds {
	return &hcmv3.HttpConnectionManager_Rds{Rds: &hcmv3.Rds{ConfigSource: adsSource(), RouteConfigName: name}}
}

// passUnchanged configures a connection manager to forward requests and responses unmodified. Envoy's
// defaults are designed for an edge proxy, and they reject or rewrite messages that are common between
// applications.
func passUnchanged(hcm *hcmv3.HttpConnectionManager) {
	// Keep the port in the Host header, because applications use the header to build links and to check
	// origins and signatures. Route matching ignores the port.
	hcm.StripPortMode, hcm.StripTrailingHostDot = nil, false
	// Trust the URL scheme that the client specifies, because the client may itself be a proxy. If the client
	// specifies no scheme, Envoy derives the scheme from the connection.
	hcm.XffNumTrustedHops = 1
	hcm.ServerHeaderTransformation = hcmv3.HttpConnectionManager_PASS_THROUGH
	// Forward "Expect: 100-continue", so that the application decides whether to accept the body (RFC 9110,
	// section 10.1.1).
	hcm.Proxy_100Continue = true
	hcm.MaxRequestHeadersKb = wrapperspb.UInt32(maxHeadersKiB)
	hcm.CommonHttpProtocolOptions.MaxHeadersCount = wrapperspb.UInt32(maxHeaders)
	hcm.HttpProtocolOptions = &corev3.Http1ProtocolOptions{
		EnableTrailers:     true,
		AcceptHttp_10:      true,
		AllowCustomMethods: true,
	}
	// Process a request to upgrade to an unsupported protocol as an ordinary request, as an HTTP server would
	// (RFC 9110, section 7.8).
	hcm.HttpProtocolOptions.IgnoreHttp_11Upgrade = []*typematcherv3.StringMatcher{{
		MatchPattern: &typematcherv3.StringMatcher_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: anythingBut("websocket")}},
	}}
	// A malformed request must not terminate the other requests on its connection.
	hcm.Http2ProtocolOptions.OverrideStreamErrorOnInvalidHttpMessage = wrapperspb.Bool(true)
}

// anythingBut returns a case-insensitive regular expression that matches every string except the given word.
// RE2 does not support negation, so the expression lists each position at which a string can differ from the
// word.
func anythingBut(word string) string {
	var parts []string
	for i := range word {
		parts = append(parts, word[:i]+"([^"+word[i:i+1]+"].*)?")
	}
	return "(?i)" + strings.Join(append(parts, word+".+"), "|")
}

// http1Options returns the protocol options for HTTP/1 servers. With these options, Envoy capitalizes request
// header names, as in "Content-Type", because most applications expect that form. Response header names stay
// lowercase, as in HTTP/2. Object store clients derive an object's metadata keys from response header names,
// so capitalizing the names would change the keys.
func http1Options() *corev3.Http1ProtocolOptions {
	return &corev3.Http1ProtocolOptions{
		// Some applications send a chunked response that also has a Content-Length. Chunked encoding takes
		// precedence (RFC 9112, section 6.3), and Envoy removes the Content-Length.
		AllowChunkedLength: true,
		EnableTrailers:     true,
		HeaderKeyFormat: &corev3.Http1ProtocolOptions_HeaderKeyFormat{
			HeaderFormat: &corev3.Http1ProtocolOptions_HeaderKeyFormat_ProperCaseWords_{
				ProperCaseWords: &corev3.Http1ProtocolOptions_HeaderKeyFormat_ProperCaseWords{},
			},
		},
	}
}

// hostDomains returns the virtual host domains for the given host names. Each name appears twice: with and
// without a trailing dot (RFC 1034, section 3.1). Envoy matches domains case-insensitively. It also ignores
// the port (see ignorePort).
func hostDomains(hosts ...string) []string {
	out := make([]string, 0, 2*len(hosts))
	for _, h := range hosts {
		out = append(out, h, h+".")
	}
	return out
}

// ignorePort makes a route configuration choose its virtual host regardless of the port. Routes can still match the port.
func ignorePort(rc *routev3.RouteConfiguration) *routev3.RouteConfiguration {
	rc.IgnorePortInHostMatching = true
	return rc
}

// externalAddress is the name of the header in which Envoy forwards the client address that it derives from
// X-Forwarded-For. A client can forge that address, so inbound routes and routes to external services remove
// the header.
const externalAddress = "x-envoy-external-address"

func (b *builder) httpChain(name string, hcm *hcmv3.HttpConnectionManager) *listenerv3.FilterChain {
	return &listenerv3.FilterChain{
		Name:    name,
		Filters: []*listenerv3.Filter{b.networkFilter("envoy.filters.network.http_connection_manager", hcm)},
	}
}

// addEarlyHeader makes a connection manager add a request header before it selects a route.
func (b *builder) addEarlyHeader(hcm *hcmv3.HttpConnectionManager, header *corev3.HeaderValueOption) {
	hcm.EarlyHeaderMutationExtensions = append(hcm.EarlyHeaderMutationExtensions, b.filterConfig(header.GetHeader().GetKey(), &earlymutationv3.HeaderMutation{
		Mutations: []*mutationv3.HeaderMutation{{Action: &mutationv3.HeaderMutation_Append{Append: header}}},
	}))
}

// These constants limit the headers of requests and responses. The limits are higher than the defaults of all
// common HTTP servers, so the proxy does not reject a message that the server would accept.
const (
	maxHeaders    = 10_000 // number of headers
	maxHeadersKiB = 1024   // total header size
)

// responseLimits returns the header limits for responses, which are the same as for requests.
func responseLimits() *corev3.HttpProtocolOptions {
	return &corev3.HttpProtocolOptions{
		MaxHeadersCount:      wrapperspb.UInt32(maxHeaders),
		MaxResponseHeadersKb: wrapperspb.UInt32(maxHeadersKiB),
	}
}
