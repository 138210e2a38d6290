package oidcclient

import (
	"context"
	"errors"
	"fmt"
	"io"
	"net/http"
	"net/url"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/internal/secret"
	"github.com/ztmesh/ztmesh/internal/zttest/browser"
	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/idptest"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

const (
	callback     = "https://login.corp.example/callback"
	signedOut    = "https://login.corp.example/bye"
	clientSecret = "s3cret +/:%&~" // needs encoding in both authentication methods
	verifier     = "0123456789012345678901234567890123456789012"
	epoch        = 1_800_000_000
)

var registration = demoidp.Client{ID: "edge", Secret: clientSecret, RedirectURLs: []string{callback}, PostLogoutURLs: []string{signedOut}}

// A fixture is a provider, a client and a browser that share a clock. The clock moves only when a test advances it.
type fixture struct {
	Client
	t       *testing.T
	idp     *demoidp.Provider
	browser *browser.Browser
	elapsed atomic.Int64 // seconds
}

func newFixture(t *testing.T, cfg demoidp.Config) *fixture {
	f, ca := &fixture{t: t}, webca.New(t)
	cfg.Now = func() time.Time { return time.Unix(epoch+f.elapsed.Load(), 0) }
	cfg.Users = []demoidp.User{{Name: "anna", Password: "pw", Code: "123456", Groups: []string{"staff"}}}
	cfg.Clients = []demoidp.Client{registration}
	f.idp = idptest.Start(t, ca, cfg)
	network := browser.NewNetwork(t, ca.PEM())
	f.browser = network.Browser()
	f.browser.StopAt = "https://login.corp.example/"
	f.Client = Client{
		Issuer: f.idp.Issuer(), ID: "edge", Secret: secret.New([]byte(clientSecret)), RedirectURL: callback,
		Cache: new(Cache), HTTP: &http.Client{Transport: network.Client().Transport}, ClockSkew: 30 * time.Second, Now: cfg.Now,
		Verify: func(_ context.Context, token string) error {
			_, err := f.idp.Verify(token)
			return err
		},
	}
	return f
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}

// code logs anna in and returns the authorization code.
func (f *fixture) code(r Request) string {
	r.State, r.Nonce, r.Challenge = "state", "nonce", Challenge(verifier)
	page := must(f.browser.Login(must(f.AuthorizationURL(f.t.Context(), r)), browser.Account{User: "anna", Password: "pw", Code: "123456"}))
	return page.URL.Query().Get("code")
}

func (f *fixture) login(r Request) Login {
	return must(f.Redeem(f.t.Context(), f.code(r), verifier, "nonce"))
}

// settle waits for a background fetch of the discovery document.
func (f *fixture) settle() {
	f.Cache.mu.Lock()
	fetching := f.entry().fetching
	f.Cache.mu.Unlock()
	if fetching != nil {
		<-fetching
	}
}

// wantClass checks that an error has exactly the given class, which may be nil, and that it does not quote the secret.
func wantClass(t *testing.T, err, want error) {
	t.Helper()
	if want == nil && err != nil || strings.Contains(fmt.Sprint(err), "s3cret") {
		t.Fatalf("got the error %v", err)
	}
	for _, class := range []error{ErrRejected, ErrAmbiguous, ErrMisconfigured, ErrUnavailable, ErrInvalidToken, errors.ErrUnsupported} {
		if errors.Is(err, class) != (class == want) {
			t.Fatalf("got the error %v, want only the class %q", err, want)
		}
	}
}

func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, _ *http.Request) {
		w.WriteHeader(status)
		io.WriteString(w, body)
	}
}

func TestLoginAndStepUp(t *testing.T) {
	f := newFixture(t, demoidp.Config{})
	check := func(login Login, want Identity, passwords int) {
		t.Helper()
		want.Subject, want.SessionID, want.Claims = "anna", f.idp.Sessions("anna")[0], login.Identity.Claims
		if diff := cmp.Diff(&want, login.Identity); diff != "" || f.idp.PasswordEntries("anna") != passwords {
			t.Errorf("got %d password entries, want %d; identity (-want +got):\n%s", f.idp.PasswordEntries("anna"), passwords, diff)
		}
	}
	first := Identity{ACR: "password", AMR: []string{"pwd"}, AuthTime: f.Now()}
	check(f.login(Request{}), first, 1)
	f.elapsed.Add(100)
	check(f.login(Request{Prompt: PromptNone, MaxAge: new(2 * time.Minute)}), first, 1)
	check(f.login(Request{ACRValues: []string{"mfa"}}), Identity{ACR: "mfa", AMR: []string{"pwd", "otp"}, AuthTime: f.Now()}, 1)
	f.elapsed.Add(100)
	check(f.login(Request{MaxAge: new(time.Minute)}), Identity{ACR: "password", AMR: []string{"pwd"}, AuthTime: f.Now()}, 2)
	login := f.login(Request{Prompt: PromptLogin, ACRValues: []string{"mfa"}})
	check(login, Identity{ACR: "mfa", AMR: []string{"pwd", "otp"}, AuthTime: f.Now()}, 3)
	if printed := fmt.Sprintf("%+v", login); printed != secret.Redacted {
		t.Errorf("a login prints as %s", printed)
	}
}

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

func TestUserInfo(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{NoIDTokenOnRefresh: true}), t.Context()
	login := must(f.Refresh(ctx, f.login(Request{}).RefreshToken, "anna"))
	if login.Identity != nil {
		t.Error("a refresh without an ID token returned an identity")
	}
	if diff := cmp.Diff([]any{"staff"}, must(f.UserInfo(ctx, login.AccessToken, "anna"))["groups"]); diff != "" {
		t.Errorf("groups (-want +got):\n%s", diff)
	}
	_, err := f.UserInfo(ctx, login.AccessToken, "ben")
	wantClass(t, err, ErrRejected)
	_, err = f.UserInfo(ctx, "opaque", "anna")
	wantClass(t, err, ErrMisconfigured)
	signed := f.idp.Sign(map[string]any{"iss": f.Issuer, "aud": "edge", "sub": "anna"})
	for body, want := range map[string]error{signed: nil, signed + "AA": ErrInvalidToken, "null": ErrUnavailable, "<html>": ErrUnavailable} {
		f.idp.Fail(demoidp.UserInfo, respond(200, body))
		_, err = f.UserInfo(ctx, login.AccessToken, "anna")
		wantClass(t, err, want)
	}
}

func TestEndSession(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{}), t.Context()
	login := f.login(Request{})
	page := must(f.browser.Open(must(f.EndSessionURL(ctx, login.IDToken, signedOut, "s"))))
	if page.URL.String() != signedOut+"?state=s" || f.idp.Sessions("anna") != nil {
		t.Errorf("the sign-out ended at %s with the sessions %q", page, f.idp.Sessions("anna"))
	}

	f = newFixture(t, demoidp.Config{NoEndSession: true, NoSessionIDs: true, NoRefreshTokens: true})
	if login := f.login(Request{}); login.Identity.SessionID != "" || login.RefreshToken != "" {
		t.Error("the login has a session ID or a refresh token")
	}
	_, err := f.EndSessionURL(ctx, "", "", "")
	wantClass(t, err, errors.ErrUnsupported)
}

func TestConnector(t *testing.T) {
	for sub, want := range map[string]string{
		"CgRhbm5hEgRsZGFw": "ldap", "CgRhbm5hEgRsZGE": "", "CgRhbm5h": "", "": "", "anna": "", "auth0|4711": "", "108234567890123456789": "",
	} {
		if got := Connector(sub); got != want {
			t.Errorf("Connector(%q) returned %q, want %q", sub, got, want)
		}
	}
}

func TestDiscoveryCache(t *testing.T) {
	f, ctx := newFixture(t, demoidp.Config{}), t.Context()
	step := func(seconds int64, want error, fetches int) {
		t.Helper()
		f.elapsed.Add(seconds)
		errs := make([]error, 5)
		var callers sync.WaitGroup
		for i := range errs {
			callers.Go(func() { _, errs[i] = f.Metadata(ctx) })
		}
		callers.Wait()
		f.settle()
		for _, err := range errs {
			wantClass(t, err, want)
		}
		if got := f.idp.Requests(demoidp.Discovery); got != fetches {
			t.Fatalf("got %d fetches, want %d", got, fetches)
		}
	}
	f.idp.Fail(demoidp.Discovery, demoidp.Garbage)
	step(0, ErrUnavailable, 1)
	f.idp.Fail(demoidp.Discovery, http.NotFound)
	step(1, ErrMisconfigured, 2)
	f.idp.Heal()
	step(0, ErrMisconfigured, 2)
	step(1, nil, 3)
	step(599, nil, 3)
	f.idp.Fail(demoidp.Discovery, demoidp.Outage)
	step(1, nil, 4)
	token := f.login(Request{}).RefreshToken

	// The token endpoint moves, and moves back. A failed request makes the client look for it before the cache expires.
	f.idp.Fail(demoidp.Discovery, respond(200, document(f.Issuer, f.Issuer+"/moved", "")))
	step(1, nil, 5)
	_, err := f.Refresh(ctx, token, "anna")
	wantClass(t, err, ErrUnavailable)
	f.idp.Heal()
	step(1, nil, 6)
	must(f.Refresh(ctx, token, "anna"))

	// A caller does not wait for a refresh of the document.
	release := make(chan struct{})
	f.idp.Fail(demoidp.Discovery, func(http.ResponseWriter, *http.Request) { <-release })
	f.elapsed.Add(600)
	must(f.Metadata(ctx))
	close(release)
	f.settle()
}

func document(issuer, token, more string) string {
	return fmt.Sprintf(`{"issuer": %q, "authorization_endpoint": "https://idp.example/auth?p=1", "token_endpoint": %q%s}`, issuer, token, more)
}

func TestInvalidMetadata(t *testing.T) {
	const issuer = "https://idp.example"
	for body, want := range map[string]error{
		document(issuer, issuer, ""):                                        nil,
		document(issuer+"/", issuer, ""):                                    ErrMisconfigured,
		document(issuer+"/{tenantid}/v2.0", issuer, ""):                     ErrMisconfigured,
		document(issuer, "http://idp.example", ""):                          ErrMisconfigured,
		document(issuer, "/token", ""):                                      ErrMisconfigured,
		document(issuer, "https://u:s3cret@idp.example", ""):                ErrMisconfigured,
		document(issuer, issuer, `, "end_session_endpoint": "javascript:"`): ErrMisconfigured,
		document(issuer, "", ""):                                            ErrUnavailable,
	} {
		_, err := Client{Issuer: issuer}.parseMetadata([]byte(body))
		wantClass(t, err, want)
	}
	must(Client{Issuer: issuer, AllowHTTP: true}.parseMetadata([]byte(document(issuer, "http://idp.example", ""))))
	_, err := Client{Issuer: "http://idp.example", Cache: new(Cache), Now: time.Now}.Metadata(t.Context())
	wantClass(t, err, ErrMisconfigured)
}

func TestAuthorizationURL(t *testing.T) {
	const offline = `, "scopes_supported": ["openid", "offline_access"]`
	for name, test := range map[string]struct {
		issuer, token, more string
		request             Request
		want                url.Values
	}{
		"Okta, Entra ID and Dex": {"https://idp.example", "/token", offline, Request{}, url.Values{"scope": {"openid email offline_access"}}},
		"online":                 {"https://idp.example", "/token", offline, Request{Online: true}, nil},
		"Keycloak":               {"https://idp.example/realms/corp", "/protocol/openid-connect/token", offline, Request{}, nil},
		"Google":                 {googleIssuer, "/token", "", Request{Prompt: PromptLogin}, url.Values{"access_type": {"offline"}, "prompt": {"select_account"}}},
		"Google with consent": {
			googleIssuer, "/token", "", Request{Prompt: PromptLogin, Consent: true}, url.Values{"access_type": {"offline"}, "prompt": {"select_account consent"}},
		},
		"consent": {"https://idp.example", "/token", "", Request{Consent: true}, url.Values{"prompt": {"consent"}}},
		"step-up": {
			"https://idp.example", "/token", "",
			Request{ACRValues: []string{"a", "b"}, MaxAge: new(time.Duration(0)), Prompt: PromptLogin, LoginHint: "anna"},
			url.Values{"acr_values": {"a b"}, "max_age": {"0"}, "prompt": {"login"}, "login_hint": {"anna"}},
		},
	} {
		c := Client{Issuer: test.issuer, ID: "edge", RedirectURL: callback, Scopes: []string{"email", "openid"}, Cache: new(Cache), Now: func() time.Time { return time.Unix(epoch, 0) }}
		c.entry().metadata, c.entry().fetched = must(c.parseMetadata([]byte(document(test.issuer, test.issuer+test.token, test.more)))), c.Now()
		// The verifier and its challenge are from RFC 7636, appendix B.
		test.request.State, test.request.Nonce, test.request.Challenge = "s", "n", Challenge("dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk")
		want := url.Values{
			"p": {"1"}, "response_type": {"code"}, "client_id": {"edge"}, "redirect_uri": {callback}, "scope": {"openid email"}, "state": {"s"}, "nonce": {"n"},
			"code_challenge": {"E9Melhoa2OwvFrEMTJguCHaoeK1t8URWbuGJSstw-cM"}, "code_challenge_method": {"S256"},
		}
		for key, values := range test.want {
			want[key] = values
		}
		if diff := cmp.Diff(want, must(url.Parse(must(c.AuthorizationURL(t.Context(), test.request)))).Query()); diff != "" {
			t.Errorf("%s (-want +got):\n%s", name, diff)
		}
	}
}
