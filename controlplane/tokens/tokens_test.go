package tokens_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"encoding/pem"
	"errors"
	"fmt"
	"log/slog"
	"net/http"
	"net/http/httptest"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/go-jose/go-jose/v4"
	"github.com/prometheus/client_golang/prometheus"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const issuer = "https://login.corp.example"

var now = time.Date(2026, 6, 1, 12, 0, 0, 0, time.UTC)

// signer is an identity provider's signing key.
type signer struct {
	alg jose.SignatureAlgorithm
	kid string
	key crypto.Signer
}

func newSigner(t *testing.T, alg jose.SignatureAlgorithm, kid string) signer {
	t.Helper()
	var key crypto.Signer
	var err error
	switch alg {
	case jose.RS256, jose.PS256:
		key, err = rsa.GenerateKey(rand.Reader, 2048)
	case jose.EdDSA:
		_, key, err = ed25519.GenerateKey(rand.Reader)
	default:
		key, err = ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	}
	if err != nil {
		t.Fatal(err)
	}
	return signer{alg, kid, key}
}

// sign signs a valid token after applying the changed claims. A nil value removes a claim.
func (s signer) sign(t *testing.T, changed map[string]any) string {
	t.Helper()
	claims := map[string]any{"iss": issuer, "aud": []string{"other", "ztmesh"}, "sub": "anna", "exp": now.Add(time.Minute).Unix(), "groups": []string{"sre"}}
	for k, v := range changed {
		if claims[k] = v; v == nil {
			delete(claims, k)
		}
	}
	payload, err := json.Marshal(claims)
	if err != nil {
		t.Fatal(err)
	}
	return signed(t, s.alg, s.kid, s.key, payload)
}

func signed(t *testing.T, alg jose.SignatureAlgorithm, kid string, key any, payload []byte) string {
	t.Helper()
	j, err := jose.NewSigner(jose.SigningKey{Algorithm: alg, Key: jose.JSONWebKey{Key: key, KeyID: kid}}, nil)
	if err != nil {
		t.Fatal(err)
	}
	jws, err := j.Sign(payload)
	if err != nil {
		t.Fatal(err)
	}
	out, err := jws.CompactSerialize()
	if err != nil {
		t.Fatal(err)
	}
	return out
}

func jwks(t *testing.T, signers ...signer) string {
	t.Helper()
	var set jose.JSONWebKeySet
	for _, s := range signers {
		set.Keys = append(set.Keys, jose.JSONWebKey{Key: s.key.Public(), KeyID: s.kid, Use: "sig"})
	}
	out, err := json.Marshal(set)
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

// index returns a policy index for a provider with the given keys (in YAML) and any additional documents.
func index(t *testing.T, keys string, more ...string) *policy.Index {
	t.Helper()
	text := fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: %s
  audiences: [ztmesh]
  jwks: %s
  claims: [{name: groups, kind: list}]
`, issuer, keys)
	docs, problems := spec.Parse([]spec.File{{Content: []byte(strings.Join(append([]string{text}, more...), "---\n"))}})
	if len(problems) > 0 {
		t.Fatal(problems)
	}
	return policy.New("shop.example", docs)
}

func inline(keys string) string { return fmt.Sprintf("{inline: '%s'}", keys) }

// newVerifier returns a Verifier whose clock is *at.
func newVerifier(at *time.Time) *tokens.Verifier {
	return tokens.New(tokens.Config{
		Logger: slog.New(slog.DiscardHandler), Now: func() time.Time { return *at }, Metrics: prometheus.NewRegistry(),
	})
}

// TestAlgorithms checks that tokens are accepted for each type of public key, and that the user is extracted
// in the same way as for grants.
func TestAlgorithms(t *testing.T) {
	at := now
	v := newVerifier(&at)
	for _, alg := range []jose.SignatureAlgorithm{jose.RS256, jose.PS256, jose.ES256, jose.EdDSA} {
		s := newSigner(t, alg, "k1")
		ix := index(t, inline(jwks(t, newSigner(t, jose.ES256, "k0"), s)))
		got, err := v.Verify(t.Context(), ix, s.sign(t, nil))
		if err != nil {
			t.Errorf("%s: %v", alg, err)
			continue
		}
		if want := now.Add(90 * time.Second); !got.Expires.Equal(want) {
			t.Errorf("it expires at %s, not %s", got.Expires, want)
		}
		for group, matches := range map[string]bool{"sre": true, "dev": false} {
			users := &ztv1.Users{Provider: "corp", Claims: map[string]*ztv1.Strings{"groups": {Values: []string{group}}}}
			if why := ix.UnmetBy(got.Token, users, now); (why == nil) != matches {
				t.Errorf("users of the group %s: %q", group, why)
			}
		}
	}
}

// TestBlockedUser checks that a blocked user matches no Users until the Block expires.
func TestBlockedUser(t *testing.T) {
	at := now
	s := newSigner(t, jose.ES256, "k1")
	ix := index(t, inline(jwks(t, s)), `apiVersion: ztmesh.dev/v1alpha1
kind: Block
metadata: {namespace: mesh, name: anna}
spec: {users: {provider: corp, subjects: [anna]}, reason: left, until: "2026-06-01T13:00:00Z"}
`)
	for subject, want := range map[string]string{"anna": "blocked by mesh/anna", "ben": ""} {
		got, err := newVerifier(&at).Verify(t.Context(), ix, s.sign(t, map[string]any{"sub": subject}))
		if err != nil {
			t.Fatal(err)
		}
		users := &ztv1.Users{Provider: "corp"}
		if why := strings.Join(ix.UnmetBy(got.Token, users, now), ""); why != want {
			t.Errorf("%s: %q", subject, why)
		}
		if why := ix.UnmetBy(got.Token, users, now.Add(time.Hour)); why != nil {
			t.Errorf("%s after the end of the block: %q", subject, why)
		}
	}
}

// TestInvalidTokens checks tokens that the provider did not issue, or issued for another purpose.
func TestInvalidTokens(t *testing.T) {
	at := now
	s := newSigner(t, jose.ES256, "k1")
	keys := jwks(t, s)
	ix := index(t, inline(keys))
	one := s.sign(t, nil)
	parts := strings.Split(one, ".")
	unsigned := "eyJhbGciOiJub25lIn0." + parts[1] + "."
	public, err := json.Marshal(s.key.Public())
	if err != nil {
		t.Fatal(err)
	}
	for what, c := range map[string]struct{ token, why string }{
		"valid":                 {one, ""},
		"within the clock skew": {s.sign(t, map[string]any{"exp": now.Add(-29 * time.Second).Unix()}), ""},
		"expired":               {s.sign(t, map[string]any{"exp": now.Add(-31 * time.Second).Unix()}), "expired"},
		"no exp":                {s.sign(t, map[string]any{"exp": nil}), "the exp claim is missing"},
		"not valid yet":         {s.sign(t, map[string]any{"nbf": now.Add(time.Minute).Unix()}), "not valid yet"},
		"other audience":        {s.sign(t, map[string]any{"aud": "shop"}), "audience"},
		"no audience":           {s.sign(t, map[string]any{"aud": nil}), "audience"},
		"other issuer":          {s.sign(t, map[string]any{"iss": issuer + "/"}), "no identity provider has the issuer"},
		"other key":             {newSigner(t, jose.ES256, "k1").sign(t, nil), "none of the provider's keys verifies the signature"},
		"unknown kid":           {signer{s.alg, "k2", s.key}.sign(t, nil), "none of the provider's keys verifies the signature"},
		"unsigned":              {unsigned, "not a JWT with a public-key signature"},
		"signed by public key":  {signed(t, jose.HS256, "k1", public, []byte(`{}`)), "not a JWT with a public-key signature"},
		"other claims":          {parts[0] + "." + strings.Split(s.sign(t, map[string]any{"sub": "ben"}), ".")[1] + "." + parts[2], "none of the provider's keys verifies the signature"},
		"sub is a number":       {s.sign(t, map[string]any{"sub": 7}), "claims"},
		"no token":              {"x", "not a JWT"},
	} {
		_, err := newVerifier(&at).Verify(t.Context(), ix, c.token)
		if c.why == "" && err != nil || c.why != "" && (err == nil || !strings.Contains(err.Error(), c.why)) {
			t.Errorf("%s: %v", what, err)
		}
	}
}

// provider is an HTTPS server that serves an identity provider's keys.
type provider struct {
	*httptest.Server
	answer atomic.Pointer[http.HandlerFunc]
	asked  atomic.Int32
}

func newProvider(t *testing.T) *provider {
	p := &provider{}
	p.Server = httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		p.asked.Add(1)
		(*p.answer.Load())(w, r)
	}))
	p.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, 0)
	p.StartTLS()
	t.Cleanup(p.Close)
	return p
}

func (p *provider) serve(f http.HandlerFunc) { p.answer.Store(&f) }

func (p *provider) serveText(s string) {
	p.serve(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, s) })
}

// source returns the YAML that points to the provider's keys.
func (p *provider) source() string {
	ca := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: p.Certificate().Raw})
	return fmt.Sprintf("{uri: '%s/keys', ca: %q}", p.URL, ca)
}

const exception = `apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: login}
spec: {finding: reserved-address, subject: corp, peers: [127.0.0.0/8], reason: test, owner: test, until: "2027-01-01T00:00:00Z"}
`

// TestFetchedKeys checks that keys are fetched for the first token, after the cache expires, and for an
// unknown key, but not for every token with an unknown key. While the provider is down, the cached keys
// remain in use.
func TestFetchedKeys(t *testing.T) {
	p := newProvider(t)
	first, second := newSigner(t, jose.ES256, "k1"), newSigner(t, jose.ES256, "k2")
	ix := index(t, p.source(), exception)
	at := now
	v := newVerifier(&at)
	step := func(what string, s signer, valid bool, asked int32) {
		t.Helper()
		_, err := v.Verify(t.Context(), ix, s.sign(t, map[string]any{"exp": at.Add(time.Minute).Unix()}))
		if (err == nil) != valid {
			t.Errorf("%s: %v", what, err)
		}
		if n := p.asked.Swap(0); n != asked {
			t.Errorf("%s: the provider was asked %d times, not %d", what, n, asked)
		}
	}
	p.serveText(jwks(t, first))
	step("first token", first, true, 1)
	step("second token", first, true, 0)
	step("unknown key right after a fetch", second, false, 0)
	at = at.Add(time.Minute)
	step("unknown key", second, false, 1)
	step("unknown key again", second, false, 0)
	p.serveText(jwks(t, second))
	at = at.Add(time.Minute)
	step("new key", second, true, 1)
	step("removed key", first, false, 0)
	p.serve(func(w http.ResponseWriter, _ *http.Request) { w.WriteHeader(http.StatusServiceUnavailable) })
	at = at.Add(time.Hour)
	step("provider down", second, true, 1)
	step("provider still down", second, true, 0)
	p.serve(func(w http.ResponseWriter, _ *http.Request) {
		w.Header().Set("Retry-After", "3600")
		w.WriteHeader(http.StatusTooManyRequests)
	})
	at = at.Add(time.Minute)
	step("provider asks for a pause", second, true, 1)
	p.serveText(jwks(t, first))
	at = at.Add(4 * time.Minute)
	step("during the pause", second, true, 0)
	at = at.Add(time.Minute)
	step("after the longest pause", first, true, 1)
}

// TestKeysNotFetched checks that invalid responses are rejected, and that connecting to a reserved address
// requires an Exception.
func TestKeysNotFetched(t *testing.T) {
	p := newProvider(t)
	s := newSigner(t, jose.ES256, "k1")
	keys := jwks(t, s)
	for what, c := range map[string]struct {
		answer http.HandlerFunc
		more   []string
		why    string
		asked  int32
	}{
		"reserved address": {func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, keys) }, nil, "a reserved address", 0},
		"redirect": {func(w http.ResponseWriter, r *http.Request) {
			if r.URL.Path == "/keys" {
				http.Redirect(w, r, "/elsewhere", http.StatusFound)
				return
			}
			fmt.Fprint(w, keys)
		}, []string{exception}, "302 Found", 1},
		"too long": {func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, keys, strings.Repeat(" ", 1<<20)) }, []string{exception}, "too large", 1},
		"no keys":  {func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, `{"keys": [{"kty": "oct", "k": "AAAA"}]}`) }, []string{exception}, "no public signing key", 1},
		"no JSON":  {func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, `<html>`) }, []string{exception}, "invalid JWK Set", 1},
	} {
		p.serve(c.answer)
		at := now
		_, err := newVerifier(&at).Verify(t.Context(), index(t, p.source(), c.more...), s.sign(t, nil))
		if !errors.Is(err, tokens.ErrNoKeys) || !strings.Contains(err.Error(), c.why) {
			t.Errorf("%s: %v", what, err)
		}
		if n := p.asked.Swap(0); n != c.asked {
			t.Errorf("%s: the provider was asked %d times, not %d", what, n, c.asked)
		}
	}
}
