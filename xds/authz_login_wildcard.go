package xds

import (
	"fmt"
	"maps"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// A port behind a wildcard cannot list the audiences that it accepts. It accepts a login token if the servers have recorded the
// route's namespace in it, and if its audience has the request's host. Matchers cannot compare two values, so a script does.

// wildcardStateKey is the filter state in which wildcardScript stores the gateway and the namespace of a token for the
// request's host.
const wildcardStateKey = "zt.wildcard"

// wildcardScript has three arguments: the namespace of the verified claims, the token's key in it, and wildcardStateKey.
const wildcardScript = `function envoy_on_request(handle)
  local info = handle:streamInfo()
  local claims = info:dynamicMetadata():get(%q)[%q]
  local gateway, host = claims.aud:match("^(.*/)(.*)$")
  if host == handle:headers():get(":authority"):lower():gsub(":%%d*$", ""):gsub("%%.$", "") then
    info:filterState():set(%q, "envoy.string", gateway .. claims.` + logintoken.NamespaceClaim + `)
  end
end
`

// hasWildcardLogins reports whether a port accepts login tokens of p through a wildcard.
func (in *Inbound) hasWildcardLogins(p *Provider) bool {
	return slices.ContainsFunc(in.Entrances, func(e Entrance) bool { return e.LoginProvider == p.Name && (e.Namespace != "" || len(e.Wildcards) > 0) })
}

// namesNamespace matches a request whose verified token, under the given key, names a namespace.
func (b *builder) namesNamespace(key string) *predicate {
	present := &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_PresentMatch{PresentMatch: true}}
	return b.metadataMatch(b.payloadInput(key, logintoken.NamespaceClaim), present)
}

// wildcardFilter returns the filter that runs wildcardScript for the login tokens of p.
func (b *builder) wildcardFilter(p *Provider) *corev3.TypedExtensionConfig {
	script := luaFilter(fmt.Sprintf(wildcardScript, tokenMetadata, payloadKey(p.Name), wildcardStateKey))
	return b.filterConfig("wildcard/"+p.Name, b.skipIf(not(allOf(b.hasLogin(p), b.namesNamespace(payloadKey(p.Name)))), "wildcard", script))
}

// bindWildcards returns a matcher that allows the tokens for a gateway's wildcards, and passes the others to the next matcher.
func (b *builder) bindWildcards(e Entrance, next *onMatch) *onMatch {
	byNamespace := e.Wildcards
	if e.Namespace != "" {
		byNamespace = map[string][]string{e.Namespace: slices.DeleteFunc(slices.Clone(e.Hosts), func(name string) bool { return !hostpattern.Is(name) })}
	}
	if len(byNamespace) == 0 {
		return next
	}
	var matches []*fieldMatch
	for _, namespace := range slices.Sorted(maps.Keys(byNamespace)) {
		wildcards := byNamespace[namespace]
		own := b.matches(b.filterStateInput(wildcardStateKey), equals(logintoken.Audience(e.Gateway, namespace)))
		matches = append(matches, &fieldMatch{Predicate: allOf(own, b.isForHosts(wildcards, wildcards)), OnMatch: b.action(actionNoBlock, rbacv3.RBAC_ALLOW)})
	}
	return asOnMatch(matcherList(next, matches...))
}
