package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	jwtauthnv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/jwt_authn/v3"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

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
