package xds

import (
	"cmp"
	"crypto/sha256"
	"encoding/base64"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/emptypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

// Timing for fetching a provider's key set (JWKS). Envoy's filters cannot share fetched keys, so the number of fetches
// grows with a proxy's filter chains. A gateway's port has one for each certificate.
// A callee fetches the keys four times for each HTTP port that a gateway reaches, six times if that port admits anonymous
// clients, and twice for each such TCP port.
const (
	jwksTimeout  = 5 * time.Second // for one fetch
	jwksLifetime = 5 * time.Minute // between successful fetches
	jwksRetry    = time.Second     // after a failed fetch
)

// failureKey is the metadata key that stores the reason why a JWT is invalid.
const failureKey = "failed"

// jwtFilter returns the filter that verifies bearer tokens. It is the same for all ports of the workload. The
// filter only identifies the end user; the policy decides what the user may do:
//
//	Authorization                              → result
//	missing, or does not contain "bearer"      → no user
//	"Bearer" and one valid JWT                 → the JWT's claims, in the metadata
//	anything else                              → 401 (403 for a wrong audience), but see ownTokenCallers
//
// The filter's first rule verifies any header that contains a single bearer token, matching the scheme
// case-insensitively (RFC 9110, section 11.1). The second rule denies other values that an application might
// still accept as a bearer token, such as "Basic x, Bearer <token>".
//
// A provider is shadow-only if only shadow rules use it. All other providers are enforced. If all providers
// are shadow-only, the filter denies nothing and treats an invalid JWT as absent. If any provider is
// enforced, the filter denies JWTs from shadow-only providers. Accepting those JWTs would let a shadow rule
// change real traffic, because a request that should get a 401 would instead reach the enforced policy as a
// request without a user.
func (b *builder) jwtFilter() *jwtauthnv3.JwtAuthentication {
	filter := &jwtauthnv3.JwtAuthentication{Providers: map[string]*jwtauthnv3.JwtProvider{}}
	var enforced, shadow []*jwtauthnv3.JwtRequirement
	for i := range b.c.Providers {
		p := &b.c.Providers[i]
		filter.Providers[p.Name] = b.jwtProvider(p)
		need := &jwtauthnv3.JwtRequirement{RequiresType: &jwtauthnv3.JwtRequirement_ProviderName{ProviderName: p.Name}}
		if p.Enforced {
			enforced = append(enforced, need)
		} else {
			shadow = append(shadow, need)
		}
	}
	switch {
	case len(enforced) > 0:
		filter.Providers[noProvider] = keylessProvider()
		filter.Rules = []*jwtauthnv3.RequirementRule{
			requirementRule(anyRequirement(enforced), isBearerToken()),
			requirementRule(requireNoProvider(), mentionsBearer()),
		}
	case len(shadow) > 0:
		filter.Rules = []*jwtauthnv3.RequirementRule{requirementRule(&jwtauthnv3.JwtRequirement{
			RequiresType: &jwtauthnv3.JwtRequirement_AllowMissingOrFailed{AllowMissingOrFailed: &emptypb.Empty{}},
		}, isBearerToken())}
	}
	return filter
}

// noProvider is the name of a placeholder provider that rejects every JWT. The name cannot collide with a
// real provider, because provider names in specs must be DNS labels, which contain no underscores.
const noProvider = "_nobody"

// keylessProvider returns the configuration of the placeholder JWT provider that rejects every JWT (see
// noProvider).
func keylessProvider() *jwtauthnv3.JwtProvider {
	return &jwtauthnv3.JwtProvider{
		Issuer:              noProvider,
		JwksSourceSpecifier: inlineKeys(emptyKeySet),
		FromHeaders:         bearerHeaders()[:1], // Envoy requires a token location
	}
}

func requireNoProvider() *jwtauthnv3.JwtRequirement {
	return &jwtauthnv3.JwtRequirement{RequiresType: &jwtauthnv3.JwtRequirement_ProviderName{ProviderName: noProvider}}
}

// tokenExpr matches one JWT.
const tokenExpr = `[A-Za-z0-9_.\-]+`

// isBearerToken matches an Authorization header that contains exactly one bearer token and nothing else.
// Extra content must not match, because Envoy verifies a token only up to the first invalid byte and would
// forward the rest of the header unverified. A request with several Authorization headers does not match
// either, because Envoy joins them with commas before matching.
func isBearerToken() *routev3.HeaderMatcher {
	return authorizationHeader(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_SafeRegex{
		SafeRegex: &typematcherv3.RegexMatcher{Regex: `(?i:bearer) +` + tokenExpr},
	}})
}

// mentionsBearer matches an Authorization header that an application might accept as a bearer
// token.
func mentionsBearer() *routev3.HeaderMatcher {
	return authorizationHeader(&typematcherv3.StringMatcher{
		MatchPattern: &typematcherv3.StringMatcher_Contains{Contains: "bearer"}, IgnoreCase: true,
	})
}

func authorizationHeader(m *typematcherv3.StringMatcher) *routev3.HeaderMatcher {
	return &routev3.HeaderMatcher{
		Name:                 "authorization",
		HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: m},
	}
}

// denyUnfitTokens returns a filter that denies a verified JWT if it fails the checks that Envoy's jwt_authn filter
// cannot perform (see tokenChecks). The result is nil if no enforced provider needs such a check.
func (b *builder) denyUnfitTokens() proto.Message {
	var fields []*fieldMatch
	for i := range b.c.Providers {
		p := &b.c.Providers[i]
		if checks := b.tokenChecks(p, payloadKey(p.Name)); p.Enforced && checks != nil {
			fields = append(fields, &fieldMatch{
				Predicate: allOf(b.hasBearer(p), not(allOf(checks...))),
				OnMatch:   b.action(ActionToken, rbacv3.RBAC_DENY),
			})
		}
	}
	if fields == nil {
		return nil
	}
	return &httprbacv3.RBAC{
		Matcher:         matcherList(b.action(actionNoBlock, rbacv3.RBAC_ALLOW), fields...),
		RulesStatPrefix: userBlockStatPrefix, // the decision log includes denials with this prefix
	}
}

// tokenChecks returns the predicates that a verified JWT of p must also match. The JWT must have been issued to an
// accepted client if a claim other than "aud" names the client, and it must have the provider's SubjectClaim. The
// key locates the JWT's claims in tokenMetadata.
func (b *builder) tokenChecks(p *Provider, key string) (checks []*predicate) {
	if p.ClientClaim != "" {
		checks = append(checks, b.claimPredicate(key, p.audience()))
	}
	if p.SubjectClaim != "" {
		checks = append(checks, b.metadataMatch(b.payloadInput(key, p.SubjectClaim), stringMatch(&typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_SafeRegex{SafeRegex: &typematcherv3.RegexMatcher{Regex: `(?s).+`}},
		})))
	}
	return checks
}

// audience returns a Claim that matches JWTs issued to one of the provider's Audiences.
func (p *Provider) audience() Claim {
	return Claim{Path: []string{p.ClientClaim}, Kind: StringClaim, Values: p.Audiences}
}

func (b *builder) jwtProvider(p *Provider) *jwtauthnv3.JwtProvider {
	out := &jwtauthnv3.JwtProvider{
		Issuer:            p.Issuer,
		Audiences:         p.Audiences,
		RequireExpiration: true,
		ClockSkewSeconds:  uint32(p.ClockSkew / time.Second), // Validate limits the range
		FromHeaders:       bearerHeaders(),
		PayloadInMetadata: payloadKey(p.Name),

		FailedStatusInMetadata: failureKey, // for the decision log
		// Keep the JWT if only shadow rules use the provider, because shadow rules must not change the
		// request that the application receives.
		Forward: p.KeepToken || !p.Enforced,
	}
	if p.ClientClaim != "" {
		out.Audiences = nil // accept any audience, or none; denyUnfitTokens checks the client instead
	}
	out.ClaimToHeaders = p.claimHeaders()
	if p.KeysURI == "" {
		out.JwksSourceSpecifier = inlineKeys(p.InlineKeys)
		return out
	}
	out.JwksSourceSpecifier = &jwtauthnv3.JwtProvider_RemoteJwks{RemoteJwks: &jwtauthnv3.RemoteJwks{
		HttpUri: &corev3.HttpUri{
			Uri:              p.KeysURI,
			HttpUpstreamType: &corev3.HttpUri_Cluster{Cluster: JWKSCluster(p.Name)},
			Timeout:          durationpb.New(jwksTimeout),
		},
		CacheDuration: durationpb.New(jwksLifetime),
		// Envoy prefetches the keys without blocking the listener. An unavailable provider affects only the
		// requests that carry its JWTs, which are denied.
		AsyncFetch:  &jwtauthnv3.JwksAsyncFetch{FastListener: true, FailedRefetchDuration: durationpb.New(jwksRetry)},
		RetryPolicy: &corev3.RetryPolicy{NumRetries: wrapperspb.UInt32(2)},
	}}
	if b.c.ForwardProxy.covers(p.keysServer().host) {
		// Envoy prefetches on its main thread, which cannot connect to internal listeners. Without prefetching, a
		// worker fetches the keys when a request needs them.
		out.GetRemoteJwks().AsyncFetch = nil
	}
	return out
}

// claimHeaders returns the settings that copy the provider's forwarded claims to headers. A shadow-only provider
// forwards no claims.
func (p *Provider) claimHeaders() (out []*jwtauthnv3.JwtClaimToHeader) {
	if !p.Enforced {
		return nil
	}
	for _, h := range p.Headers {
		out = append(out, claimHeader(h))
	}
	return out
}

// claimHeader returns the setting that copies a claim to a header. If the claim's name contains a dot, as in
// "https://shop.example/tier", the setting uses a claim path, because Envoy would split a claim name at the
// dot. A value with a NUL or a line break fails the request in Envoy, although the policy may allow that request.
func claimHeader(h ClaimHeader) *jwtauthnv3.JwtClaimToHeader {
	out := &jwtauthnv3.JwtClaimToHeader{HeaderName: h.Header}
	if !slices.ContainsFunc(h.Path, func(s string) bool { return strings.Contains(s, ".") }) {
		out.ClaimName = strings.Join(h.Path, ".")
		return out
	}
	for _, s := range h.Path {
		out.ClaimPath = append(out.ClaimPath, &jwtauthnv3.JwtClaimToHeader_PathSegment{Key: s})
	}
	return out
}

// bearerHeaders makes Envoy look for a JWT only in the Authorization header. By default, Envoy also searches
// the query.
//
// Envoy must find the token in every header that isBearerToken accepts, regardless of how the word "bearer"
// is capitalized. Envoy locates the token by a case-sensitive prefix, which may appear anywhere in the header
// value. The prefixes "r " and "R " therefore cover every capitalization, because they match the last letter
// of the word.
func bearerHeaders() []*jwtauthnv3.JwtHeader {
	return []*jwtauthnv3.JwtHeader{
		{Name: "Authorization", ValuePrefix: "r "},
		{Name: "Authorization", ValuePrefix: "R "},
	}
}

// emptyKeySet is the JWK Set of a provider that has no usable keys.
const emptyKeySet = `{"keys":[]}`

// inlineKeys returns the key source for an inline JWK Set. Envoy rejects an empty set, so inlineKeys replaces it
// with a set whose only key is the SHA-256 hash of "ztmesh: nobody has this key". Nobody knows the matching
// private key, so nobody can sign a JWT that the set verifies.
func inlineKeys(jwks string) *jwtauthnv3.JwtProvider_LocalJwks {
	if jwks == emptyKeySet {
		x := sha256.Sum256([]byte("ztmesh: nobody has this key"))
		jwks = `{"keys":[{"kty":"OKP","crv":"Ed25519","alg":"EdDSA","x":"` + base64.RawURLEncoding.EncodeToString(x[:]) + `"}]}`
	}
	return &jwtauthnv3.JwtProvider_LocalJwks{LocalJwks: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: jwks}}}
}

// requirementRule returns a rule that applies r to requests that match all of the given headers.
func requirementRule(r *jwtauthnv3.JwtRequirement, headers ...*routev3.HeaderMatcher) *jwtauthnv3.RequirementRule {
	match := everyPath()
	match.Headers = headers
	return &jwtauthnv3.RequirementRule{
		Match:           match,
		RequirementType: &jwtauthnv3.RequirementRule_Requires{Requires: r},
	}
}

func anyRequirement(list []*jwtauthnv3.JwtRequirement) *jwtauthnv3.JwtRequirement {
	if len(list) == 1 {
		return list[0]
	}
	return &jwtauthnv3.JwtRequirement{RequiresType: &jwtauthnv3.JwtRequirement_RequiresAny{
		RequiresAny: &jwtauthnv3.JwtRequirementOrList{Requirements: list},
	}}
}

// addOptionalProviders adds providers to a filter, and returns a requirement that verifies their tokens but neither denies
// nor changes a request.
func addOptionalProviders(filter *jwtauthnv3.JwtAuthentication, providers map[string]*jwtauthnv3.JwtProvider, cacheSize uint32) *jwtauthnv3.JwtRequirement {
	var options []*jwtauthnv3.JwtRequirement
	for _, name := range slices.Sorted(maps.Keys(providers)) {
		p := providers[name]
		p.Forward, p.ClaimToHeaders, p.JwtCacheConfig = true, nil, &jwtauthnv3.JwtCacheConfig{JwtCacheSize: cacheSize}
		filter.Providers[name] = p
		options = append(options, &jwtauthnv3.JwtRequirement{RequiresType: &jwtauthnv3.JwtRequirement_ProviderName{ProviderName: name}})
	}
	return anyRequirement(append(options, &jwtauthnv3.JwtRequirement{
		RequiresType: &jwtauthnv3.JwtRequirement_AllowMissingOrFailed{AllowMissingOrFailed: &emptypb.Empty{}},
	}))
}

// keysServer describes the server of a provider that has a KeysURI.
func (p *Provider) keysServer() externalServer {
	u, _ := url.Parse(p.KeysURI) // already checked by Validate
	e := externalServer{host: u.Hostname(), ca: p.CA, plaintext: u.Scheme == "http", protocol: HTTP}
	e.port = 443
	if n, err := strconv.ParseUint(u.Port(), 10, 16); err == nil {
		e.port = uint32(n)
	} else if e.plaintext {
		e.port = 80
	}
	return e
}

const (
	// subjectStateKey is the filter state in which a gateway stores the subject of a bearer token whose provider has a
	// SubjectClaim. The logs read the filter state, because a log that depended on the providers would change the listener.
	subjectStateKey = "zt.subject"
	// edgeSubject formats the subject of the token that a gateway has verified.
	edgeSubject = "%CEL('" + subjectStateKey + "' in filter_state ? filter_state['" + subjectStateKey + "'] : " +
		"metadata.filter_metadata['" + tokenMetadata + "']['" + IngressUserKey + "']['sub'])%"
	// edgeSubjectWithoutCEL has the same result for a tenth of the cost.
	edgeSubjectWithoutCEL = `%COALESCE({"operators":[{"command":"FILTER_STATE","param":"` + subjectStateKey + `:PLAIN"},` +
		`{"command":"DYNAMIC_METADATA","param":"` + tokenMetadata + ":" + IngressUserKey + `:sub"}]})%`
)

// subjectFormat returns a format string for the subject of a token of p that jwt_authn has stored under the given key.
func (p *Provider) subjectFormat(key string) string {
	if strings.Contains(p.SubjectClaim, ":") { // DYNAMIC_METADATA would split the name at the colon
		return "%CEL(metadata.filter_metadata['" + tokenMetadata + "']['" + key + "']['" + p.SubjectClaim + "'])%"
	}
	return "%DYNAMIC_METADATA(" + tokenMetadata + ":" + key + ":" + cmp.Or(p.SubjectClaim, "sub") + ")%"
}

// subjectFilters returns the filters of a gateway that set subjectStateKey.
func (b *builder) subjectFilters() (filters []*corev3.TypedExtensionConfig) {
	for i := range b.c.Providers {
		if p := &b.c.Providers[i]; p.SubjectClaim != "" {
			other := not(b.metadataMatch(b.issuerInput(), stringValue(p.Issuer)))
			filters = append(filters, b.filterConfig("subject/"+p.Name, b.skipIf(other, "subject", setFilterState(subjectStateKey, p.subjectFormat(IngressUserKey)))))
		}
	}
	return filters
}

// LoggedClaim returns a top-level claim of the JWT from a provider that a proxy verified for a logged request. It returns
// "" if there is no such JWT, or if the claim is not a string. Use it instead of Logged.Subject if the provider has a
// SubjectClaim.
func LoggedClaim(e *accesslogdatav3.HTTPAccessLogEntry, provider, claim string) string {
	return loggedPayloads(e)[payloadKey(provider)].GetStructValue().GetFields()[claim].GetStringValue()
}

// loggedPayloads returns the claims of a logged request's user by payloadKey. If a Block denied the request because
// of an unverified JWT, the result has only the subject of that JWT.
func loggedPayloads(e *accesslogdatav3.HTTPAccessLogEntry) map[string]*structpb.Value {
	metadata := e.GetCommonProperties().GetMetadata().GetFilterMetadata()
	return cmp.Or(metadata[blockedMetadata], metadata[tokenMetadata]).GetFields()
}

// issuerInput returns the iss claim of a request's verified token.
func (b *builder) issuerInput() *input {
	in := &networkinputv3.DynamicMetadataInput{Filter: tokenMetadata}
	for _, key := range []string{IngressUserKey, "iss"} {
		in.Path = append(in.Path, &networkinputv3.DynamicMetadataInput_PathSegment{Segment: &networkinputv3.DynamicMetadataInput_PathSegment_Key{Key: key}})
	}
	return b.typedConfig("user", in)
}

// On the paths that a port opens to a gateway's anonymous clients, the application may check bearer tokens of its own. A
// token that the port would reject therefore counts as no user, and stays in the request. It can open only what is open
// without any token, and Blocks still search it.
//
// The filter that identifies users cannot decide that. By the time denyUnfitTokens rejects a JWT, that filter has removed
// the token and stored its claims where the rules read them. A first filter therefore tries the token without changing the
// request. The usual filter then runs unless the trial has failed, so only that filter can give a request a user.

const (
	// ownTokenStateKey is the filter state that marks a request whose bearer token has failed the trial.
	ownTokenStateKey = "zt.own_token"
	// trialFailureKey is like failureKey for the trial. The decision log does not take it for a denial.
	trialFailureKey = "trial_failed"
)

// trialKey is like payloadKey for the trial. No rule or log reads it.
func trialKey(provider string) string { return leasecall.TrialPrefix + provider }

// ownTokenCallers returns one predicate for each identity of the gateways whose clients may send the application's own
// tokens. The result is nil if the port denies no token anyway, and if the application relies on the proxy to verify every
// token that it receives.
func (b *builder) ownTokenCallers(in *Inbound) (callers []*predicate) {
	if !in.Protocol.IsHTTP() || !slices.ContainsFunc(b.c.Providers, func(p Provider) bool { return p.Enforced }) || b.keepsTokens() {
		return nil
	}
	for _, e := range in.Entrances {
		if e.Anonymous {
			callers = append(callers, b.callersOf(e)...)
		}
	}
	return callers
}

// keepsTokens reports whether the application receives the verified bearer tokens of any provider.
func (b *builder) keepsTokens() bool {
	return slices.ContainsFunc(b.c.Providers, func(p Provider) bool { return p.Enforced && p.KeepToken })
}

// verifyUnlessOwnToken returns the filters that run a port's JWT filter for all requests but those with a token of the
// application's own.
func (b *builder) verifyUnlessOwnToken(in *Inbound, jwt *jwtauthnv3.JwtAuthentication) []*corev3.TypedExtensionConfig {
	callers := b.ownTokenCallers(in)
	var recent []*corev3.TypedExtensionConfig
	if len(in.Entrances) > 0 {
		recent = b.cacheBearerTokens(jwt, loginCacheSize, b.hasLoginHeader())
	}
	if callers == nil {
		return append(recent, b.filterConfig("jwt", jwt))
	}
	providers := map[string]*jwtauthnv3.JwtProvider{}
	var accepted []*predicate
	for i := range b.c.Providers {
		if p := &b.c.Providers[i]; p.Enforced {
			key := trialKey(p.Name)
			providers[p.Name] = b.jwtProvider(p)
			providers[p.Name].PayloadInMetadata, providers[p.Name].FailedStatusInMetadata = key, trialFailureKey
			accepted = append(accepted, allOf(append(b.tokenChecks(p, key), b.metadataMatch(b.payloadInput(key, "iss"), stringValue(p.Issuer)))...))
		}
	}
	// The trial may keep a cached token whose key has been removed, because the usual filter then denies it.
	trial := &jwtauthnv3.JwtAuthentication{Providers: map[string]*jwtauthnv3.JwtProvider{}}
	trial.Rules = []*jwtauthnv3.RequirementRule{requirementRule(addOptionalProviders(trial, providers, loginCacheSize), isBearerToken())}
	tried := allOf(
		b.matches(b.headerInput("authorization"), ignoringCase(containing("bearer"))),
		not(b.hasLoginHeader()),
		b.matches(b.headerInput(protocolHeader), beginsWith("HTTP/")), // Envoy cannot evaluate the caller of a plaintext request
		anyOf(callers...),
	)
	return append(recent,
		b.filterConfig("trial", b.skipIf(not(tried), "trial", trial)),
		b.filterConfig("own", b.skipIf(anyOf(not(tried), anyOf(accepted...)), "own", setFilterState(ownTokenStateKey, "true"))),
		b.filterConfig("jwt", b.skipIf(b.hasOwnToken(), "jwt", jwt)),
	)
}

// hasOwnToken matches a request whose bearer token has failed the trial.
func (b *builder) hasOwnToken() *predicate {
	return b.matches(b.filterStateInput(ownTokenStateKey), equals("true"))
}

// LoggedOwnToken returns Envoy's reason for not accepting the bearer token of a logged request, such as "Jwt is expired",
// if the proxy then evaluated the request without a user. It returns "" if the reason is unknown.
func LoggedOwnToken(e *accesslogdatav3.HTTPAccessLogEntry) string {
	failure := e.GetCommonProperties().GetMetadata().GetFilterMetadata()[tokenMetadata].GetFields()[trialFailureKey]
	return failure.GetStructValue().GetFields()["message"].GetStringValue()
}
