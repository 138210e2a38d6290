package xds

import (
	"strings"

	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// userClaimHeaders returns the headers that describe the user of a request through a gateway, and that contain claims.
func userClaimHeaders() []string {
	return []string{logintoken.SubjectHeader, logintoken.EmailHeader, logintoken.UsernameHeader}
}

// removeUserHeaders returns a filter that removes the user headers and their lookalikes. Every HTTP port has this filter,
// because an application trusts the headers whether or not a grant currently names a gateway. If protected is not empty,
// the filter also does the work of removeLookalikeHeaders for those headers.
func removeUserHeaders(protected []string) proto.Message {
	headers := anySpelling(append(userClaimHeaders(), logintoken.ProviderHeader))
	trailers := headers
	if len(protected) > 0 {
		trailers += "|" + protectedTrailers(protected)
	}
	if lookalikes := lookalikeHeaders(protected); lookalikes != "" {
		headers += "|" + lookalikes
	}
	return &headermutationv3.HeaderMutation{Mutations: &headermutationv3.Mutations{
		RequestMutations: removeMatching(headers), RequestTrailersMutations: removeMatching(trailers),
	}}
}

// userHeaderFilters returns the filters that name the verified user of a request that came through a gateway. The JWT
// filter has already copied the other claims of a login token. A provider's own JWT cannot set those.
func (b *builder) userHeaderFilters(in *Inbound) []*corev3.TypedExtensionConfig {
	if len(in.Entrances) == 0 || len(b.c.Providers) == 0 {
		return nil
	}
	// The protocol comes first, because Envoy cannot evaluate the caller of a plaintext request.
	fromGateway := allOf(b.matches(b.headerInput(protocolHeader), beginsWith("HTTP/")), anyOf(b.gatewayCallers(in)...))
	var filters []*corev3.TypedExtensionConfig
	for i := range b.c.Providers {
		p := &b.c.Providers[i]
		verified := b.hasLogin(p)
		if p.Enforced { // shadow rules must not change the request
			verified = anyOf(verified, allOf(b.hasBearer(p), fromGateway))
		}
		set := setRequestHeaders(setHeader(logintoken.SubjectHeader, p.subjectFormat(payloadKey(p.Name))), setHeader(logintoken.ProviderHeader, p.Name))
		filters = append(filters, b.filterConfig("user/"+p.Name, b.skipIf(not(verified), "user", set)))
	}
	return append(filters, b.filterConfig("encode", b.encodeUserHeaders()))
}

// encodeUserHeaders returns a filter that percent-encodes spaces, percent signs and all bytes outside printable ASCII in
// the user headers. Without it, "admin " would reach the application as "admin", and a line break would fail the request.
// The script runs only for the values that need it.
func (b *builder) encodeUserHeaders() proto.Message {
	var unusual []*predicate
	var names []string
	for _, h := range userClaimHeaders() {
		unusual = append(unusual, b.matches(b.headerInput(h), fullMatch(`(?s)[!-$&-~]*[^!-$&-~].*`)))
		names = append(names, luaString(h))
	}
	return b.skipIf(not(anyOf(unusual...)), "encode", luaFilter(`local function encode(c) return string.format("%%%02X", c:byte()) end
function envoy_on_request(handle)
  local headers = handle:headers()
  for _, name in ipairs({`+strings.Join(names, ", ")+`}) do
    local value = headers:get(name)
    if value then headers:replace(name, (value:gsub("[^!-$&-~]", encode))) end
  end
end
`))
}

// setRequestHeaders returns a filter that adds headers to a request.
func setRequestHeaders(headers ...*corev3.HeaderValueOption) proto.Message {
	m := &headermutationv3.Mutations{}
	for _, h := range headers {
		m.RequestMutations = append(m.RequestMutations, &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: h}})
	}
	return &headermutationv3.HeaderMutation{Mutations: m}
}
