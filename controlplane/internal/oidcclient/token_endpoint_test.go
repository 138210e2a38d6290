package oidcclient

import (
	"context"
	"fmt"
	"net/http"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
)

func TestRedeem(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{}), t.Context()
	_, err := f.Redeem(ctx, f.code(Request{}), verifier+"x", "nonce")
	wantClass(t, err, ErrRejected)
	_, err = f.Redeem(ctx, f.code(Request{}), verifier, "")
	wantClass(t, err, ErrRejected)
	code := f.code(Request{})
	_, err = f.Redeem(ctx, code, verifier, "another")
	wantClass(t, err, ErrInvalidToken)
	_, err = f.Redeem(ctx, code, verifier, "nonce")
	wantClass(t, err, ErrRejected)
	f.idp.Fail(demoidp.Token, respond(200, `{"access_token": "a"}`))
	_, err = f.Redeem(ctx, code, verifier, "nonce")
	wantClass(t, err, ErrMisconfigured)
}

func TestRefresh(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	token := f.login(Request{}).RefreshToken
	refresh := func(want error) Login {
		t.Helper()
		login, err := f.Refresh(t.Context(), token, "anna")
		wantClass(t, err, want)
		token = login.RefreshToken
		return login
	}
	f.idp.SetGroups("anna", "sre")
	f.idp.RotateKey()
	if diff := cmp.Diff([]any{"sre"}, refresh(nil).Identity.Claims["groups"]); diff != "" {
		t.Errorf("groups (-want +got):\n%s", diff)
	}

	// A rotated token must survive a response that cannot be validated.
	verify := f.Verify
	f.Verify = func(context.Context, string) error { return fmt.Errorf("%w: no keys", ErrUnavailable) }
	refresh(ErrUnavailable)
	f.Verify = verify
	f.idp.EditIDTokens(func(claims map[string]any) { claims["aud"] = "other" })
	refresh(ErrInvalidToken)
	f.idp.EditIDTokens(func(claims map[string]any) { claims["sub"] = "ben" })
	refresh(ErrRejected)
	f.idp.EditIDTokens(nil)
	refresh(nil)

	f.idp.Disable("anna")
	refresh(ErrRejected)
}

func TestTokenEndpointFailures(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	token := f.login(Request{}).RefreshToken
	for name, test := range map[string]struct {
		fault http.HandlerFunc
		want  error
	}{
		"outage":                 {demoidp.Outage, ErrUnavailable},
		"garbage":                {demoidp.Garbage, ErrUnavailable},
		"empty object":           {respond(200, `{}`), ErrUnavailable},
		"huge body":              {respond(200, `{"access_token": "a"}`+strings.Repeat(" ", maxBody)), ErrUnavailable},
		"control character":      {respond(200, `{"access_token": "a\nb"}`), ErrUnavailable},
		"redirect":               {http.RedirectHandler("/jwks", http.StatusTemporaryRedirect).ServeHTTP, ErrUnavailable},
		"firewall":               {respond(403, "<html>Forbidden</html>"), ErrUnavailable},
		"rate limit":             {demoidp.Reject(429, "invalid_grant"), ErrUnavailable},
		"server error":           {demoidp.Reject(500, "invalid_grant"), ErrUnavailable},
		"Dex connector error":    {demoidp.Reject(500, "invalid_request"), ErrAmbiguous},
		"Keycloak without LDAP":  {demoidp.Reject(500, "unknown_error"), ErrUnavailable},
		"overloaded":             {demoidp.Reject(503, "invalid_request"), ErrUnavailable},
		"echoed secret":          {demoidp.Reject(400, clientSecret), ErrUnavailable},
		"invalid grant":          {demoidp.Reject(400, "invalid_grant"), ErrRejected},
		"Entra ID interaction":   {demoidp.Reject(400, "interaction_required"), ErrRejected},
		"Dex expired token":      {respond(400, `{"error": "invalid_request", "error_description": "Refresh token expired."}`), ErrRejected},
		"other invalid request":  {demoidp.Reject(400, "invalid_request"), ErrMisconfigured},
		"invalid client":         {demoidp.Reject(401, "invalid_client"), ErrMisconfigured},
		"Keycloak wrong secret":  {demoidp.Reject(401, "unauthorized_client"), ErrMisconfigured},
		"connection is aborted":  {func(http.ResponseWriter, *http.Request) { panic(http.ErrAbortHandler) }, ErrUnavailable},
		"secret in the redirect": {http.RedirectHandler("https://"+clientSecret, http.StatusTemporaryRedirect).ServeHTTP, ErrUnavailable},
	} {
		t.Run(name, func(t *testing.T) {
			f.idp.Fail(demoidp.Token, test.fault)
			before := f.idp.Requests(demoidp.Token)
			failed, err := f.Refresh(t.Context(), token, "anna")
			wantClass(t, err, test.want)
			if n := f.idp.Requests(demoidp.Token) - before; n != 1 && test.want != ErrMisconfigured {
				t.Errorf("the refresh token was sent %d times", n)
			}
			f.idp.Heal()
			token = must(f.Refresh(t.Context(), failed.RefreshToken, "anna")).RefreshToken
		})
	}
	if n := f.idp.Requests(demoidp.JWKS); n != 0 {
		t.Errorf("the client followed %d redirects", n)
	}

	ctx, cancel := context.WithCancel(t.Context())
	f.idp.Fail(demoidp.Token, func(w http.ResponseWriter, r *http.Request) {
		cancel()
		demoidp.Hang(w, r)
	})
	_, err := f.Refresh(ctx, token, "anna")
	wantClass(t, err, ErrUnavailable)
}

func TestClientAuthentication(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	wantRequests := func(want int) {
		t.Helper()
		before := f.idp.Requests(demoidp.Token)
		f.login(Request{})
		if got := f.idp.Requests(demoidp.Token) - before; got != want {
			t.Errorf("the login needed %d token requests, want %d", got, want)
		}
	}
	client := registration
	for _, client.Auth = range []string{demoidp.PostAuth, demoidp.BasicAuth} {
		f.idp.SetClient(client)
		wantRequests(2)
		wantRequests(1)
	}
	client.Auth = demoidp.PostAuth
	f.idp.SetClient(client)
	must(f.Metadata(t.Context())).AuthMethods = []string{demoidp.PostAuth}
	wantRequests(1)

	client.Secret = ""
	f.idp.SetClient(client)
	_, err := f.Redeem(t.Context(), f.code(Request{}), verifier, "nonce")
	wantClass(t, err, ErrMisconfigured)
	f.Secret = secret.Bytes{}
	wantRequests(1)
}
