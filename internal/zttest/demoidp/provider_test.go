package demoidp_test

import (
	"context"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/google/go-cmp/cmp"
	"golang.org/x/oauth2"
	"golang.org/x/oauth2/clientcredentials"

	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/idptest"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

// These tests use third-party client libraries. The tests of controlplane/internal/oidcclient cover step-up, faults and
// the methods of client authentication.

const callback = "https://app.example/callback"

var anna = browser.Account{User: "anna", Password: "pw", Code: "123456"}

type fixture struct {
	*demoidp.Provider
	t       *testing.T
	network *browser.Network
	remote  *oidc.Provider
	oauth   oauth2.Config
	logouts chan string // the logout tokens that the client has received
}

func newFixture(t *testing.T) *fixture {
	ca := webca.New(t)
	f := &fixture{t: t, network: browser.NewNetwork(t, ca.PEM()), logouts: make(chan string, 10)}
	app := httptest.NewServer(http.HandlerFunc(func(_ http.ResponseWriter, r *http.Request) { f.logouts <- r.PostFormValue("logout_token") }))
	t.Cleanup(app.Close)
	f.network.Route("app.example", app.Listener.Addr().String())
	f.Provider = idptest.Start(t, ca, demoidp.Config{
		HTTP:  f.network.Client(),
		Users: []demoidp.User{{Name: "anna", Subject: "u1", Password: "pw", Code: "123456", Email: "anna@corp.example", Groups: []string{"staff"}}},
		Clients: []demoidp.Client{
			{ID: "app", Secret: "secret", RedirectURLs: []string{callback}, BackChannelURL: "http://app.example/logout"},
			{ID: "cli", RedirectURLs: []string{callback}},
		},
	})
	f.remote = must(oidc.NewProvider(f.context(), f.Issuer()))
	f.oauth = oauth2.Config{ClientID: "app", ClientSecret: "secret", Endpoint: f.remote.Endpoint(), RedirectURL: callback, Scopes: []string{"openid"}}
	return f
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

func (f *fixture) context() context.Context {
	return oidc.ClientContext(f.t.Context(), f.network.Client())
}

func (f *fixture) browser() *browser.Browser {
	b := f.network.Browser()
	b.StopAt = callback
	return b
}

func (f *fixture) login(b *browser.Browser) *oauth2.Token {
	verifier := oauth2.GenerateVerifier()
	page := must(b.Login(f.oauth.AuthCodeURL("s", oauth2.S256ChallengeOption(verifier), oidc.Nonce("n")), anna))
	return must(f.oauth.Exchange(f.context(), page.URL.Query().Get("code"), oauth2.VerifierOption(verifier)))
}

func (f *fixture) refresh(token *oauth2.Token) (*oauth2.Token, error) {
	return f.oauth.TokenSource(f.context(), &oauth2.Token{RefreshToken: token.RefreshToken}).Token()
}

// verify checks a token with keys that it fetches anew.
func (f *fixture) verify(token, audience string) (*oidc.IDToken, error) {
	return f.remote.VerifierContext(f.context(), &oidc.Config{ClientID: audience}).Verify(f.context(), token)
}

func TestLogin(t *testing.T) {
	f := newFixture(t)
	b := f.browser()
	if _, err := b.Login(f.oauth.AuthCodeURL("s"), browser.Account{User: "anna", Password: "wrong"}); err == nil {
		t.Error("a wrong password was accepted")
	}
	f.login(b)
	token := f.login(b)
	if n := f.PasswordEntries("anna"); n != 2 {
		t.Errorf("got %d password entries, want the wrong one and one more", n)
	}
	type claims struct {
		Sub, Nonce, Email, Sid string
		Groups                 []string
	}
	var got claims
	must(0, must(f.verify(token.Extra("id_token").(string), "app")).Claims(&got))
	if diff := cmp.Diff(claims{"u1", "n", "anna@corp.example", f.Sessions("anna")[0], []string{"staff"}}, got); diff != "" {
		t.Errorf("claims (-want +got):\n%s", diff)
	}
	if info := must(f.remote.UserInfo(f.context(), oauth2.StaticTokenSource(token))); info.Subject != "u1" || !info.EmailVerified {
		t.Errorf("got the user %+v", info)
	}
	must(f.refresh(token))
	if _, err := f.refresh(token); err == nil {
		t.Error("a refresh token worked twice")
	}

	stepUp := f.oauth.AuthCodeURL("s", oauth2.SetAuthURLParam("acr_values", demoidp.MFAACR))
	if _, err := b.Login(stepUp, browser.Account{Code: "000000"}); err == nil {
		t.Error("a wrong code was accepted")
	}
	f.Disable("anna")
	if _, err := b.Login(f.oauth.AuthCodeURL("s"), anna); err == nil {
		t.Error("a disabled user logged in")
	}
	f.Enable("anna")
	f.login(b)
}

func TestInvalidRequests(t *testing.T) {
	f := newFixture(t)
	// An empty error code means that the provider must not redirect.
	for _, test := range []struct{ name, value, want string }{
		{"redirect_uri", callback + "/more", ""},
		{"client_id", "unknown", ""},
		{"client_id", "cli", "invalid_request"},
		{"code_challenge", "plain", "invalid_request"},
		{"max_age", "-1", "invalid_request"},
		{"prompt", "none login", "invalid_request"},
		{"prompt", "none", "login_required"},
		{"scope", "email", "invalid_scope"},
		{"response_type", "token", "unsupported_response_type"},
	} {
		page := must(f.browser().Open(f.oauth.AuthCodeURL("s", oauth2.SetAuthURLParam(test.name, test.value))))
		if page.URL.Query().Get("error") != test.want || (page.Status == http.StatusBadRequest) != (test.want == "") {
			t.Errorf("%s=%s: got %s, want the error %q", test.name, test.value, page, test.want)
		}
	}
}

func TestBearerTokensAndKeys(t *testing.T) {
	f := newFixture(t)
	robot := clientcredentials.Config{ClientID: "app", ClientSecret: "secret", TokenURL: f.URL(demoidp.Token)}
	if token := must(f.verify(must(robot.Token(f.context())).AccessToken, "app")); token.Subject != "app" {
		t.Errorf("got the subject %q", token.Subject)
	}
	old := f.BearerToken("anna", "api", nil)
	f.RotateKey()
	must(f.verify(old, "api"))
	f.DropOldKeys()
	if _, err := f.verify(old, "api"); err == nil {
		t.Error("a dropped key is still published")
	}
	must(f.verify(f.BearerToken("anna", "api", nil), "api"))
}

func TestSignOut(t *testing.T) {
	f := newFixture(t)
	wantLogout := func(sid string, token *oauth2.Token) {
		t.Helper()
		if len(f.logouts) != 1 {
			t.Fatalf("got %d logout tokens, want 1", len(f.logouts))
		}
		if claims := must(f.Verify(<-f.logouts)); claims["sid"] != sid || claims["sub"] != "u1" || claims["events"] == nil {
			t.Errorf("got the logout token %v for the session %s", claims, sid)
		}
		if _, err := f.refresh(token); err == nil {
			t.Error("a refresh token outlived its session")
		}
	}
	laptop, phone := f.browser(), f.browser()
	first := f.login(laptop)
	sid := f.Sessions("anna")[0]
	second := f.login(phone)

	foreign := url.Values{"client_id": {"app"}, "post_logout_redirect_uri": {callback}}
	if page := must(laptop.Open(f.URL(demoidp.EndSession) + "?" + foreign.Encode())); page.Status != http.StatusBadRequest {
		t.Errorf("an unregistered address led to %s", page)
	}
	if page := must(laptop.Submit(must(laptop.Open(f.URL(demoidp.EndSession))), nil)); !strings.Contains(page.Body, "You have signed out.") {
		t.Errorf("the confirmation led to %s", page)
	}
	wantLogout(sid, first)

	second, sid = must(f.refresh(second)), f.Sessions("anna")[0]
	must(0, f.SignOut(t.Context(), "anna"))
	wantLogout(sid, second)
	if page := must(phone.Open(f.oauth.AuthCodeURL("s"))); !page.Asks("password") || f.RefreshTokens("anna") != 0 {
		t.Errorf("after a sign-out, %d refresh tokens remain and a login leads to %s", f.RefreshTokens("anna"), page)
	}
}
