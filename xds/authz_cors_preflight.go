package xds

import (
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// preflightStateKey is the filter state key that marks a request as a CORS preflight.
const preflightStateKey = "zt.preflight"

// preflightScript marks a request that has no body. A matcher cannot replace the script, because an HTTP/2
// request can have a body without announcing it in a header.
const preflightScript = `function envoy_on_request(handle)
  local body = handle:body()
  if not body or body:length() == 0 then
    handle:streamInfo():filterState():set("` + preflightStateKey + `", "envoy.string", "true")
  end
end
`

// preflightFilter returns the filter that marks CORS preflights for rules with Conditions.Preflight. It skips
// the script unless the request has the method and the headers of a preflight.
func (b *builder) preflightFilter() *corev3.TypedExtensionConfig {
	candidate := allOf(
		b.matches(b.headerInput(":method"), equals("OPTIONS")),
		b.matches(b.headerInput("origin"), fullMatch(".+")),
		b.matches(b.headerInput("access-control-request-method"), fullMatch(".+")),
		// The script would wait forever, because the body of an upgrade request is the upgraded connection.
		not(b.matches(b.headerInput("upgrade"), fullMatch(".+"))),
	)
	return b.filterConfig("preflight", b.skipIf(not(candidate), "preflight", &luav3.Lua{
		DefaultSourceCode: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: preflightScript}},
		ClearRouteCache:   wrapperspb.Bool(false),
	}))
}

// isPreflight returns a predicate that matches the requests that preflightFilter has marked.
func (b *builder) isPreflight() *predicate {
	return b.matches(b.filterStateInput(preflightStateKey), equals("true"))
}
