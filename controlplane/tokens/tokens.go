// Package tokens verifies JSON Web Tokens (JWTs) on a server, for admin logins and attestation. It applies
// the same rules that proxies use to verify JWTs for grants. The token's IdentityProvider determines the
// accepted algorithms, claims, clock skew and keys.
package tokens

import (
	"context"
	"errors"
	"fmt"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/go-jose/go-jose/v4/jwt"

	"github.com/ztmesh/ztmesh/controlplane/policy"
)

// ErrNoKeys is returned while the keys of a token's identity provider are unavailable. The same token may be
// accepted later.
var ErrNoKeys = errors.New("the keys of the identity provider are not available")

// algorithms lists the signature algorithms that Envoy supports, except the symmetric ones.
// Authentik without a signing key signs with the client's secret, so its tokens are rejected.
var algorithms = []jose.SignatureAlgorithm{
	jose.RS256, jose.RS384, jose.RS512, jose.PS256, jose.PS384, jose.PS512, jose.ES256, jose.ES384, jose.ES512, jose.EdDSA,
}

// Token is a verified JWT.
type Token struct {
	policy.Token
	// Expires is the time at which the token stops being accepted. It includes the provider's allowed clock
	// skew.
	Expires time.Time
	// SignatureAssumed is true if Reverify has relied on the proxy's verification of the signature.
	SignatureAssumed bool
}

// Verify verifies a JWT from one of the identity providers in the policy index. To check the token's claims
// against the "users" conditions of a rule, pass the result to Index.UnmetBy. Errors are meant for the
// server's log and must not be returned to the token's sender.
func (v *Verifier) Verify(ctx context.Context, ix *policy.Index, token string) (Token, error) {
	return v.verify(ix, token, false, func(p *policy.Provider, parsed *jwt.JSONWebToken) error { return v.checkSignature(ctx, ix, p, parsed) })
}

// verify checks a token's claims, and then calls checkSignature.
func (v *Verifier) verify(ix *policy.Index, token string, mayHaveExpired bool, checkSignature func(*policy.Provider, *jwt.JSONWebToken) error) (Token, error) {
	parsed, err := jwt.ParseSigned(token, algorithms)
	if err != nil {
		return Token{}, fmt.Errorf("the token is not a JWT with a public-key signature: %w", err)
	}
	// Check the claims before the signature, because checking the signature can require fetching the
	// provider's keys. Only tokens with valid claims can then trigger a fetch.
	var registered jwt.Claims
	claims := map[string]any{}
	if err := parsed.UnsafeClaimsWithoutVerification(&registered, &claims); err != nil {
		return Token{}, fmt.Errorf("invalid token claims: %w", err)
	}
	p, ok := ix.ProviderOf(registered.Issuer)
	if !ok {
		return Token{}, fmt.Errorf("no identity provider has the issuer %q", registered.Issuer)
	}
	now := v.cfg.Now()
	if expires := registered.Expiry.Time(); mayHaveExpired && expires.Before(now) {
		now = expires
	}
	if err := check(p, registered, claims, now); err != nil {
		return Token{}, fmt.Errorf("token from %s: %w", p.Name, err)
	}
	if err := checkSignature(p, parsed); err != nil {
		return Token{}, fmt.Errorf("token from %s: %w", p.Name, err)
	}
	return Token{
		Token:   policy.Token{State: policy.TokenValid, Provider: p.Name, Claims: claims},
		Expires: registered.Expiry.Time().Add(p.ClockSkew),
	}, nil
}

// check validates a token's audience, validity period and subject.
func check(p *policy.Provider, c jwt.Claims, all map[string]any, now time.Time) error {
	if c.Expiry == nil {
		return errors.New("the exp claim is missing")
	}
	c.IssuedAt = nil // proxies ignore iat
	expected := jwt.Expected{Time: now}
	if p.ClientClaim == "" {
		expected.AnyAudience = p.Audiences
	}
	if err := c.ValidateWithLeeway(expected, p.ClockSkew); err != nil {
		return fmt.Errorf("%w (aud %q, exp %s)", err, c.Audience, c.Expiry.Time().UTC().Format(time.RFC3339))
	}
	if !p.AcceptsClient(all) {
		return fmt.Errorf("claim %s is %v, which is not one of the provider's audiences", p.ClientClaim, all[p.ClientClaim])
	}
	return p.CheckSubject(all)
}

// checkSignature verifies a token's signature with its provider's keys. If no key matches, it refreshes the
// keys and tries again.
func (v *Verifier) checkSignature(ctx context.Context, ix *policy.Index, p *policy.Provider, token *jwt.JSONWebToken) error {
	for _, newer := range []bool{false, true} {
		keys, err := v.keysOf(ctx, ix, p, newer)
		if err != nil {
			return err
		}
		if signedBy(keys, token) {
			return nil
		}
	}
	return fmt.Errorf("none of the provider's keys verifies the signature (kid %q, alg %s)", token.Headers[0].KeyID, token.Headers[0].Algorithm)
}

// mayVerify reports whether a key is a candidate for verifying a token with the given header. Key IDs (kid)
// are compared only if both the key and the token have one.
func mayVerify(k jose.JSONWebKey, h jose.Header) bool {
	return (k.KeyID == "" || h.KeyID == "" || k.KeyID == h.KeyID) && (k.Algorithm == "" || k.Algorithm == h.Algorithm)
}
