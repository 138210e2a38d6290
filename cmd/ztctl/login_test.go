package main

import (
	"bytes"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"encoding/json"
	"fmt"
	"io"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/app"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// loginProvider is an OpenID provider that authenticates every browser login as anna, without a login form. Like
// Google, it requires a client secret, and lists a device endpoint that the client may not use.
type loginProvider struct {
	*httptest.Server
	t     *testing.T
	key   *ecdsa.PrivateKey
	nonce string // nonce of the most recent login
}

func newLoginProvider(t *testing.T) *loginProvider {
	p := &loginProvider{t: t, key: must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))}
	mux := http.NewServeMux()
	mux.HandleFunc("/.well-known/openid-configuration", func(w http.ResponseWriter, _ *http.Request) {
		p.answer(w, map[string]any{
			"issuer": p.URL, "authorization_endpoint": p.URL + "/auth", "token_endpoint": p.URL + "/token", "device_authorization_endpoint": p.URL + "/device",
		})
	})
	mux.HandleFunc("/device", func(w http.ResponseWriter, _ *http.Request) {
		p.reject(w, http.StatusUnauthorized, "invalid_client", "Invalid client type.")
	})
	mux.HandleFunc("/auth", func(w http.ResponseWriter, r *http.Request) {
		p.nonce = r.FormValue("nonce")
		http.Redirect(w, r, r.FormValue("redirect_uri")+"?"+url.Values{"code": {"c"}, "state": {r.FormValue("state")}}.Encode(), http.StatusFound)
	})
	mux.HandleFunc("/token", func(w http.ResponseWriter, r *http.Request) {
		if r.FormValue("client_secret") != "public" {
			p.reject(w, http.StatusBadRequest, "invalid_request", "client_secret is missing.")
			return
		}
		p.answer(w, map[string]any{"access_token": "a", "id_token": p.token("anna", p.nonce)})
	})
	p.Server = httptest.NewServer(mux)
	t.Cleanup(p.Close)
	return p
}

func (p *loginProvider) answer(w http.ResponseWriter, v any) {
	w.Header().Set("Content-Type", "application/json")
	if err := json.NewEncoder(w).Encode(v); err != nil {
		p.t.Error(err)
	}
}

func (p *loginProvider) reject(w http.ResponseWriter, status int, code, description string) {
	w.Header().Set("Content-Type", "application/json")
	w.WriteHeader(status)
	p.answer(w, map[string]any{"error": code, "error_description": description})
}

func (p *loginProvider) token(subject, nonce string) string {
	return p.sign(map[string]any{"sub": subject, "nonce": nonce})
}

func (p *loginProvider) sign(claims map[string]any) string {
	signer := must(jose.NewSigner(jose.SigningKey{Algorithm: jose.ES256, Key: p.key}, nil))
	claims["iss"], claims["aud"], claims["exp"] = p.URL, "ztctl", time.Now().Add(time.Minute).Unix()
	return must(must(signer.Sign(must(json.Marshal(claims)))).CompactSerialize())
}

// spec returns a spec that allows the subjects anna and ci to log in.
func (p *loginProvider) spec() string {
	keys := must(json.Marshal(jose.JSONWebKeySet{Keys: []jose.JSONWebKey{{Key: p.key.Public()}}}))
	return fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec: {issuer: %q, audiences: [ztctl], loginClient: ztctl, loginClientSecret: public, jwks: {inline: '%s'}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: plain}
spec: {finding: plaintext-jwks, subject: corp, owner: test, reason: on this machine, until: "2100-01-01T00:00:00Z"}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec:
  trustDomain: shop.example
  adminLogins:
  - {users: {provider: corp, subjects: [anna]}, role: admin}
  - {users: {provider: corp, subjects: [ci]}, role: viewer}
`, p.URL, keys)
}

// TestLogin checks browser login, use and expiration of the credential, logout, and login with a JWT.
func TestLogin(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	m := mesh.New(t, mesh.Config{})
	p := newLoginProvider(t)
	m.Apply(p.spec())
	config := filepath.Join(t.TempDir(), "contexts.yaml")
	now := time.Now
	run := func(environ []string, in string, args ...string) (code int, stdout, stderr string) {
		t.Helper()
		var out, errs bytes.Buffer
		a := program{&app.App{In: strings.NewReader(in), Out: &out, Err: &errs, Now: func() time.Time { return now() }}}
		a.Browse = func(address string) error {
			go func() {
				resp, err := http.Get(address)
				if err != nil {
					t.Error(err)
					return
				}
				defer resp.Body.Close()
				_, _ = io.Copy(io.Discard, resp.Body)
			}()
			return nil
		}
		code = a.main(t.Context(), append(args, "--config", config), environ)
		return code, out.String(), errs.String()
	}
	step := func(want int, text string, environ []string, in string, args ...string) string {
		t.Helper()
		code, stdout, stderr := run(environ, in, args...)
		if code != want || !strings.Contains(stdout+stderr, text) {
			t.Fatalf("ztctl %v: exit code %d, want %d and %q\n%s%s", args, code, want, text, stdout, stderr)
		}
		return stdout
	}
	server, pin := m.Servers[0].Addresses().Admin, identity.PinOf(m.Roots()[0]).String()

	step(app.ExitError, `for your first login, run "ztctl login SERVER --pin PIN"`, nil, "", "login")
	step(app.ExitError, "this server and the join token or pin belong to different clusters", nil, "", "login", server, "--pin", strings.Repeat("ab", 32))
	step(app.ExitOK, "has the role admin until", nil, "", "login", server, "--pin", pin)
	if info := must(os.Stat(config)); info.Mode().Perm() != 0o600 {
		t.Errorf("the contexts file has mode %v", info.Mode())
	}
	step(app.ExitOK, "corp/anna", nil, "", "admin", "list")
	step(app.ExitOK, `"role": "admin"`, nil, "", "login", "-o", "json") // log in again with the servers saved in the context

	now = func() time.Time { return time.Now().Add(9 * time.Hour) }
	step(app.ExitError, "the login expired at", nil, "", "admin", "list")
	now = time.Now
	step(app.ExitOK, "logged out", nil, "", "logout")
	if list := step(app.ExitOK, "", nil, "", "context", "list", "-o", "json"); strings.Contains(list, "shop.example") {
		t.Errorf("after the logout there is a context: %s", list)
	}

	// A pipeline logs in with a JWT that it already has.
	step(app.ExitOK, "has the role viewer until", nil, p.token("ci", ""), "login", server, "--pin", pin, "--token-file", "-")
	step(app.ExitError, "the servers rejected the login", nil, p.token("eve", ""), "login", server, "--pin", pin, "--token-file", "-")
	if err := os.Remove(config); err != nil {
		t.Fatal(err)
	}
	environ := []string{"ZTCTL_SERVER=" + server, "ZTCTL_PIN=" + pin, "ZTCTL_TOKEN=" + p.token("ci", "")}
	step(app.ExitOK, "corp/ci", environ, "", "admin", "list")
	if _, err := os.Stat(config); err == nil {
		t.Error("a command with a token in its environment has saved a credential")
	}
}

// remoteBrowser collects the messages of a login without a display, and opens the URL that ztctl prints.
type remoteBrowser struct {
	t        *testing.T
	messages bytes.Buffer
}

var printedLoginURL = regexp.MustCompile(`in a browser: (\S+)`)

func (b *remoteBrowser) Write(message []byte) (int, error) {
	if m := printedLoginURL.FindSubmatch(message); m != nil {
		if resp, err := http.Get(string(m[1])); err != nil {
			b.t.Error(err)
		} else {
			resp.Body.Close()
		}
	}
	return b.messages.Write(message)
}

// TestLoginProviders logs in without a display at providers that behave like Google and Entra ID.
func TestLoginProviders(t *testing.T) {
	t.Setenv("XDG_CACHE_HOME", t.TempDir())
	m, p := mesh.New(t, mesh.Config{}), newLoginProvider(t)
	config, admin := filepath.Join(t.TempDir(), "contexts.yaml"), m.Contexts(m.Servers...)
	run := func(config, in string, args ...string) (code int, output string) {
		var out bytes.Buffer
		browser := &remoteBrowser{t: t}
		a := program{&app.App{In: strings.NewReader(in), Out: &out, Err: browser, Now: time.Now}}
		code = a.main(t.Context(), append(args, "--config", config), nil)
		return code, out.String() + browser.messages.String()
	}
	login := func(want int, text, in string, flags ...string) string {
		t.Helper()
		code, output := run(config, in, append([]string{"login", m.Servers[0].Addresses().Admin, "--pin", identity.PinOf(m.Roots()[0]).String()}, flags...)...)
		if code != want || !strings.Contains(output, text) {
			t.Fatalf("ztctl login %v: exit code %d, want %d and %q\n%s", flags, code, want, text, output)
		}
		return output
	}

	m.Apply(strings.Replace(p.spec(), "loginClientSecret: public, ", "", 1))
	login(app.ExitError, "set loginClientSecret", "", "--browser")
	m.Apply(p.spec())
	if output := login(app.ExitOK, "has the role admin", ""); !strings.Contains(output, "Invalid client type.") || !strings.Contains(output, "ssh -L") {
		t.Errorf("the fallback to the browser is not explained:\n%s", output)
	}
	if output := login(app.ExitOK, "has the role admin", "", "--browser"); strings.Contains(output, "Invalid client type.") {
		t.Errorf("--browser tried the device flow:\n%s", output)
	}
	login(app.ExitError, "ztctl login --browser", "", "--device")
	login(app.ExitError, "cannot be combined", "", "--device", "--browser")

	m.Apply(strings.Replace(p.spec(), "audiences:", "subjectClaim: oid, claims: [{name: groups, kind: list}], audiences:", 1) +
		"  - {users: {provider: corp, claims: {groups: [sre]}}, role: admin}\n")
	if code, output := run(config, "", "admin", "list"); code == app.ExitOK {
		t.Errorf("a login that is identified by sub has survived the change:\n%s", output)
	}
	// The overage comes first, because the log keeps only the first reason of similar rejections.
	overage := p.sign(map[string]any{"sub": "x", "oid": "6f1c2a9e-0000-4000-8000-000000000001", "_claim_names": map[string]any{"groups": "src1"}})
	login(app.ExitError, "group overage", overage, "--token-file", "-")
	m.Until("the log of rejected calls names the overage", func() bool {
		_, output := run(admin, "", "log", "refusals", "-o", "json")
		return strings.Contains(output, "(overage); use application roles")
	})
	login(app.ExitError, "rejected the login", p.sign(map[string]any{"sub": "anna"}), "--token-file", "-")
	login(app.ExitError, "rejected the login", p.sign(map[string]any{"sub": "anna", "oid": "eve"}), "--token-file", "-")

	login(app.ExitOK, "has the role admin", p.sign(map[string]any{"sub": "pairwise", "oid": "anna"}), "--token-file", "-")
	if code, output := run(config, "", "admin", "list"); code != app.ExitOK || !strings.Contains(output, "corp/anna") {
		t.Errorf("the login is not listed under its oid:\n%s", output)
	}
	counted := regexp.MustCompile(`[1-9] logins? match(es)? corp:anna\n`) // the earlier logins may not have been removed yet
	if code, output := run(admin, "", "block", "--user", "corp/anna", "--reason", "test"); code != app.ExitOK || !counted.MatchString(output) {
		t.Fatalf("ztctl block: exit code %d, want 0 and the number of logins\n%s", code, output)
	}
	if code, output := run(config, "", "admin", "list"); code == app.ExitOK {
		t.Errorf("a blocked user's login still works:\n%s", output)
	}
}
