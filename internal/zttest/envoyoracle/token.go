package envoyoracle

import (
	"encoding/base64"
	"encoding/json"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/internal/zttest/reqgen"
	"github.com/ztmesh/ztmesh/internal/zttest/script"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
)

// authorization returns a probe's Authorization headers, with reqgen's placeholders replaced by real JWTs.
func (s *Spec) authorization(q *Probe, number uint64) []string {
	lines := make([]string, len(q.Authorization))
	for i, l := range q.Authorization {
		if strings.Contains(l, reqgen.GoodToken) {
			l = strings.ReplaceAll(l, reqgen.GoodToken, s.validToken(q.Token))
		}
		if strings.Contains(l, reqgen.BadToken) {
			kinds := []string{script.TokenInvalid, script.TokenExpired, script.TokenOtherAudience, script.TokenOtherIssuer, script.TokenUnsigned}
			l = strings.ReplaceAll(l, reqgen.BadToken, s.invalidToken(s.someToken(), kinds[number%uint64(len(kinds))]))
		}
		lines[i] = l
	}
	return lines
}

// validToken returns a valid, signed JWT. If t describes a valid token, the JWT has the provider and claims
// of t. Otherwise, the JWT comes from the spec's first identity provider and has default claims.
func (s *Spec) validToken(t policy.Token) string {
	if t.State != policy.TokenValid {
		t = s.someToken()
	}
	return specgen.Token(t.Provider, s.claims(t.Provider, t.Claims))
}

// The claims method returns the given claims, plus any other claims that a valid JWT requires.
func (s *Spec) claims(provider string, claims map[string]any) map[string]any {
	out := map[string]any{}
	if p, ok := s.Index.Provider(provider); ok {
		out["iss"], out["aud"] = p.Issuer, p.Audiences[0]
		if p.ClientClaim != "" {
			out["aud"] = nil // this provider's JWTs have no aud claim
		}
	}
	for name, v := range claims {
		if out[name] = v; v == nil {
			out[name] = json.RawMessage("null")
		}
	}
	return out
}

// provider returns the first identity provider of the spec.
func (s *Spec) provider() string {
	for _, d := range s.Docs {
		if d.GetIdentityProvider() != nil {
			return d.Ref().Name
		}
	}
	return "none"
}

// someToken returns the content of a valid JWT from the spec's first identity provider. No Block lists its user.
func (s *Spec) someToken() policy.Token {
	t := policy.Token{Provider: s.provider(), Claims: map[string]any{s.Index.SubjectClaim(s.provider()): "somebody"}}
	if p, ok := s.Index.Provider(t.Provider); ok && p.ClientClaim != "" {
		t.Claims[p.ClientClaim] = p.Audiences[0]
	}
	return t
}

// invalidToken returns a JWT with the content of t and the given kind of defect.
func (s *Spec) invalidToken(t policy.Token, kind string) string {
	provider, claims := t.Provider, s.claims(t.Provider, t.Claims)
	switch kind {
	case script.TokenExpired:
		claims["exp"] = time.Now().Add(-time.Hour).Unix()
	case script.TokenOtherAudience:
		claims["aud"] = "somebody else"
		if p, ok := s.Index.Provider(provider); ok && p.ClientClaim != "" {
			claims[p.ClientClaim] = "somebody else"
		}
	case script.TokenOtherIssuer:
		claims["iss"] = "https://nobody.invalid"
	case script.TokenInvalid:
		return specgen.Token("nobody", claims)
	case script.TokenUnsigned:
		return unsigned(specgen.Token(provider, claims))
	case script.TokenOpaque:
		return "opaque"
	}
	return specgen.Token(provider, claims)
}

// unsigned returns a JWT with the claims of the given one and the algorithm "none".
func unsigned(token string) string {
	return base64.RawURLEncoding.EncodeToString([]byte(`{"alg":"none"}`)) + "." + strings.Split(token, ".")[1] + "."
}

// scriptAuthorization returns the Authorization headers for a line of a decision script.
func (s *Spec) scriptAuthorization(l script.Line) []string {
	good, bad := "Bearer "+reqgen.GoodToken, "Bearer "+reqgen.BadToken
	user := l.Claimed
	if user.State != policy.TokenValid {
		user = s.someToken()
	}
	own := "Bearer " + s.validToken(user)
	switch l.Token {
	case "":
		if l.User != "" {
			return []string{good}
		}
		return nil
	case script.TokenNone:
		return nil
	case script.TokenBasic:
		return []string{"Basic dTpw"}
	case script.TokenOtherScheme:
		return reqgen.Of(l.Request).Authorization
	case script.TokenTwo:
		return []string{own, own}
	case script.TokenLower:
		return []string{"bearer   " + reqgen.GoodToken}
	case script.TokenUpper:
		return []string{"BEARER " + reqgen.GoodToken}
	case script.TokenComma:
		return []string{own + ", " + own}
	case script.TokenOpaque:
		return []string{"Bearer opaque"}
	case script.TokenInvalid, script.TokenExpired, script.TokenOtherAudience, script.TokenOtherIssuer, script.TokenUnsigned:
		return []string{"Bearer " + s.invalidToken(user, l.Token)}
	}
	return []string{bad}
}
