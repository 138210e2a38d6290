package oidcclient

import (
	"context"
	"encoding/base64"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"maps"
	"net/http"
	"strings"
	"sync/atomic"
	"testing"
	"time"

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

func document(issuer, token, more string) string {
	return fmt.Sprintf(`{"issuer": %q, "authorization_endpoint": "https://idp.example/auth?p=1", "token_endpoint": %q%s}`, issuer, token, more)
}

// offlineClient returns a client that sends no requests, and that accepts the signature "good".
func offlineClient() Client {
	return Client{
		Issuer: googleIssuer, ID: "edge", ClockSkew: 30 * time.Second, Now: func() time.Time { return time.Unix(epoch, 0) },
		Verify: func(_ context.Context, token string) error {
			if !strings.HasSuffix(token, ".good") {
				return errors.New("wrong signature")
			}
			return nil
		},
	}
}

func signed(payload []byte) string {
	return "e30." + base64.RawURLEncoding.EncodeToString(payload) + ".good"
}

// payload returns claims that both kinds of tokens need, with some changes. A nil value removes a claim.
func payload(changes ...claimSet) []byte {
	claims := claimSet{"iss": googleIssuer, "aud": "edge", "sub": "anna", "iat": epoch, "exp": epoch + 60}
	for _, change := range changes {
		maps.Copy(claims, change)
	}
	maps.DeleteFunc(claims, func(_ string, v any) bool { return v == nil })
	return must(json.Marshal(claims))
}

var (
	idClaims     = claimSet{"nonce": "n"}
	logoutClaims = claimSet{"jti": "j", "events": claimSet{logoutEvent: claimSet{}}}
)
