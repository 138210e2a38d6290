package xds

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// A port with Entrances stores a verified login token under the same metadata key as the JWTs of the token's provider,
// so rules, Blocks and decision records treat both alike. Only the issuer tells them apart.

const (
	// loginSkewSeconds is how long a login token stays valid after its expiration, to allow for differences between clocks.
	loginSkewSeconds = 2
	// loginCacheSize is the number of verified login tokens that each worker thread remembers for a port. Verifying a
	// signature takes as long as the rest of a request.
	// A full cache takes about 10 MiB of the heap.
	loginCacheSize = 1000
	// maxListedHosts is the number of a gateway's hosts above which a port looks up a token's host instead of trying each.
	maxListedHosts = 4
)

// loginProviders returns the providers whose login tokens the port accepts.
func (b *builder) loginProviders(in *Inbound) []*Provider {
	var out []*Provider
	for i := range b.c.Providers {
		p := &b.c.Providers[i]
		if slices.ContainsFunc(in.Entrances, func(e Entrance) bool { return e.LoginProvider == p.Name }) {
			out = append(out, p)
		}
	}
	return out
}

// verifyLogins makes a JWT filter require exactly one valid login token from every request that has the header for such
// a token. The filter then ignores the Authorization header. This also applies to a shadow-only provider, because the
// application receives the user of a login token in any case.
func (b *builder) verifyLogins(filter *jwtauthnv3.JwtAuthentication, in *Inbound) {
	// Inline keys change only with the whole filter, which drops the cache. For fetched keys, see cacheBearerTokens.
	for _, p := range filter.Providers {
		if p.GetLocalJwks() != nil && p.Issuer != noProvider {
			p.JwtCacheConfig = &jwtauthnv3.JwtCacheConfig{JwtCacheSize: loginCacheSize}
		}
	}
	var accepted []*jwtauthnv3.JwtRequirement
	for _, p := range b.loginProviders(in) {
		name := "_login_" + p.Name // see noProvider
		filter.Providers[name] = b.loginVerifier(in, p)
		accepted = append(accepted, &jwtauthnv3.JwtRequirement{RequiresType: &jwtauthnv3.JwtRequirement_ProviderName{ProviderName: name}})
	}
	var rules []*jwtauthnv3.RequirementRule
	if accepted != nil {
		rules = append(rules, requirementRule(anyRequirement(accepted), headerMatches(logintoken.Header, tokenExpr)))
	}
	filter.Providers[noProvider] = keylessProvider()
	rules = append(rules, requirementRule(requireNoProvider(), headerPresent(logintoken.Header, true)))
	filter.Rules = append(rules, filter.Rules...)
}

// invalidateRepeatedLogins returns a filter that replaces several login tokens with one that is invalid. The JWT filter
// matches and verifies each value of a repeated header separately, and would mix the claims of the tokens.
func (b *builder) invalidateRepeatedLogins() proto.Message {
	repeated := b.matches(b.headerInput(logintoken.Header), containing(","))
	return b.skipIf(not(repeated), "repeated", setRequestHeaders(setHeader(logintoken.Header, "repeated")))
}

// loginVerifier returns the JWT provider that verifies the login tokens for the users of p.
func (b *builder) loginVerifier(in *Inbound, p *Provider) *jwtauthnv3.JwtProvider {
	out := &jwtauthnv3.JwtProvider{
		Issuer:                 logintoken.Issuer(p.Name),
		JwksSourceSpecifier:    inlineKeys(cmp.Or(b.c.LoginKeys, emptyKeySet)),
		JwtCacheConfig:         &jwtauthnv3.JwtCacheConfig{JwtCacheSize: loginCacheSize},
		RequireExpiration:      true,
		ClockSkewSeconds:       loginSkewSeconds,
		FromHeaders:            []*jwtauthnv3.JwtHeader{{Name: logintoken.Header}},
		PayloadInMetadata:      payloadKey(p.Name),
		FailedStatusInMetadata: failureKey,
		ClaimToHeaders: append(p.claimHeaders(),
			&jwtauthnv3.JwtClaimToHeader{HeaderName: logintoken.EmailHeader, ClaimName: logintoken.EmailClaim},
			&jwtauthnv3.JwtClaimToHeader{HeaderName: logintoken.UsernameHeader, ClaimName: logintoken.UsernameClaim},
		),
	}
	for _, e := range in.Entrances {
		if e.LoginProvider != p.Name || in.hasWildcardLogins(p) { // bindLogin checks the audience in any case
			continue
		}
		for _, host := range e.Hosts {
			out.Audiences = append(out.Audiences, logintoken.Audience(e.Gateway, host))
		}
	}
	return out
}

// hasLogin matches a request that has a verified login token for a user of p.
func (b *builder) hasLogin(p *Provider) *predicate {
	return b.metadataMatch(b.claimInput(p.Name, "iss"), stringValue(logintoken.Issuer(p.Name)))
}

// loginFilters returns the filters that follow the verification of a login token.
func (b *builder) loginFilters(in *Inbound) []*corev3.TypedExtensionConfig {
	var logins []*predicate
	var bindings []*fieldMatch
	var filters []*corev3.TypedExtensionConfig
	for _, p := range b.loginProviders(in) {
		logins = append(logins, b.hasLogin(p))
		bindings = append(bindings, &fieldMatch{Predicate: b.hasLogin(p), OnMatch: b.bindLogin(in, p)})
		if slices.ContainsFunc(in.Entrances, func(e Entrance) bool { return e.LoginProvider == p.Name && len(e.Hosts) > maxListedHosts }) {
			filters = append(filters, b.filterConfig("audience/"+p.Name, setFilterState(audienceStateKey(p), claimKey(p.Name+":aud").format())))
		}
		if in.hasWildcardLogins(p) {
			filters = append(filters, b.wildcardFilter(p))
		}
	}
	if logins == nil {
		return nil
	}
	// This check comes first, because Envoy cannot evaluate the caller of a plaintext request.
	plaintext := &fieldMatch{
		Predicate: allOf(b.matches(b.headerInput(protocolHeader), beginsWith(plaintextFirst)), anyOf(logins...)),
		OnMatch:   b.action(ActionToken, rbacv3.RBAC_DENY),
	}
	filters = append(filters, b.filterConfig("login", &httprbacv3.RBAC{
		Matcher:         matcherList(b.action(actionNoBlock, rbacv3.RBAC_ALLOW), slices.Insert(bindings, 0, plaintext)...),
		RulesStatPrefix: userBlockStatPrefix, // the decision log includes denials with this prefix
	}))
	// With KeepToken, an application may rely on the proxy to have verified every bearer token that it receives.
	if b.keepsTokens() {
		unverified := allOf(anyOf(logins...), b.matches(b.headerInput("authorization"), ignoringCase(containing("bearer"))))
		filters = append(filters, b.filterConfig("unverified", b.skipIf(not(unverified), "unverified", removeHeaders("authorization"))))
	}
	return filters
}

// bindLogin returns a matcher that denies a login token unless the caller is the token's gateway and the request is for
// the token's host.
func (b *builder) bindLogin(in *Inbound, p *Provider) *onMatch {
	callers := map[string]*onMatch{}
	for _, e := range in.Entrances {
		if e.LoginProvider != p.Name || len(e.Hosts) == 0 {
			continue
		}
		hosts := b.bindWildcards(e, b.bindHosts(e, p))
		for _, id := range e.IDs {
			callers[id] = hosts
		}
	}
	return b.byExact(b.callerInput(), callers, b.action(ActionToken, rbacv3.RBAC_DENY))
}

// bindHosts returns a matcher that allows a request for one of a gateway's hosts if the token has that host's audience.
func (b *builder) bindHosts(e Entrance, p *Provider) *onMatch {
	allow := b.action(actionNoBlock, rbacv3.RBAC_ALLOW)
	exact := slices.DeleteFunc(slices.Clone(e.Hosts), hostpattern.Is)
	if len(exact) == 0 {
		return nil
	}
	if len(exact) <= maxListedHosts {
		var hosts []*fieldMatch
		for _, host := range exact {
			audience := b.metadataMatch(b.claimInput(p.Name, "aud"), stringValue(logintoken.Audience(e.Gateway, host)))
			hosts = append(hosts, &fieldMatch{Predicate: allOf(audience, b.isForHost(host)), OnMatch: allow})
		}
		return asOnMatch(matcherList(nil, hosts...))
	}
	hosts := map[string]*onMatch{}
	for _, host := range exact {
		hosts[logintoken.Audience(e.Gateway, host)] = asOnMatch(matcherList(nil, &fieldMatch{Predicate: b.isForHost(host), OnMatch: allow}))
	}
	return b.byExact(b.filterStateInput(audienceStateKey(p)), hosts, nil)
}

// audienceStateKey returns the key of the filter state that holds a token's audience. A map cannot read the metadata.
func audienceStateKey(p *Provider) string { return "zt.audience:" + p.Name }

// hasLoginHeader matches a request that has the header for a login token, even if the header is empty.
func (b *builder) hasLoginHeader() *predicate {
	return b.matches(b.headerInput(logintoken.Header), fullMatch(`\C*`))
}

// headerPresent matches a request that has the header, or one that lacks it.
func headerPresent(name string, present bool) *routev3.HeaderMatcher {
	return &routev3.HeaderMatcher{Name: name, HeaderMatchSpecifier: &routev3.HeaderMatcher_PresentMatch{PresentMatch: present}}
}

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
