package xds

import (
	_ "embed" // authz_jwt_cache.lua
	"fmt"
	"slices"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
)

// Envoy keeps a token in its cache of verified JWTs after the token's key has left a fetched key set. A provider with such
// keys therefore gets two verifiers, of which only the second has a cache. A request may use the second one only if the first
// has accepted the same token in the current period, which authz_jwt_cache.lua tracks. The cache thus saves only the check
// of the signature, and only until the period ends. No server or agent takes part, so their outages do not extend that time.
//
// Replacing the filter would also drop the cache, but requests would then wait for the keys, and fail if the provider is down.
//
// A provider whose keys Envoy cannot prefetch gets no cache. The second verifier would start a fetch in every request, and
// Envoy would cancel that fetch as soon as the first verifier accepted the token.

const (
	// tokenPeriod is the longest time between two checks of a token's signature. The keys are fetched that much earlier,
	// so a withdrawn key still stops working within jwksLifetime.
	tokenPeriod = time.Minute

	// recentHeader marks a request whose token may use the cache. The script decides it for every request with a token.
	recentHeader = "x-ztmesh-recent-token"
	// recentStateKey is the filter state in which the script keeps a token until the response starts.
	recentStateKey = "zt.recent_token"
)

//go:embed authz_jwt_cache.lua
var tokenCacheScript string

// cacheBearerTokens gives a safe cache to each provider with prefetched keys that a JWT filter requires by name. It returns the
// filters that must precede the JWT filter. The predicates match the requests whose bearer token that filter ignores.
func (b *builder) cacheBearerTokens(filter *jwtauthnv3.JwtAuthentication, size uint32, ignored ...*predicate) []*corev3.TypedExtensionConfig {
	if !b.host.OptimizesEdge {
		return nil
	}
	var rules []*jwtauthnv3.RequirementRule
	var issuers []string
	for _, rule := range filter.Rules {
		if proto.Equal(rule.GetMatch().GetHeaders()[0], isBearerToken()) {
			options := rule.GetRequires().GetRequiresAny().GetRequirements()
			if options == nil {
				options = []*jwtauthnv3.JwtRequirement{rule.GetRequires()}
			}
			var cached []*jwtauthnv3.JwtRequirement
			for _, option := range options {
				switch p := filter.Providers[option.GetProviderName()]; {
				case p.GetRemoteJwks() == nil:
				case p.GetRemoteJwks().GetAsyncFetch() == nil:
					p.JwtCacheConfig = nil
				default:
					cached = append(cached, addCachedVerifier(filter, option.GetProviderName(), size))
					issuers = append(issuers, "["+luaString(p.Issuer)+"] = "+luaString(p.PayloadInMetadata))
				}
			}
			if cached != nil { // the first verifiers follow, because they may already have a new key
				rules = append(rules, recentRule(rule, anyRequirement(append(cached, options...))))
			}
		}
		rules = append(rules, rule)
	}
	if issuers == nil {
		return nil
	}
	filter.Rules = rules
	script := luaFilter(fmt.Sprintf("local period_seconds, mark, state, namespace, issuers = %d, %q, %q, %q, {%s}\n",
		tokenPeriod/time.Second, recentHeader, recentStateKey, tokenMetadata, strings.Join(sortedSet(issuers), ", ")) + tokenCacheScript)
	script.SharedVmId = recentStateKey
	noToken := not(b.matches(b.headerInput("authorization"), containing(" ")))
	// Envoy evaluates the predicate again when the response starts. The script then runs only if it waits for a result.
	responded := b.responseHeader(":status", fullMatch(".+"))
	waits := b.matches(b.filterStateInput(recentStateKey), containing(" "))
	skip := allOf(not(waits), anyOf(slices.Concat([]*predicate{noToken}, ignored, []*predicate{responded})...))
	return []*corev3.TypedExtensionConfig{b.filterConfig("recent", b.skipIf(skip, "recent", script))}
}

// addCachedVerifier takes the cache from a provider with fetched keys, and returns the requirement for a copy that has one.
func addCachedVerifier(filter *jwtauthnv3.JwtAuthentication, provider string, size uint32) *jwtauthnv3.JwtRequirement {
	first, name := filter.Providers[provider], "_cached_"+provider // see noProvider
	first.JwtCacheConfig, first.GetRemoteJwks().CacheDuration = nil, durationpb.New(jwksLifetime-tokenPeriod)
	second := proto.CloneOf(first)
	second.JwtCacheConfig, second.FailedStatusInMetadata = &jwtauthnv3.JwtCacheConfig{JwtCacheSize: size}, ""
	filter.Providers[name] = second
	return &jwtauthnv3.JwtRequirement{RequiresType: &jwtauthnv3.JwtRequirement_ProviderName{ProviderName: name}}
}

// recentRule returns a copy of a rule for bearer tokens that matches only marked requests. Their Authorization header has
// matched isBearerToken before, so the copy checks only that the script has not been skipped.
func recentRule(rule *jwtauthnv3.RequirementRule, need *jwtauthnv3.JwtRequirement) *jwtauthnv3.RequirementRule {
	out := requirementRule(need)
	out.Match = proto.CloneOf(rule.Match)
	out.Match.Headers = []*routev3.HeaderMatcher{
		headerPresent(recentHeader, true),
		authorizationHeader(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Contains{Contains: " "}}),
	}
	return out
}

// hideRecentHeader adds recentHeader to the request headers that a route configuration removes.
func (b *builder) hideRecentHeader(removed ...string) []string {
	if b.host.OptimizesEdge {
		return append(removed, recentHeader)
	}
	return removed
}
