package xds

import (
	"maps"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// untrustedHeaders matches the request headers that only proxies may set, and their lookalikes. Two of them are exempt:
// the login token is verified later, and Envoy reads the trusted part of X-Forwarded-For.
var untrustedHeaders = strings.Join([]string{
	"(" + anySpelling([]string{"x-envoy-", "x-b3-"}) + ").*",
	"x" + anySeparator + "ztmesh" + anySeparator + "(" + anythingBut("user") + ")",
	"x" + anySeparator + "forwarded" + anySeparator + "(" + anythingBut("for") + ")",
	lookalikeHeaders([]string{logintoken.Header, "x-forwarded-for"}),
	anySpelling([]string{"forwarded", "proxy", "x-real-ip", "x-request-id", "x-client-trace-id", "traceparent", "tracestate", "b3"}),
}, "|")

// legacyFormats is the runtime key that stops Envoy from translating three old commands in the values of headers.
const legacyFormats = "envoy.reloadable_features.remove_legacy_route_formatter"

// literalEscapes doubles each percent sign. Without legacyFormats, Envoy translates the old commands before it looks at
// doubled percent signs, and even decodes JSON escapes in their arguments. A command with an empty result therefore
// separates the name of each old command from its parenthesis.
var literalEscapes = func() *strings.Replacer {
	var pairs []string
	for _, command := range []string{"DYNAMIC_METADATA", "UPSTREAM_METADATA", "PER_REQUEST_STATE"} {
		pairs = append(pairs, "%"+command+"(", "%%"+command+"%FILTER_STATE(zt.unset)%(")
	}
	return strings.NewReplacer(append(pairs, "%", "%%")...)
}()

// literal returns the format string for a header whose value is s.
func literal(s string) string { return literalEscapes.Replace(s) }

// options returns the headers to set and to add.
func (c HeaderChanges) options() (out []*corev3.HeaderValueOption) {
	add := func(values map[string]string, action corev3.HeaderValueOption_HeaderAppendAction) {
		for _, name := range slices.Sorted(maps.Keys(values)) {
			h := setHeader(name, literal(values[name]))
			h.AppendAction, h.KeepEmptyValue = action, true
			out = append(out, h)
		}
	}
	add(c.Set, corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD)
	add(c.Add, corev3.HeaderValueOption_APPEND_IF_EXISTS_OR_ADD)
	return out
}
