package openid_test

import (
	"context"
	"crypto/sha256"
	"encoding/base64"
	"encoding/json"
	"errors"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/net/openid"
)

// provider is an OpenID provider that logs in every user without showing a form. It returns the nonce as the
// ID token.
type provider struct {
	*httptest.Server
	t      *testing.T
	asked  url.Values // the last authorization request
	device bool
	polls  int
	deny   string

	// The remaining fields imitate other providers.

	secret   string // like Google, require this secret from a public client
	noDevice int    // like Google and Keycloak, reject the client's device requests with this status
	noGroups bool   // like Keycloak, list the groups scope but reject it for this client
	redirect string // like Okta and Dex, accept only this redirect URI, including its port
}

func newProvider(t *testing.T) *provider {
	p := &provider{t: t}
	mux := http.NewServeMux()
	mux.HandleFunc("/.well-known/openid-configuration", func(w http.ResponseWriter, _ *http.Request) {
		m := map[string]any{
			"issuer": p.URL, "authorization_endpoint": p.URL + "/auth", "token_endpoint": p.URL + "/token",
			"scopes_supported": []string{"openid", "groups"},
		}
		if p.device {
			m["device_authorization_endpoint"] = p.URL + "/device"
		}
		p.answer(w, m)
	})
	mux.HandleFunc("/auth", func(w http.ResponseWriter, r *http.Request) {
		p.asked = r.URL.Query()
		back := url.Values{"state": p.asked["state"], "code": {"the-code"}}
		if p.redirect != "" && p.redirect != p.asked.Get("redirect_uri") {
			http.Error(w, "unregistered redirect_uri", http.StatusBadRequest)
			return
		}
		if p.noGroups && strings.Contains(p.asked.Get("scope"), "groups") {
			back = url.Values{"state": p.asked["state"], "error": {"invalid_scope"}}
		}
		if p.deny != "" {
			back = url.Values{"state": p.asked["state"], "error": {p.deny}}
		}
		http.Redirect(w, r, p.asked.Get("redirect_uri")+"?"+back.Encode(), http.StatusFound)
	})
	mux.HandleFunc("/device", func(w http.ResponseWriter, r *http.Request) {
		if p.noDevice != 0 {
			w.Header().Set("Content-Type", "application/json")
			w.WriteHeader(p.noDevice)
			if p.noDevice == http.StatusUnauthorized {
				p.answer(w, map[string]any{"error": "invalid_client", "error_description": "Invalid client type."})
			}
			return
		}
		if r.FormValue("code_challenge_method") != "S256" || r.FormValue("client_secret") != p.secret {
			p.refuse(w, "invalid_request")
			return
		}
		p.asked = r.Form
		p.answer(w, map[string]any{"device_code": "d", "user_code": "ABCD", "verification_uri": p.URL + "/enter", "expires_in": 60, "interval": 1})
	})
	mux.HandleFunc("/token", p.token)
	p.Server = httptest.NewServer(mux)
	t.Cleanup(p.Close)
	return p
}

// refuse sends an OAuth error response (RFC 6749, section 5.2).
func (p *provider) refuse(w http.ResponseWriter, code string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(http.StatusBadRequest)
	p.answer(w, map[string]any{"error": code})
}

func (p *provider) answer(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	if err := json.NewEncoder(w).Encode(v); err != nil {
		p.t.Error(err)
	}
}

func (p *provider) token(w http.ResponseWriter, r *http.Request) {
	if r.FormValue("client_secret") != p.secret {
		w.Header().Set("Content-Type", "application/json")
		w.WriteHeader(http.StatusBadRequest)
		p.answer(w, map[string]any{"error": "invalid_request", "error_description": "client_secret is missing."})
		return
	}
	if h := sha256.Sum256([]byte(r.FormValue("code_verifier"))); p.asked.Get("code_challenge") != base64.RawURLEncoding.EncodeToString(h[:]) {
		p.refuse(w, "invalid_grant")
		return
	}
	if r.FormValue("device_code") == "d" {
		if p.polls++; p.polls < 2 {
			p.refuse(w, "authorization_pending")
			return
		}
		p.answer(w, map[string]any{"access_token": "a", "id_token": "by device"})
		return
	}
	if r.FormValue("code") != "the-code" || r.FormValue("redirect_uri") != p.asked.Get("redirect_uri") || p.asked.Get("code_challenge_method") != "S256" {
		p.refuse(w, "invalid_grant")
		return
	}
	p.answer(w, map[string]any{"access_token": "a", "id_token": p.asked.Get("nonce")})
}

// browse opens a URL and follows its redirects, as a browser does. It returns the page.
func browse(t *testing.T, address string) string {
	t.Helper()
	resp, err := http.Get(address)
	if err != nil {
		t.Error(err)
		return ""
	}
	defer resp.Body.Close()
	page, err := io.ReadAll(resp.Body)
	if err != nil {
		t.Error(err)
	}
	return string(page)
}

func TestBrowser(t *testing.T) {
	for _, redirect := range []string{"", "http://127.0.0.1", "http://127.0.0.1/auth/back"} {
		p := newProvider(t)
		pages := make(chan string, 1)
		l := openid.Login{Issuer: p.URL, Client: "ztctl", Redirect: redirect, Nonce: "n", Tell: func(string) {}}
		l.Open = func(address string) error {
			u, err := url.Parse(address)
			if err != nil {
				return err
			}
			// A redirect with the wrong state is ignored.
			browse(t, u.Query().Get("redirect_uri")+"?state=x&code=stolen")
			go func() { pages <- browse(t, address) }()
			return nil
		}
		token, err := l.Token(t.Context())
		if err != nil || token != "n" {
			t.Errorf("redirect %q: token %q, %v", redirect, token, err)
			continue
		}
		if page := <-pages; !strings.Contains(page, "close this page") {
			t.Errorf("the browser shows %q", page)
		}
		if scope := p.asked.Get("scope"); scope != "openid groups" {
			t.Errorf("the scope is %q", scope)
		}
	}
}

func TestDevice(t *testing.T) {
	t.Parallel() // the device flow polls once per second
	p := newProvider(t)
	told := ""
	l := openid.Login{Issuer: p.URL, Client: "ztctl", Device: true, Tell: func(text string) { told = text }}
	if _, err := l.Token(t.Context()); !errors.Is(err, openid.ErrNoDevice) {
		t.Errorf("without a device flow: %v", err)
	}
	p.device = true
	for status, want := range map[int]string{http.StatusUnauthorized: "invalid_client Invalid client type.", http.StatusForbidden: "403 Forbidden"} {
		p.noDevice = status
		if _, err := l.Token(t.Context()); !errors.Is(err, openid.ErrNoDevice) || !strings.HasSuffix(err.Error(), want) {
			t.Errorf("a device request that gets status %d: %v", status, err)
		}
	}
	p.noDevice, p.secret, l.Secret = 0, "public", "public"
	token, err := l.Token(t.Context())
	if err != nil || token != "by device" || !strings.Contains(told, "ABCD") || !strings.Contains(told, p.URL+"/enter") {
		t.Errorf("token %q, %v, told %q", token, err, told)
	}
}

// TestNoToken checks logins that fail because the user is denied, the user gives up, or the issuer does not
// match.
func TestNoToken(t *testing.T) {
	p := newProvider(t)
	p.deny = "access_denied"
	l := openid.Login{Issuer: p.URL, Client: "ztctl", Tell: func(string) {}}
	l.Open = func(address string) error { go browse(t, address); return nil }
	if _, err := l.Token(t.Context()); err == nil || !strings.Contains(err.Error(), "access_denied") {
		t.Errorf("refused: %v", err)
	}
	ctx, cancel := context.WithCancel(t.Context())
	l.Open = func(string) error { cancel(); return nil }
	if _, err := l.Token(ctx); !errors.Is(err, context.Canceled) {
		t.Errorf("given up: %v", err)
	}
	l.Issuer += "/"
	if _, err := l.Token(t.Context()); err == nil || !strings.Contains(err.Error(), "describes a different issuer") {
		t.Errorf("another issuer: %v", err)
	}
}

// newBrowserLogin returns a login whose browser follows the provider's redirects.
func newBrowserLogin(t *testing.T, p *provider) openid.Login {
	return openid.Login{
		Issuer: p.URL, Client: "ztctl", Nonce: "n", Tell: func(string) {}, Open: func(address string) error { browse(t, address); return nil },
	}
}

func TestClientSecret(t *testing.T) {
	p := newProvider(t)
	p.secret = "public"
	l := newBrowserLogin(t, p)
	if _, err := l.Token(t.Context()); !errors.Is(err, openid.ErrClientSecret) {
		t.Errorf("without the secret: %v", err)
	}
	l.Secret = p.secret
	if token, err := l.Token(t.Context()); err != nil || token != "n" || p.asked.Has("client_secret") {
		t.Errorf("token %q, %v, after the authorization request %v", token, err, p.asked)
	}
}

func TestRejectedGroupsScope(t *testing.T) {
	p := newProvider(t)
	p.noGroups = true
	if token, err := newBrowserLogin(t, p).Token(t.Context()); err != nil || token != "n" {
		t.Errorf("token %q, %v", token, err)
	}
}

// TestExactRedirect checks that a login names a redirect URI that the provider rejects, and that a fixed port works.
func TestExactRedirect(t *testing.T) {
	p := newProvider(t)
	// Holding the port on one loopback address keeps other programs from choosing it for all addresses.
	held, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer held.Close()
	p.redirect = "http://" + strings.Replace(held.Addr().String(), "127.0.0.1", "127.0.0.2", 1) + "/callback"
	l, told := newBrowserLogin(t, p), ""
	ctx, cancel := context.WithCancel(t.Context())
	waiting := l
	waiting.Tell = func(text string) { told += text }
	waiting.Open = func(address string) error { browse(t, address); cancel(); return nil }
	if _, err := waiting.Token(ctx); err == nil || !strings.Contains(told, p.asked.Get("redirect_uri")) || !strings.Contains(told, "loginRedirect") {
		t.Errorf("with any port: %v, told %q", err, told)
	}
	l.Redirect = p.redirect
	if token, err := l.Token(t.Context()); err != nil || token != "n" {
		t.Errorf("with the registered port: token %q, %v", token, err)
	}
}
