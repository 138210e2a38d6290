package oidcclient

import (
	"cmp"
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"maps"
	"net/http"
	"net/url"
	"slices"
	"strings"
	"sync/atomic"
	"time"

	"github.com/ztmesh/ztmesh/internal/secret"
)

// maxToken limits the size of a token. An ID token with 200 groups has about 12 KB.
const maxToken = 256 << 10

// Login is the result of a code redemption or a refresh. It prints as [redacted].
type Login struct {
	secret.Hidden
	// Identity holds the validated claims of IDToken. After a refresh, both are empty if the provider sent no new ID
	// token. UserInfo then returns the current claims.
	Identity     *Identity
	IDToken      string
	AccessToken  string
	RefreshToken string    // empty if the provider issues none
	Redeemed     time.Time // when the token endpoint responded to the code; zero after a refresh
}

// Redeem exchanges an authorization code for a login. The verifier and the nonce are those of the Request.
func (c Client) Redeem(ctx context.Context, code, verifier, nonce string) (Login, error) {
	if code == "" || verifier == "" || nonce == "" {
		return Login{}, failure(ErrRejected, "the code, the PKCE verifier or the nonce is missing")
	}
	login, err := c.requestTokens(ctx, url.Values{
		"grant_type": {"authorization_code"}, "code": {code}, "code_verifier": {verifier}, "redirect_uri": {c.RedirectURL},
	})
	if err != nil {
		return Login{}, err
	}
	login.Redeemed = c.Now()
	if login.IDToken == "" {
		return Login{}, failure(ErrMisconfigured, "the provider returned no ID token; allow the client %q to use the openid scope", c.ID)
	}
	if login.Identity, err = c.validateIDToken(ctx, login.IDToken, nonce); err != nil {
		return Login{}, err
	}
	return login, nil
}

// Refresh asks the provider whether the login of the given subject is still valid.
//
// The result's RefreshToken is the one to use next time, even if there is an error. The provider may have replaced the
// token before its response failed validation. Calls for the same login must not overlap.
func (c Client) Refresh(ctx context.Context, refreshToken, subject string) (Login, error) {
	login, err := c.requestTokens(ctx, url.Values{"grant_type": {"refresh_token"}, "refresh_token": {refreshToken}})
	login.RefreshToken = cmp.Or(login.RefreshToken, refreshToken)
	if err == nil && login.IDToken != "" {
		login.Identity, err = c.validateIDToken(ctx, login.IDToken, "")
		if err == nil && login.Identity.Subject != subject {
			err = failure(ErrRejected, "the refreshed ID token describes another user")
		}
	}
	if err != nil {
		return Login{RefreshToken: login.RefreshToken}, err
	}
	return login, nil
}

func (c Client) requestTokens(ctx context.Context, form url.Values) (Login, error) {
	m, err := c.Metadata(ctx)
	if err != nil {
		return Login{}, err
	}
	var login Login
	resp, err := c.sendAsClient(ctx, m, "token endpoint", m.Token, form)
	if err == nil {
		login, err = c.parseTokens(resp, form.Has("refresh_token"))
	}
	if errors.Is(err, ErrUnavailable) {
		c.expireMetadata()
	}
	return login, err
}

// parseTokens parses a response of the token endpoint. It returns a usable refresh token even with an error.
func (c Client) parseTokens(resp response, refresh bool) (Login, error) {
	if resp.status != http.StatusOK {
		return Login{}, c.classify(resp, refresh)
	}
	var body struct {
		Access  string `json:"access_token"`
		Refresh string `json:"refresh_token"`
		ID      string `json:"id_token"`
	}
	err := json.Unmarshal(resp.body, &body)
	if !wellFormed(body.Refresh) {
		return Login{}, failure(ErrUnavailable, "the token endpoint returned a malformed refresh token")
	}
	if err != nil || body.Access == "" && body.ID == "" || !wellFormed(body.Access) || !wellFormed(body.ID) {
		return Login{RefreshToken: body.Refresh}, failure(ErrUnavailable, "the token endpoint's response contains no usable tokens")
	}
	return Login{IDToken: body.ID, AccessToken: body.Access, RefreshToken: body.Refresh}, nil
}

// wellFormed reports whether a token is short enough and has only printable ASCII characters (RFC 6749, appendix A).
func wellFormed(token string) bool {
	return len(token) <= maxToken && !strings.ContainsFunc(token, func(r rune) bool { return r < ' ' || r > '~' })
}

// errorCode returns the code in an OAuth error response, or "" if the response is something else. Only the statuses
// 400, 401 and 403 count, because an overloaded or failing provider has not evaluated the grant.
func (r response) errorCode() string {
	var body struct {
		Error string `json:"error"`
	}
	if r.status != http.StatusBadRequest && r.status != http.StatusUnauthorized && r.status != http.StatusForbidden || json.Unmarshal(r.body, &body) != nil {
		return ""
	}
	return body.Error
}

// classify returns the error for an unsuccessful response of the token endpoint.
func (c Client) classify(resp response, refresh bool) error {
	const name = "token endpoint"
	if refresh && isConnectorError(resp) {
		return failure(ErrAmbiguous, "the %s responded with status 500 and invalid_request, which Dex sends for a removed user and for a failing connector", name)
	}
	code := resp.errorCode()
	switch code {
	case "invalid_grant", "invalid_token", "access_denied", "interaction_required", "login_required", "consent_required":
		return failure(ErrRejected, "the %s responded with %s", name, code)
	case "invalid_client", "unauthorized_client":
		return failure(ErrMisconfigured, "the %s responded with %s; check the ID, the secret and the allowed grant types of the client %q", name, code, c.ID)
	case "invalid_request", "invalid_scope", "unsupported_grant_type", "redirect_uri_mismatch":
		if refresh && code == "invalid_request" && describesRefreshToken(resp) {
			return failure(ErrRejected, "the %s reported that the refresh token is invalid or has expired", name)
		}
		return failure(ErrMisconfigured, "the %s responded with %s; check the redirect address, the scopes and the allowed grant types of the client %q", name, code, c.ID)
	}
	return resp.unexpected(name)
}

// sendAsClient posts a form with the client's credentials.
//
// A provider may advertise both ways to send a secret, but accept only the one that is registered for the client. If
// the provider rejects the client, it has not consumed the grant. The method then tries the other way, and remembers
// it if the provider accepts it.
func (c Client) sendAsClient(ctx context.Context, m *Metadata, name, address string, form url.Values) (response, error) {
	send := func(post bool) (response, error) {
		form, authorization := maps.Clone(form), ""
		switch {
		case c.Secret.IsZero():
			form.Set("client_id", c.ID)
		case post:
			form.Set("client_id", c.ID)
			form.Set("client_secret", string(c.Secret.Reveal()))
		default: // RFC 6749, section 2.3.1
			pair := url.QueryEscape(c.ID) + ":" + url.QueryEscape(string(c.Secret.Reveal()))
			authorization = "Basic " + base64.StdEncoding.EncodeToString([]byte(pair))
		}
		return c.send(ctx, name, address, authorization, form)
	}
	basic := len(m.AuthMethods) == 0 || slices.Contains(m.AuthMethods, "client_secret_basic")
	post := slices.Contains(m.AuthMethods, "client_secret_post")
	switch {
	case c.Secret.IsZero() || basic != post:
		return send(post)
	case !basic:
		return response{}, failure(ErrMisconfigured, "the provider supports neither client_secret_basic nor client_secret_post; enable one, or use a public client")
	}
	prefersPost := c.prefersPost()
	first := prefersPost.Load()
	resp, err := send(first)
	if err != nil || !resp.rejectsClient() {
		return resp, err
	}
	if resp, err = send(!first); err == nil && !resp.rejectsClient() {
		prefersPost.Store(!first)
	}
	return resp, err
}

func (r response) rejectsClient() bool {
	code := r.errorCode()
	return code == "invalid_client" || code == "unauthorized_client"
}

func (c Client) prefersPost() *atomic.Bool {
	c.Cache.mu.Lock()
	defer c.Cache.mu.Unlock()
	posts := c.entry().posts
	if posts[c.ID] == nil {
		posts[c.ID] = new(atomic.Bool)
	}
	return posts[c.ID]
}
