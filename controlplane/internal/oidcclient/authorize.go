package oidcclient

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"maps"
	"net/url"
	"slices"
	"strconv"
	"strings"
	"time"
)

// A Prompt controls which pages the provider shows. By default, it shows a page only if it needs to.
type Prompt string

// The prompts of OpenID Connect Core 1.0, section 3.1.2.1.
const (
	PromptNone  Prompt = "none"  // fail instead of showing a page
	PromptLogin Prompt = "login" // authenticate the user again
)

// Request describes one authorization request. A provider may ignore ACRValues, MaxAge and Prompt, so the caller must
// evaluate the claims of the resulting login.
type Request struct {
	State     string
	Nonce     string
	Challenge string // the result of the Challenge function

	ACRValues []string       // in order of preference
	MaxAge    *time.Duration // rounded down to seconds
	Prompt    Prompt
	LoginHint string
	// Consent adds "consent" to the prompt. Some providers issue a refresh token only after their consent page.
	Consent bool
	// Online omits the parameters that the Client adds to obtain a refresh token. Set it to repeat a request that the
	// provider answered with invalid_scope.
	Online bool
}

// Challenge returns the PKCE challenge for a verifier, with the method S256. The verifier must consist of 43 to 128
// unreserved characters (RFC 7636, section 4.1).
func Challenge(verifier string) string {
	sum := sha256.Sum256([]byte(verifier))
	return base64.RawURLEncoding.EncodeToString(sum[:])
}

// AuthorizationURL returns the address at which a browser starts a login.
func (c Client) AuthorizationURL(ctx context.Context, r Request) (string, error) {
	if r.State == "" || r.Nonce == "" || r.Challenge == "" {
		return "", failure(ErrMisconfigured, "an authorization request needs a state, a nonce and a PKCE challenge")
	}
	m, err := c.Metadata(ctx)
	if err != nil {
		return "", err
	}
	query := url.Values{
		"response_type": {"code"}, "client_id": {c.ID}, "redirect_uri": {c.RedirectURL}, "scope": {c.scope(m, r)},
		"state": {r.State}, "nonce": {r.Nonce}, "code_challenge": {r.Challenge}, "code_challenge_method": {"S256"},
		"acr_values": {strings.Join(r.ACRValues, " ")}, "prompt": {string(r.Prompt)}, "login_hint": {r.LoginHint},
	}
	if r.MaxAge != nil {
		query.Set("max_age", strconv.FormatInt(int64(max(*r.MaxAge, 0)/time.Second), 10))
	}
	m.adapt(query, r)
	if r.Consent {
		query.Set("prompt", strings.TrimSpace(query.Get("prompt")+" consent"))
	}
	return withQuery(m.Authorization, query), nil
}

func (c Client) scope(m *Metadata, r Request) string {
	scopes := []string{"openid"}
	add := func(scope string) {
		if !slices.Contains(scopes, scope) {
			scopes = append(scopes, scope)
		}
	}
	for _, scope := range c.Scopes {
		add(scope)
	}
	if !r.Online && m.needsOfflineScope() {
		add("offline_access")
	}
	return strings.Join(scopes, " ")
}

// withQuery adds the parameters that are not empty to an endpoint, and keeps the endpoint's other parameters.
func withQuery(endpoint string, parameters url.Values) string {
	u, _ := url.Parse(endpoint) // parseMetadata has checked it
	maps.DeleteFunc(parameters, func(_ string, values []string) bool { return values[0] == "" })
	query := u.Query()
	maps.Copy(query, parameters)
	u.RawQuery = query.Encode()
	return u.String()
}
