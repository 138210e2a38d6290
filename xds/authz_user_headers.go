package xds

import (
	"cmp"
	_ "embed" // authz_user_headers.lua
	"fmt"
	"slices"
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
	headers := spellingExprs(append(userClaimHeaders(), logintoken.ProviderHeader))
	trailers := headers
	if len(protected) > 0 {
		trailers = slices.Concat(headers, spellingExprs(protectedTrailers(protected)))
	}
	return &headermutationv3.HeaderMutation{Mutations: &headermutationv3.Mutations{
		RequestMutations: removeMatchingAny(slices.Concat(headers, lookalikeExprs(protected))), RequestTrailersMutations: removeMatchingAny(trailers),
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

//go:embed authz_user_headers.lua
var forwardingScript string

// oauth2ProxyHeaders matches the headers in which oauth2-proxy describes a user, the headers that start with their names,
// and the lookalikes of both.
var oauth2ProxyHeaders = "(" + anySpelling([]string{
	"x-forwarded-user", "x-forwarded-email", "x-forwarded-preferred-username", "x-forwarded-groups", "x-forwarded-access-token", "x-auth-request-",
}) + ").*"

// forwardingFilters returns the filters that pass a verified user's list claims and the headers of oauth2-proxy to the
// application, or nil if it receives neither. One ECDS resource both removes and sets these headers, so the proxy never
// does only one of the two.
func (b *builder) forwardingFilters(in *Inbound) []*corev3.TypedExtensionConfig {
	var verified []*predicate
	var providers []string
	logins := b.loginProviders(in)
	for i := range b.c.Providers {
		p, prefix := &b.c.Providers[i], ""
		if p.Name == in.OAuth2ProxyProvider {
			prefix = in.OAuth2ProxyHeaders
		}
		switch {
		case len(p.Lists) == 0 && prefix == "":
		case p.Enforced:
			verified, providers = append(verified, b.anyUser(p)), append(providers, p.forwardingTable(prefix))
		case slices.Contains(logins, p): // shadow rules must not change a request with a bearer token
			verified, providers = append(verified, b.hasLogin(p)), append(providers, p.forwardingTable(prefix))
		}
	}
	reserved := anySpelling([]string{logintoken.OmittedHeader})
	if in.OAuth2ProxyHeaders != "" {
		reserved += "|" + oauth2ProxyHeaders
	} else if verified == nil {
		return nil
	}
	filters := []*corev3.TypedExtensionConfig{b.filterConfig("forged", &headermutationv3.HeaderMutation{Mutations: &headermutationv3.Mutations{
		RequestMutations: removeMatching(reserved), RequestTrailersMutations: removeMatching(reserved),
	}})}
	if verified == nil {
		return filters
	}
	settings := fmt.Sprintf("local providers = {%s}\n", strings.Join(providers, ", "))
	return append(filters, b.filterConfig("forward", b.skipIf(not(anyOf(verified...)), "forward", luaFilter(settings+forwardingScript))))
}

// forwardingTable returns the Lua table that describes the provider to authz_user_headers.lua.
func (p *Provider) forwardingTable(prefix string) string {
	var lists []string
	for _, h := range p.Lists {
		var path []string
		for _, name := range h.Path {
			path = append(path, luaString(name))
		}
		lists = append(lists, fmt.Sprintf("{header = %s, key = %s, path = {%s}}", luaString(h.Header), luaString(logintoken.ListKey(h.Path)), strings.Join(path, ", ")))
	}
	return fmt.Sprintf("{key = %s, login = %s, subject = %s, prefix = %s, lists = {%s}}",
		luaString(payloadKey(p.Name)), luaString(logintoken.Issuer(p.Name)), luaString(cmp.Or(p.SubjectClaim, "sub")), luaString(prefix), strings.Join(lists, ", "))
}

// setRequestHeaders returns a filter that adds headers to a request.
func setRequestHeaders(headers ...*corev3.HeaderValueOption) proto.Message {
	m := &headermutationv3.Mutations{}
	for _, h := range headers {
		m.RequestMutations = append(m.RequestMutations, &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_Append{Append: h}})
	}
	return &headermutationv3.HeaderMutation{Mutations: m}
}
