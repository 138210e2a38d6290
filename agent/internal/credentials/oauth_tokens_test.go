package credentials

import (
	"encoding/base64"
	"fmt"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"
	"time"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func oauth(version uint64, binding string) *ztv1.CredentialValue {
	return &ztv1.CredentialValue{Credential: "shop/pay", Binding: binding, Version: version, Kind: &ztv1.CredentialValue_Oauth{Oauth: &ztv1.OAuthClient{
		TokenUrl: "https://login.example/token", ClientId: "web", ClientSecret: fmt.Append(nil, "CANARY", version),
		Scopes: []string{"a", "b"}, Parameters: map[string]string{"audience": "pay"},
	}}}
}

func respond(status int, body string) http.HandlerFunc {
	return func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path != "/token" {
			fmt.Fprint(w, `{"access_token": "redirected"}`)
			return
		}
		w.Header().Set("Location", "/other")
		w.WriteHeader(status)
		fmt.Fprint(w, body)
	}
}

// TestRefresh checks that Envoy always has an unexpired token, however the endpoint states the lifetime.
func TestRefresh(t *testing.T) {
	for _, tt := range []struct {
		name     string
		lifetime time.Duration
	}{{"expires_in", time.Second}, {"expires_in", time.Hour}, {"exp", time.Minute}, {"unknown", assumedLifetime}} {
		synctest.Test(t, func(t *testing.T) {
			b := newBed(t)
			expirations := map[string]time.Time{}
			b.endpoint = func(w http.ResponseWriter, r *http.Request) {
				if r.FormValue("client_secret") != "CANARY1" || r.FormValue("scope") != "a b" || r.FormValue("audience") != "pay" {
					w.WriteHeader(http.StatusUnauthorized) // Basic authentication is not supported
					return
				}
				expires := time.Now().Add(tt.lifetime)
				token, more := fmt.Sprint(len(expirations)), ""
				switch tt.name {
				case "expires_in":
					more = fmt.Sprint(`, "expires_in": `, tt.lifetime.Seconds())
				case "exp":
					token += "." + base64.RawURLEncoding.EncodeToString(fmt.Appendf(nil, `{"exp": %d}`, expires.Unix())) + ".x"
				}
				expirations["Bearer "+token] = expires
				fmt.Fprintf(w, `{"access_token": %q, "token_type": "bearer"%s}`, token, more)
			}
			envoy := b.subscribe("first")
			b.list("a", oauth(1, "first"))
			for range 60 {
				b.change(tt.lifetime/20, func() {
					if token := envoy.secret(); !time.Now().Before(expirations[token]) || len(expirations) > 10 {
						t.Fatalf("%+v: at %v, Envoy has the token %q of %v", tt, time.Now(), token, expirations)
					}
				})
			}
		})
	}
}

func TestTokenEndpointFails(t *testing.T) {
	for problem, bad := range map[string]http.HandlerFunc{
		"status 500":           respond(500, "CANARY1"),
		"error invalid_client": respond(401, `{"error": "invalid_client", "error_description": "CANARY1"}`),
		"status 400; check":    respond(400, `{"error": "CANARY1"}`),
		"not followed":         respond(307, ""),
		"no access token":      respond(200, "<html>CANARY1"),
		"type DPoP":            respond(200, `{"access_token": "x", "token_type": "dpop"}`),
		"type MAC":             respond(200, `{"access_token": "x", "token_type": "mac"}`),
		"type PoP":             respond(200, `{"access_token": "x", "token_type": "pop"}`),
		"type N_A":             respond(200, `{"access_token": "x", "token_type": "N_A"}`),
		"status 429":           respond(429, "CANARY1"),
		"sent in a header":     respond(200, `{"access_token": "x\r\ny: z"}`),
		"already expired":      respond(200, `{"access_token": "x", "expires_in": -1}`),
	} {
		synctest.Test(t, func(t *testing.T) {
			b := newBed(t)
			good := respond(200, `{"access_token": "good", "expires_in": 100}`)
			b.endpoint = good
			envoy := b.subscribe("first")
			b.list("a", oauth(1, "first"))
			b.change(80*time.Second, func() { b.endpoint = bad })
			b.want(envoy, "Bearer good")
			b.wantStatus(1, problem)
			b.pass(19 * time.Second)
			b.want(envoy, "")
			b.wantStatus(0, problem)
			b.change(maxRetry, func() { b.endpoint = good })
			b.want(envoy, "Bearer good")
			b.wantStatus(1, "")
		})
	}
}

func TestOAuthRotation(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		b := newBed(t)
		b.endpoint = func(w http.ResponseWriter, r *http.Request) {
			_, secret, _ := r.BasicAuth()
			if secret != "CANARY1" && secret != "CANARY3" {
				w.WriteHeader(http.StatusUnauthorized)
			}
			fmt.Fprintf(w, `{"access_token": %q, "expires_in": 100}`, strings.TrimPrefix(secret, "CANARY"))
		}
		first := b.subscribe("first")
		b.list("a", oauth(1, "first"))
		b.list("a", oauth(2, "first"))
		b.want(first, "Bearer 1")
		b.wantStatus(1, "status 401")
		b.list("a", oauth(3, "first"))
		b.want(first, "Bearer 3")

		// The previous token must not reach the destinations of another binding.
		b.list("a", oauth(4, "second"))
		b.want(b.subscribe("second"), "")
		b.want(first, "")
	})
}

func TestVendorTokenTypes(t *testing.T) {
	for _, name := range []string{"BearerToken", "bearer", "JWT", "access_token", ""} {
		synctest.Test(t, func(t *testing.T) {
			b := newBed(t)
			b.endpoint = respond(200, fmt.Sprintf(`{"access_token": "x", "token_type": %q, "expires_in": "1799"}`, name))
			envoy := b.subscribe("first")
			b.list("a", oauth(1, "first"))
			b.want(envoy, "Bearer x")
			if got, want := time.Until(b.Status()[0].Expires), 1799*time.Second-maxMargin; got != want {
				t.Errorf("a token of the type %q is used for %v, want %v", name, got, want)
			}
		})
	}
}

// TestRetryAfter checks that nothing shortens a pause: neither the search for an authentication method nor a new secret.
func TestRetryAfter(t *testing.T) {
	for _, tt := range []struct {
		status int
		header string
		pause  time.Duration
	}{{429, "60", time.Minute}, {503, "Sat, 01 Jan 2000 00:02:00 GMT", 2 * time.Minute}, {429, "86400", 5 * time.Minute}} {
		synctest.Test(t, func(t *testing.T) {
			b, requests := newBed(t), 0
			b.endpoint = func(w http.ResponseWriter, _ *http.Request) {
				if requests++; requests == 1 {
					w.Header().Set("Retry-After", tt.header)
					w.WriteHeader(tt.status)
				}
				fmt.Fprint(w, `{"access_token": "x"}`)
			}
			envoy := b.subscribe("first")
			b.list("a", oauth(1, "first"))
			b.pass(time.Second)
			b.list("a", oauth(2, "first"))
			b.pass(tt.pause - 2*time.Second)
			b.want(envoy, "")
			b.wantStatus(0, fmt.Sprintf("status %d, so the agent waits for %v", tt.status, tt.pause))
			b.pass(time.Second + tt.pause/20)
			b.want(envoy, "Bearer x")
			b.wantStatus(2, "")
		})
	}
}
