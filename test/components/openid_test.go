//go:build components

package components_test

import (
	"context"
	"crypto/tls"
	"encoding/json"
	"fmt"
	"html"
	"io"
	"net/http"
	"net/http/cookiejar"
	"net/netip"
	"net/url"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// provider is the OpenID provider in tools/oidc. Its users are id1 and id2. Its clients, which are also the
// token audiences, are web and api.
type provider struct {
	t       *testing.T
	address string
	*zttest.Process

	Issuer                string `json:"issuer"`
	AuthorizationEndpoint string `json:"authorization_endpoint"`
	TokenEndpoint         string `json:"token_endpoint"`
	JWKSURI               string `json:"jwks_uri"`
}

// newProvider runs a provider and reads its metadata (OpenID Connect Discovery).
func newProvider(t *testing.T, address string) *provider {
	t.Helper()
	p := &provider{t: t, address: address, Process: start(t, "oidc", address)}
	waitListening(t, address)
	resp, err := http.Get("http://" + address + "/.well-known/openid-configuration")
	check(t, err)
	defer resp.Body.Close()
	check(t, json.NewDecoder(resp.Body).Decode(p))
	return p
}

// resolver resolves every name to one address.
type resolver struct{ address atomic.Value }

func (r *resolver) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{r.address.Load().(netip.Addr)}, nil
}

// tokens holds the tokens that a client receives after a login.
type tokens struct {
	ID     string `json:"id_token"`
	Access string `json:"access_token"` // opaque
}

// redirect is the address to which the provider redirects users. Nothing listens there.
const redirect = "http://localhost:9999/auth/callback"

// newBrowser returns an HTTP client that acts as a browser. It stops following redirects when the provider
// redirects back to the OAuth client.
func newBrowser(t *testing.T) *http.Client {
	t.Helper()
	jar, err := cookiejar.New(nil)
	check(t, err)
	return &http.Client{Jar: jar, Timeout: mesh.Patience, CheckRedirect: func(r *http.Request, _ []*http.Request) error {
		if r.URL.Query().Has("code") {
			return http.ErrUseLastResponse
		}
		return nil
	}}
}

// fillIn opens a login URL, submits the provider's login form, and returns the URL that the provider
// redirects to.
func (p *provider) fillIn(browser *http.Client, address, user string) *url.URL {
	t := p.t
	t.Helper()
	resp, err := browser.Get(address)
	check(t, err)
	page, err := io.ReadAll(resp.Body)
	resp.Body.Close()
	check(t, err)
	form := regexp.MustCompile(`(?s)<form method="POST" action="([^"]+)".*name="id" value="([^"]+)"`).FindSubmatch(page)
	if form == nil {
		t.Fatalf("the provider's page has no login form: %s\n%s", resp.Status, page)
	}
	host, _, _ := strings.Cut(p.address, ":")
	resp, err = browser.PostForm(strings.TrimSuffix(p.Issuer, "/")+html.UnescapeString(string(form[1])), url.Values{
		"id":       {html.UnescapeString(string(form[2]))},
		"username": {map[string]string{"id1": "test-user@" + host, "id2": "test-user2"}[user]},
		"password": {"verysecure"},
	})
	check(t, err)
	resp.Body.Close()
	back, err := resp.Location()
	check(t, err)
	return back
}

// login runs the authorization code flow (OpenID Connect Core, section 3.1) through the provider's login
// form. It acts as both the user's browser and the OAuth client.
func (p *provider) login(user, client string) tokens {
	t := p.t
	t.Helper()
	back := p.fillIn(newBrowser(t), p.AuthorizationEndpoint+"?"+url.Values{
		"client_id": {client}, "redirect_uri": {redirect}, "response_type": {"code"}, "scope": {"openid"}, "state": {"x"},
	}.Encode(), user)
	code := back.Query().Get("code")
	if code == "" || back.Query().Get("state") != "x" {
		t.Fatalf("after the login the provider redirected to %s, want a code and state=x", back)
	}

	req, err := http.NewRequestWithContext(t.Context(), http.MethodPost, p.TokenEndpoint, strings.NewReader(url.Values{
		"grant_type": {"authorization_code"}, "code": {code}, "redirect_uri": {redirect},
	}.Encode()))
	check(t, err)
	req.Header.Set("Content-Type", "application/x-www-form-urlencoded")
	req.SetBasicAuth(client, "secret")
	resp, err := http.DefaultClient.Do(req)
	check(t, err)
	defer resp.Body.Close()
	var out tokens
	check(t, json.NewDecoder(resp.Body).Decode(&out))
	if resp.StatusCode != http.StatusOK || strings.Count(out.ID, ".") != 2 || out.Access == "" {
		t.Fatalf("tokens: %s, %+v", resp.Status, out)
	}
	return out
}

// spec returns a spec that allows web to call orders on behalf of the provider's users, and that forwards the
// user's identity to orders.
func (p *provider) spec(app string) string {
	return fmt.Sprintf(`apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, target: %q, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: id1-reads}
spec: {from: {workloads: [web], users: {provider: corp, subjects: [id1]}}, to: {services: [orders], paths: [/orders/*]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: everybody-has-a-page}
spec:
  from: {workloads: [web], users: {provider: corp, claims: {client: [web]}, amr: [pwd], maxAge: 1h}}
  to: {services: [orders], paths: [/me]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: by-key-card}
spec: {from: {workloads: [web], users: {provider: corp, amr: [hwk]}}, to: {services: [orders], paths: [/vault]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: IdentityProvider
metadata: {namespace: mesh, name: corp}
spec:
  issuer: %q
  audiences: [web]
  jwks: {uri: %q}
  claims: [{name: client, path: [azp]}]
  forward: {headers: {x-user: sub, x-client: client}}
`, app, p.Issuer, p.JWKSURI) + openGrant
}

const openGrant = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: open}
spec: {from: {workloads: [web]}, to: {services: [orders], paths: [/open]}}
`

// exception returns a one-hour Exception that allows the provider to use a loopback address or plaintext,
// depending on finding.
func exception(finding, peers string) string {
	return fmt.Sprintf(`---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: mesh, name: %s}
spec: {finding: %[1]s, subject: corp%s, owner: test, reason: the provider is on this machine, until: %q}
`, finding, peers, inOneHour())
}

// bearer returns the name and value of an Authorization header for a token.
func bearer(token string) []string { return []string{"Authorization", "Bearer " + token} }

// TestOpenIDProvider checks grants for users who have logged in through a real provider. Requests from other
// users, and tokens for other audiences, must be denied. Signing keys come only from the URI in the spec, and
// remain valid while the provider is down.
func TestOpenIDProvider(t *testing.T) {
	t.Parallel()
	names := &resolver{}
	m := mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) {
		c.Resolution = controlplane.Resolution{Resolver: names, Interval: 100 * time.Millisecond}
	}})
	here := m.Loopback()
	names.address.Store(netip.MustParseAddr(here))
	op := newProvider(t, here+":9998")
	base := op.spec(newApp(t, m))

	// Plaintext JWKS URIs and reserved addresses are rejected when the spec is applied. A host name that
	// resolves to a reserved address is rejected each time it is resolved.
	_, err := m.Admin().Apply(t.Context(), &ztv1.ApplyRequest{Files: []*ztv1.File{{Name: "spec.yaml", Content: []byte(base)}}})
	for _, finding := range []string{"plaintext-jwks", "reserved-address"} {
		if status.Code(err) != codes.InvalidArgument || !strings.Contains(fmt.Sprint(status.Convert(err).Details()), finding) {
			t.Errorf("without an Exception %s: %v\n%v", finding, err, status.Convert(err).Details())
		}
	}
	base = strings.Replace(base, op.JWKSURI, "http://login.example:9998"+strings.TrimPrefix(op.JWKSURI, "http://"+op.address), 1)
	base += exception("plaintext-jwks", "")
	m.Apply(base)
	orders, web := m.Run("shop/orders"), newCaller(t, m, "shop/web")
	one, two := op.login("id1", "web"), op.login("id2", "web")
	m.Until("the address of the keys is refused", func() bool {
		return m.Servers[0].Metric("zt_controlplane_refused_addresses_total") > 0
	})
	if a := web.call("GET", "/orders/7", "", bearer(one.ID)...); a.status != 401 {
		t.Errorf("a token was used while the proxy had no keys: got %+v, want 401", a)
	}
	base += exception("reserved-address", ", peers: [127.0.0.0/8]")
	m.Apply(base)
	m.Until("the keys are there", func() bool { return web.call("GET", "/orders/7", "", bearer(one.ID)...).status == 200 })
	if n := stat(t, orders, "cluster.jwks/corp.upstream_rq_200"); n == 0 {
		t.Error("the proxy did not fetch the keys through the cluster jwks/corp")
	}

	op.verdicts(web, one, two)
	op.forwards(web, orders, m.Certificate("spiffe://shop.example/ns/shop/sa/web"), one, two)

	base = strings.Replace(base, "x-client: client}", "x-client: client}, token: true", 1)
	m.Apply(base)
	m.Until("the keys are there again", func() bool { return web.call("GET", "/orders/7", "", bearer(one.ID)...).status == 200 })
	if a := web.call("GET", "/orders/7", "", bearer(one.ID)...); a.got == nil || a.got.Header.Get("Authorization") != "Bearer "+one.ID {
		t.Errorf("the application should receive the token, got %+v", a)
	}
	op.outage(m, orders, base, one)
}

// verdicts checks which requests are allowed with each token.
func (p *provider) verdicts(web *caller, one, two tokens) {
	p.t.Helper()
	elsewhere := p.login("id1", "api")
	head, signature := one.ID[:strings.LastIndex(one.ID, ".")], one.ID[strings.LastIndex(one.ID, "."):]
	_, ofTwo, _ := strings.Cut(two.ID, ".")
	swapped := head[:strings.Index(head, ".")+1] + ofTwo[:strings.LastIndex(ofTwo, ".")] + signature
	const denied = "rbac_access_denied_matched_policy[default-deny]"
	for _, c := range []struct {
		who, path string
		headers   []string
		status    int
		reason    string // a prefix of the denial reason; empty for a 401
	}{
		{"who is granted it", "/orders/7", bearer(one.ID), 200, ""},
		{"who is granted it, another path", "/orders/7/items", bearer(one.ID), 403, denied},
		{"another user", "/orders/7", bearer(two.ID), 403, denied},
		{"nobody", "/orders/7", nil, 403, denied},
		{"a user of another client", "/orders/7", bearer(elsewhere.ID), 403, "jwt_authn_access_denied"},
		{"an access token", "/orders/7", bearer(one.Access), 401, ""},
		{"claims of another token", "/orders/7", bearer(swapped), 401, ""},
		{"no signature", "/orders/7", bearer(head + "."), 401, ""},
		{"a token in the query", "/orders/7?access_token=" + one.ID, nil, 403, denied},
		{"two tokens", "/orders/7", append(bearer(one.ID), bearer(two.ID)...), 401, ""},
		{"a claim, the login and its time", "/me", bearer(one.ID), 200, ""},
		{"the same of another user", "/me", bearer(two.ID), 200, ""},
		{"nobody", "/me", nil, 403, denied},
		{"a login of another kind", "/vault", bearer(one.ID), 403, denied},
		{"nobody", "/open", nil, 200, ""},
		{"a user", "/open", bearer(two.ID), 200, ""},
		{"a user of another client", "/open", bearer(elsewhere.ID), 403, "jwt_authn_access_denied"},
		{"an access token", "/open", bearer(one.Access), 401, ""},
	} {
		a := web.call("GET", c.path, "", c.headers...)
		if a.status != c.status || !strings.HasPrefix(a.reason, c.reason) || (a.got != nil) != (c.status == 200) {
			p.t.Errorf("%s at %s: %+v, want %d %s", c.who, c.path, a, c.status, c.reason)
		}
	}
}

// forwards checks that the application receives the user's identity only from its proxy, and never from
// forged headers. This must be true whether or not the caller uses a proxy.
func (p *provider) forwards(web *caller, orders *mesh.Instance, svid *tls.Certificate, one, two tokens) {
	p.t.Helper()
	forged := []string{"X-User", "root", "x-client", "root"}
	ways := map[string]func(path string, headers ...string) answer{
		"by its proxy":    func(path string, headers ...string) answer { return web.call("GET", path, "", headers...) },
		"without a proxy": func(path string, headers ...string) answer { return direct(orders, svid, path, headers...) },
	}
	for way, call := range ways {
		for _, c := range []struct {
			path         string
			headers      []string
			user, client []string
		}{
			{"/orders/7", bearer(one.ID), []string{"id1"}, []string{"web"}},
			{"/orders/7", append(bearer(one.ID), forged...), []string{"id1"}, []string{"web"}},
			{"/me", append(bearer(two.ID), forged...), []string{"id2"}, []string{"web"}},
			{"/open", nil, nil, nil},
			{"/open", forged, nil, nil},
			{"/open", append(forged, "Authorization", "Basic cm9vdDo="), nil, nil},
		} {
			a := call(c.path, c.headers...)
			if a.got == nil {
				p.t.Errorf("%s %s: %+v", way, c.path, a)
				continue
			}
			h := a.got.Header
			if !slices.Equal(h["X-User"], c.user) || !slices.Equal(h["X-Client"], c.client) {
				p.t.Errorf("%s %s with %v: the application got %v", way, c.path, c.headers, h)
			}
			if token := h.Get("Authorization"); strings.HasPrefix(token, "Bearer") {
				p.t.Errorf("%s %s: the application got the token", way, c.path)
			}
		}
	}
}

// outage checks that a proxy with cached signing keys keeps accepting tokens while the provider is down. A
// new proxy must reject tokens but serve all other requests. When the provider restarts with new keys, only
// the new keys must be accepted.
func (p *provider) outage(m *mesh.Mesh, orders *mesh.Instance, base string, one tokens) {
	p.t.Helper()
	svid := m.Certificate("spiffe://shop.example/ns/shop/sa/web")
	ask := func(in *mesh.Instance, path string, headers ...string) int {
		return direct(in, svid, path, headers...).status
	}
	p.Kill()
	if n := ask(orders, "/orders/7", bearer(one.ID)...); n != 200 {
		p.t.Errorf("provider down, proxy has the keys: got status %d, want 200", n)
	}
	m.Apply(base + strings.NewReplacer("name: open", "name: more", "/open", "/more").Replace(openGrant))
	if n := ask(orders, "/more"); n != 200 {
		p.t.Errorf("provider down, new grant without users: got status %d, want 200", n)
	}
	if n := ask(orders, "/orders/7", bearer(one.ID)...); n != 200 {
		p.t.Errorf("provider down, proxy has the keys, after an edit of a grant: got status %d, want 200", n)
	}
	fresh := m.Run("shop/orders")
	if n := ask(fresh, "/orders/7", bearer(one.ID)...); n != 401 {
		p.t.Errorf("provider down, new proxy without keys: got status %d for a token, want 401", n)
	}
	if n := ask(fresh, "/open"); n != 200 {
		p.t.Errorf("provider down, new proxy without keys: got status %d without a token, want 200", n)
	}
	m.Until("a proxy has failed to fetch the keys", func() bool {
		return stat(p.t, fresh, "cluster.jwks/corp.upstream_cx_connect_fail") > 0
	})
	back := newProvider(p.t, p.address)
	again := back.login("id1", "web")
	m.Until("a proxy has the new keys", func() bool { return ask(fresh, "/orders/7", bearer(again.ID)...) == 200 })
	if n := ask(fresh, "/orders/7", bearer(one.ID)...); n != 401 {
		p.t.Errorf("a token of the old key: got status %d, want 401", n)
	}
}

// direct calls orders with a workload certificate, bypassing the caller's proxy.
func direct(orders *mesh.Instance, svid *tls.Certificate, path string, headers ...string) answer {
	lines := make([]string, 0, len(headers)/2)
	for i := 0; i < len(headers); i += 2 {
		lines = append(lines, headers[i]+": "+headers[i+1])
	}
	a := orders.Raw(8080, svid, mesh.Request("GET", ordersHost, path, lines...))
	return read(a.Status, a.Reason, []byte(a.Body), nil)
}

// stat returns the value of an Envoy counter.
func stat(t *testing.T, in *mesh.Instance, name string) int {
	t.Helper()
	body, err := in.Get(t.Context(), "/stats?filter=^"+regexp.QuoteMeta(name)+"$")
	check(t, err)
	_, value, _ := strings.Cut(strings.TrimSpace(body), ": ")
	n, err := strconv.Atoi(value)
	if err != nil {
		t.Fatalf("statistic %s: %q", name, body)
	}
	return n
}
