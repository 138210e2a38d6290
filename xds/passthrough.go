package xds

import (
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// These constants limit the headers of requests and responses. The limits are higher than the defaults of all
// common HTTP servers, so the proxy does not reject a message that the server would accept.
const (
	maxHeaders    = 10_000 // number of headers
	maxHeadersKiB = 1024   // total header size
)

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

// responseLimits returns the header limits for responses, which are the same as for requests.
func responseLimits() *corev3.HttpProtocolOptions {
	return &corev3.HttpProtocolOptions{
		MaxHeadersCount:      wrapperspb.UInt32(maxHeaders),
		MaxResponseHeadersKb: wrapperspb.UInt32(maxHeadersKiB),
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
