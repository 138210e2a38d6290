package script

import (
	"bytes"
	"cmp"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"maps"
	"time"

	"go.yaml.in/yaml/v3"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// User is an end user whose JWT a request can carry. The file "users" declares users by name:
//
//	ada:
//	  provider: corp
//	  sub: ada
//	  acr: gold
//	  amr: [pwd, otp]
//	  authAge: 5m                           # auth_time is this long before the request
//	  claims: {groups: [sre], org: {unit: payments}}   # as they appear in the JWT
type User struct {
	Provider string         `yaml:"provider"` // an IdentityProvider in the script's spec
	Sub      string         `yaml:"sub"`
	ACR      string         `yaml:"acr"`
	AMR      []string       `yaml:"amr"`
	AuthAge  time.Duration  `yaml:"authAge"` // if 0, the JWT has no auth_time
	Claims   map[string]any `yaml:"claims"`

	// Issuer, Audience and Client are copied from the IdentityProvider document in the spec.
	Issuer   string `yaml:"-"`
	Audience string `yaml:"-"`
	Client   string `yaml:"-"` // the claim that holds the audience; aud if empty
}

// These constants are the kinds of token that a script line can specify. TokenInvalid and all kinds listed
// after it are bearer tokens that fail verification.
const (
	TokenNone          = "none"           // no Authorization header
	TokenBasic         = "basic"          // not a bearer token, so there is no user
	TokenOtherScheme   = "other-scheme"   // the user's JWT, preceded by "Token", so there is no user
	TokenLower         = "lower"          // valid, preceded by "bearer" and several spaces
	TokenUpper         = "upper"          // valid, preceded by "BEARER"
	TokenInvalid       = "invalid"        // signed with another provider's key
	TokenExpired       = "expired"        // expired, even allowing for clock skew
	TokenOpaque        = "opaque"         // not a JWT
	TokenTwo           = "two"            // two Authorization headers, each with a valid JWT
	TokenComma         = "comma"          // two valid JWTs in one header
	TokenOtherAudience = "other-audience" // issued for a different audience
	TokenOtherIssuer   = "other-issuer"   // from an issuer that the spec does not declare
	TokenUnsigned      = "unsigned"       // uses the algorithm "none"
	TokenProviderKey   = "provider-key"   // a login token that the identity provider signed instead of a server
)

// TokenKinds returns the words that can follow "token".
func TokenKinds() []string {
	return []string{
		TokenNone, TokenBasic, TokenOtherScheme, TokenLower, TokenUpper, TokenInvalid, TokenExpired, TokenOpaque, TokenTwo, TokenComma,
		TokenOtherAudience, TokenOtherIssuer, TokenUnsigned, TokenProviderKey,
	}
}

// LoginDefects returns the kinds of token that a login token can have. All of them are invalid.
func LoginDefects() []string {
	return []string{TokenInvalid, TokenProviderKey, TokenUnsigned, TokenExpired, TokenTwo}
}

// Token returns the user's JWT claims for a request at the given time. The values have the Go types that
// encoding/json produces. The result omits the JWT's validity timestamps, which the signing code adds.
func (u User) Token(now time.Time) map[string]any {
	claims := map[string]any{}
	maps.Copy(claims, u.Claims)
	if u.Issuer != "" {
		claims["iss"] = u.Issuer
		if at := cmp.Or(u.Client, "aud"); claims[at] == nil {
			claims[at] = u.Audience
		}
	}
	if u.Sub != "" {
		claims["sub"] = u.Sub
	}
	if u.ACR != "" {
		claims["acr"] = u.ACR
	}
	if u.AMR != nil {
		list := make([]any, len(u.AMR))
		for i, s := range u.AMR {
			list[i] = s
		}
		claims["amr"] = list
	}
	if u.AuthAge != 0 {
		claims["auth_time"] = float64(now.Add(-u.AuthAge).Unix())
	}
	return claims
}

// Unsigned returns a JWT that has the given claims, but no valid header or signature.
func Unsigned(claims map[string]any) string {
	payload, err := json.Marshal(claims)
	if err != nil {
		panic(fmt.Sprintf("script: claims: %v", err))
	}
	return "e30." + base64.RawURLEncoding.EncodeToString(payload) + ".c2ln"
}

// The issued function copies the settings of each user's identity provider from the spec.
func issued(users map[string]User, docs []*spec.Document) {
	for name, u := range users {
		for _, d := range docs {
			if p := d.GetIdentityProvider(); p != nil && d.Ref().Name == u.Provider {
				u.Issuer, u.Audience, u.Client = p.GetIssuer(), p.GetAudiences()[0], p.GetAudienceClaim()
				users[name] = u
			}
		}
	}
}

func parseUsers(data []byte) (map[string]User, error) {
	users := map[string]User{}
	dec := yaml.NewDecoder(bytes.NewReader(data))
	dec.KnownFields(true)
	if err := dec.Decode(&users); err != nil {
		return nil, err
	}
	for name, u := range users {
		if u.Provider == "" {
			return nil, fmt.Errorf("user %s has no provider", name)
		}
		text, err := json.Marshal(u.Claims)
		if err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		u.Claims = nil
		if err := json.Unmarshal(text, &u.Claims); err != nil {
			return nil, fmt.Errorf("%s: %w", name, err)
		}
		users[name] = u
	}
	return users, nil
}
