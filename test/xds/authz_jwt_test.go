package xds_test

import (
	"crypto"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/base64"
	"encoding/json"
	"fmt"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestClaimsThatFitNoHeader checks that a forwarded claim cannot truncate its header or inject another
// header.
func TestClaimsThatFitNoHeader(t *testing.T) {
	one := newSigner(t, "one")
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), xdstest.TokenConfig(newEcho(t), xdstest.Provider("one", one.jwks()), xdstest.Provider("two", one.jwks())))
	svid := p.svid(t, id("shop/web"))
	request := func(sub string) answer {
		return orders.raw(8080, svid, "GET / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nAuthorization: Bearer "+one.token(t, claims("sub", sub), nil)+"\r\n\r\n")
	}
	orders.until(func() bool { return request("alice").receivedHeader("x-user") == "alice" })
	for _, sub := range []string{"admin\x00x", "x\r\nx-role: admin", "x\nx-role: admin", "admin\rx"} {
		if a := request(sub); a.status != http.StatusServiceUnavailable {
			t.Errorf("the subject %q: status %d, want 503\n%s", sub, a.status, a.body)
		}
	}
}

// TestTokens checks which requests are allowed with a user, allowed without a user, or denied. It covers an
// unknown issuer (ISTIO-2021-001), and forged, malformed or oversized JWTs (CVE-2016-9122, CVE-2025-30204,
// CVE-2024-28180).
func TestTokens(t *testing.T) {
	one, two, other := newSigner(t, "one"), newSigner(t, "two"), newSigner(t, "one")
	idp := newExternalServer(t, "two.example", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.Host != "two.example" || r.URL.Path != "/keys" {
			http.NotFound(w, r)
			return
		}
		fmt.Fprint(w, two.jwks())
	}))
	second := xdstest.Provider("two", "")
	second.InlineKeys, second.KeysURI, second.CA, second.KeepToken = "", "https://two.example/keys", idp.ca, true
	p := newPKI(t)
	c := newControl(t, p)
	c.set("i-shop-orders", idp.endpoints(xds.JWKSCluster("two")))
	orders := newProxy(t, p, c, xdstest.TokenConfig(newEcho(t), xdstest.Provider("one", one.jwks()), second))
	good := one.token(t, claims(), nil)
	bob := two.token(t, claims("iss", "https://two.example", "sub", "bob"), nil)
	svid := p.svid(t, id("shop/web"))
	request := func(path string, headers ...string) answer {
		return orders.raw(8080, svid, "GET "+path+" HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\n"+strings.Join(append(headers, "\r\n"), "\r\n"))
	}
	orders.until(func() bool { return request("/", "Authorization: Bearer "+bob).status == 200 })

	const nobody, denied = "", "denied"
	auth := func(values ...string) (out []string) {
		for _, v := range values {
			out = append(out, "Authorization: "+v)
		}
		return out
	}
	bearer := func(payload any, header map[string]any) []string {
		return auth("Bearer " + one.token(t, payload, header))
	}
	for name, tt := range map[string]struct {
		headers []string
		want    string // the expected user
	}{
		"no token":                       {nil, nobody},
		"basic":                          {auth("Basic YTpi"), nobody},
		"empty":                          {auth(""), nobody},
		"a cookie":                       {[]string{"Cookie: access_token=" + good}, nobody},
		"another header":                 {[]string{"Proxy-Authorization: Bearer " + good}, nobody},
		"forged claim":                   {[]string{"X-User: admin"}, nobody},
		"forged claim, twice":            {[]string{"X-User: admin", "x-USER: root"}, nobody},
		"removed by Connection header":   {append(auth("Bearer "+good), "Connection: authorization"), nobody},
		"token of one":                   {auth("Bearer " + good), "alice"},
		"token of two":                   {auth("Bearer " + bob), "bob"},
		"token of two, forged claim":     {append(auth("Bearer "+bob), "X-User: admin"), "bob"},
		"space after the token":          {auth("Bearer " + good + "  "), "alice"},
		"no kid":                         {bearer(claims(), map[string]any{"kid": ""}), "alice"},
		"lower case":                     {auth("bearer " + good), "alice"},
		"upper case":                     {auth("BEARER " + good), "alice"},
		"mixed case, token of two":       {auth("beaRER " + bob), "bob"},
		"three spaces":                   {auth("Bearer   " + good), "alice"},
		"a tab":                          {auth("Bearer\t" + good), denied},
		"another scheme ending with er":  {auth("Order " + good), nobody},
		"scheme without a token":         {auth("Bearer"), denied},
		"a longer scheme":                {auth("BearerX " + good), denied},
		"two tokens, joined by a tilde":  {auth("Bearer " + good + "~" + bob), denied},
		"padding":                        {auth("Bearer " + good + "=="), denied},
		"text after the token":           {auth("Bearer " + good + " x"), denied},
		"opaque":                         {auth("Bearer abc"), denied},
		"three opaque parts":             {auth("Bearer a.b.c"), denied},
		"encrypted":                      {auth("Bearer a.b.c.d.e"), denied},
		"two headers":                    {auth("Bearer "+good, "Bearer "+bob), denied},
		"the same header twice":          {auth("Bearer "+good, "Bearer "+good), denied},
		"a good and a bad one":           {auth("Bearer "+good, "Bearer x"), denied},
		"basic, then bearer":             {auth("Basic YTpi", "Bearer "+good), denied},
		"bearer, then basic":             {auth("Bearer "+good, "Basic YTpi"), denied},
		"comma-joined":                   {auth("Bearer " + good + ", Bearer " + bob), denied},
		"basic, comma":                   {auth("Basic x, Bearer " + good), denied},
		"bearer within basic":            {auth("Basic Bearer " + good), denied},
		"alg none":                       {bearer(claims(), map[string]any{"alg": "none"}), denied},
		"HS256 with the public key":      {bearer(claims(), map[string]any{"alg": "HS256"}), denied},
		"unknown kid":                    {bearer(claims(), map[string]any{"kid": "x"}), denied},
		"key of another signer":          {auth("Bearer " + other.token(t, claims(), nil)), denied},
		"issuer two with the key of one": {bearer(claims("iss", "https://two.example"), nil), denied},
		"unknown issuer":                 {bearer(claims("iss", "https://evil.example"), nil), denied},
		"no issuer":                      {bearer(claims("iss", nil), nil), denied},
		"no expiry":                      {bearer(claims("exp", nil), nil), denied},
		"expired":                        {bearer(claims("exp", time.Now().Add(-330*time.Second).Unix()), nil), denied},
		"expired, within the skew":       {bearer(claims("exp", time.Now().Unix()-90), nil), "alice"},
		"expiry as a string":             {bearer(claims("exp", "9999999999"), nil), denied},
		"negative expiry":                {bearer(claims("exp", -1), nil), denied},
		"not yet valid":                  {bearer(claims("nbf", time.Now().Add(time.Hour).Unix()), nil), denied},
		"another audience":               {bearer(claims("aud", "payments"), nil), denied},
		"no audience":                    {bearer(claims("aud", nil), nil), denied},
		"one of its audiences":           {bearer(claims("aud", []string{"x", "orders"}), nil), "alice"},
		"subject as an object":           {bearer(claims("sub", map[string]any{"a": 1}), nil), denied},
		"a line break in a claim":        {bearer(claims("sub", "a\r\nX-Admin: 1"), nil), denied},
		"duplicate claim":                {bearer(`{"iss":"https://one.example","aud":"orders","exp":9999999999,"sub":"alice","sub":"admin"}`, nil), denied},
		"truncated signature":            {auth("Bearer " + good[:len(good)-8]), denied},
		"larger than the header limit":   {bearer(claims("x", strings.Repeat("a", 1<<20)), nil), denied},
		"large":                          {bearer(claims("x", strings.Repeat("a", 20<<10)), nil), "alice"},
		"unknown critical header":        {bearer(claims(), map[string]any{"crit": []string{"x"}, "x": 1}), "alice"}, // Envoy ignores crit, which only an issuer can set
	} {
		t.Run(name, func(t *testing.T) {
			got := request("/", tt.headers...)
			if tt.want == denied {
				if got.status < 400 {
					t.Errorf("passed as %q: %+v", got.receivedHeader("X-User"), got)
				}
				if audience := strings.HasSuffix(name, "audience"); audience != (got.status == 403) {
					t.Errorf("status %d", got.status)
				}
				return
			}
			if got.status != 200 || got.receivedHeader("X-User") != tt.want || strings.Contains(got.body, "X-Admin") {
				t.Errorf("want user %q, got %+v", tt.want, got)
			}
			keeps := tt.want == "bob" || tt.want == nobody && !strings.Contains(got.receivedHeader("Authorization"), "earer") && got.receivedHeader("Authorization") != ""
			if (got.receivedHeader("Authorization") != "") != keeps {
				t.Errorf("the application received Authorization %.40q", got.receivedHeader("Authorization"))
			}
		})
	}
	if got := request("/?access_token=" + good); got.status != 200 || got.receivedHeader("X-User") != nobody {
		t.Errorf("token in the query: %+v", got)
	}
}

// TestKeysAway checks that if a provider's keys cannot be fetched or come from the wrong server, only
// requests with that provider's JWTs are denied. It covers CVE-2026-31837 and redirects (CVE-2022-29153).
func TestKeysAway(t *testing.T) {
	one, two := newSigner(t, "one"), newSigner(t, "two")
	serve := http.HandlerFunc(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, two.jwks()) })
	good, impostor, wrong := newExternalServer(t, "two.example", serve), newExternalServer(t, "two.example", serve), newExternalServer(t, "evil.example", serve)
	redirect := newExternalServer(t, "two.example", http.RedirectHandler("https://"+good.addr.String()+"/keys", http.StatusFound))
	for name, tt := range map[string]struct {
		server externalServer
		ca     string
		port   uint16
	}{
		"nobody listens": {good, good.ca, 1},
		"another CA":     {impostor, good.ca, impostor.addr.Port()},
		"public roots":   {good, "", good.addr.Port()},
		"another name":   {wrong, wrong.ca, wrong.addr.Port()},
		"a redirect":     {redirect, redirect.ca, redirect.addr.Port()},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPKI(t)
			c := newControl(t, p)
			away := xdstest.Provider("two", "")
			away.InlineKeys, away.KeysURI, away.CA = "", "https://two.example/keys", tt.ca
			tt.server.addr = netip.AddrPortFrom(tt.server.addr.Addr(), tt.port)
			c.set("i-shop-orders", tt.server.endpoints(xds.JWKSCluster("two")))
			orders := newProxy(t, p, c, xdstest.TokenConfig(newEcho(t), xdstest.Provider("one", one.jwks()), away))
			svid := p.svid(t, id("shop/web"))
			ask := func(token string) answer {
				return orders.raw(8080, svid, "GET / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\n"+token+"\r\n")
			}
			for range 2 {
				if got := ask("Authorization: Bearer " + two.token(t, claims("iss", "https://two.example"), nil) + "\r\n"); got.status != 401 {
					t.Errorf("token of the provider without keys: %+v", got)
				}
			}
			if got := ask("Authorization: Bearer " + one.token(t, claims(), nil) + "\r\n"); got.status != 200 || got.receivedHeader("X-User") != "alice" {
				t.Errorf("token of another provider: %+v", got)
			}
			if got := ask(""); got.status != 200 {
				t.Errorf("no token: %+v", got)
			}
		})
	}
}

// TestShadowProvider checks that a provider used only by shadow rules never denies a request or changes what
// the application receives.
func TestShadowProvider(t *testing.T) {
	one := newSigner(t, "one")
	shadow := xdstest.Provider("one", one.jwks())
	shadow.Enforced = false
	conf := xdstest.TokenConfig(newEcho(t), shadow, xds.Provider{})
	conf.Providers = conf.Providers[:1]
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf)
	svid := p.svid(t, id("shop/web"))
	for _, token := range []string{"Bearer " + one.token(t, claims(), nil), "Bearer x", "bearer x", "Bearer a, Bearer b"} {
		got := orders.raw(8080, svid, "GET / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nX-User: admin\r\nAuthorization: "+token+"\r\n\r\n")
		if got.status != 200 || got.receivedHeader("Authorization") != token || got.receivedHeader("X-User") != "" {
			t.Errorf("%.20s: %+v", token, got)
		}
	}
}

// TestNoTokensYet checks that all requests are denied while the resource that verifies JWTs is missing.
func TestNoTokensYet(t *testing.T) {
	one := newSigner(t, "one")
	conf := xdstest.TokenConfig(newEcho(t), xdstest.Provider("one", one.jwks()), xds.Provider{})
	conf.Providers = conf.Providers[:1]
	p := newPKI(t)
	c := newControl(t, p)
	orders := newProxy(t, p, c, conf, xds.TokensName("shop/orders", "http"))
	svid := p.svid(t, id("shop/web"))
	ask := func(headers string) int {
		return orders.raw(8080, svid, "GET / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\n"+headers+"\r\n").status
	}
	token := "Authorization: Bearer " + one.token(t, claims(), nil) + "\r\n"
	for _, headers := range []string{"", token} {
		if got := ask(headers); got != 403 {
			t.Errorf("%.30q: %d", headers, got)
		}
	}
	orders.apply(without(orders.build(conf), nil)...)
	for _, headers := range []string{"", token} {
		if got := ask(headers); got != 200 {
			t.Errorf("%.30q: %d", headers, got)
		}
	}
}

// TestKeyTypes verifies JWTs with every signature algorithm that providers use. Like a real provider's key
// set, the test's key set also contains unrelated keys.
func TestKeyTypes(t *testing.T) {
	rsaKey := newSigner(t, "rsa").key
	type keyed struct {
		jwk  string
		sign func(digest func(crypto.Hash) []byte) ([]byte, error)
	}
	b64 := base64.RawURLEncoding.EncodeToString
	ofRSA := func(hash crypto.Hash, opts crypto.SignerOpts) keyed {
		return keyed{
			fmt.Sprintf(`"kty":"RSA","use":"sig","x5t":"AAAA","x5c":["MIIB"],"n":%q,"e":"AQAB"`, b64(rsaKey.N.Bytes())),
			func(digest func(crypto.Hash) []byte) ([]byte, error) {
				return rsaKey.Sign(rand.Reader, digest(hash), opts)
			},
		}
	}
	ofEC := func(hash crypto.Hash, curve elliptic.Curve, size int) keyed {
		key, err := ecdsa.GenerateKey(curve, rand.Reader)
		check(t, err)
		point, err := key.PublicKey.Bytes()
		check(t, err)
		return keyed{
			fmt.Sprintf(`"kty":"EC","use":"sig","crv":%q,"x":%q,"y":%q`, curve.Params().Name, b64(point[1:1+size]), b64(point[1+size:])),
			func(digest func(crypto.Hash) []byte) ([]byte, error) {
				r, s, err := ecdsa.Sign(rand.Reader, key, digest(hash))
				if err != nil {
					return nil, err
				}
				return append(r.FillBytes(make([]byte, size)), s.FillBytes(make([]byte, size))...), nil
			},
		}
	}
	pss := func(hash crypto.Hash) keyed {
		return ofRSA(hash, &rsa.PSSOptions{SaltLength: rsa.PSSSaltLengthEqualsHash, Hash: hash})
	}
	keys := map[string]keyed{
		"RS256": ofRSA(crypto.SHA256, crypto.SHA256), "RS384": ofRSA(crypto.SHA384, crypto.SHA384), "RS512": ofRSA(crypto.SHA512, crypto.SHA512),
		"PS256": pss(crypto.SHA256), "PS384": pss(crypto.SHA384), "PS512": pss(crypto.SHA512),
		"ES256": ofEC(crypto.SHA256, elliptic.P256(), 32), "ES384": ofEC(crypto.SHA384, elliptic.P384(), 48), "ES512": ofEC(crypto.SHA512, elliptic.P521(), 66),
	}
	set := []string{ // encryption keys
		fmt.Sprintf(`{"kid":"enc","kty":"RSA","use":"enc","alg":"RSA-OAEP","n":%q,"e":"AQAB"}`, b64(rsaKey.N.Bytes())),
		`{"kid":"x","kty":"OKP","use":"enc","crv":"X25519","alg":"ECDH-ES","x":"3p7bfXt9wbTTW2HC7OQ1Nz-DQ8hbeGdNrfx-FG-IK08"}`,
	}
	for alg, k := range keys {
		set = append(set, fmt.Sprintf(`{"kid":%q,"alg":%q,%s}`, alg, alg, k.jwk))
	}
	one := xdstest.Provider("one", `{"keys":[`+strings.Join(set, ",")+`]}`)
	conf := xdstest.TokenConfig(newEcho(t), one, xds.Provider{})
	conf.Providers = conf.Providers[:1]
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), conf)
	svid := p.svid(t, id("shop/web"))
	now := time.Now()
	for alg, k := range keys {
		payload, err := json.Marshal(claims("iat", nil, "exp", float64(now.Add(time.Hour).UnixMilli())/1000, "nbf", float64(now.UnixMilli())/1000))
		check(t, err)
		signed := b64(fmt.Appendf(nil, `{"alg":%q,"kid":%q,"typ":"at+jwt"}`, alg, alg)) + "." + b64(payload)
		signature, err := k.sign(func(h crypto.Hash) []byte {
			d := h.New()
			d.Write([]byte(signed))
			return d.Sum(nil)
		})
		check(t, err)
		token := signed + "." + b64(signature)
		got := orders.raw(8080, svid, "GET / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nAuthorization: Bearer "+token+"\r\n\r\n")
		if got.status != 200 || got.receivedHeader("X-User") != "alice" {
			t.Errorf("%s: %+v", alg, got)
		}
	}
}
