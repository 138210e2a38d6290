package xds_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/sha256"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/json"
	"encoding/pem"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	publicGateway = "edge/public"
	wikiHost      = "wiki.corp.example" // requires a user
	blogHost      = "blog.corp.example" // accepts anonymous requests
	limitedHost   = "limited.corp.example"
	loginHost     = "login.corp.example"
	tunnelHost    = "wiki.wiki.mesh"
	storeHost     = "store.example" // has a certificate of its own

	httpsPort, proxiedPort, balancedPort, plainPort = 8443, 8444, 8445, 8480
)

// publicMesh is a gateway, the proxy of a service behind it, and the agent's portal.
type publicMesh struct {
	*proxy // the gateway
	wiki   *proxy
	key    *ecdsa.PrivateKey
	ended  []xds.EndedLogin
}

// publicApp echoes the request's headers. Its query can set the status and headers of the response.
func publicApp(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Upgrade") != "" {
		if len(r.Header.Values("Sec-WebSocket-Key")) != 1 { // as every WebSocket server does
			w.WriteHeader(http.StatusBadRequest)
			return
		}
		c, rw, _ := http.NewResponseController(w).Hijack()
		defer c.Close()
		io.WriteString(c, "HTTP/1.1 101 Switching Protocols\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\r\n")
		io.Copy(c, rw)
		return
	}
	io.Copy(io.Discard, r.Body)
	for name, values := range r.URL.Query() {
		w.Header()[name] = values
	}
	if r.URL.Query().Has("forbidden") {
		w.WriteHeader(http.StatusForbidden)
	}
	echo().ServeHTTP(w, r)
}

func servePublicApp(t *testing.T, network, address string) string {
	t.Helper()
	l, err := net.Listen(network, address)
	check(t, err)
	srv := &http.Server{Handler: http.HandlerFunc(publicApp), ReadHeaderTimeout: patience}
	go srv.Serve(l)
	t.Cleanup(func() { srv.Close() })
	return l.Addr().String()
}

func sitePaths(patterns ...string) (out []xds.Path) {
	for _, p := range patterns {
		out = append(out, xds.Path{Value: p, Kind: xds.Pattern})
	}
	return out
}

func publicHosts(port uint32, hosts ...string) (out []xds.PublicHost) {
	for _, h := range hosts {
		out = append(out, xds.PublicHost{Host: h, Port: port, PublicPort: 443})
	}
	return out
}

// publicConfig returns a gateway's configuration. Its backend wiki/ungranted has no destination.
func publicConfig() *xds.Config {
	users, anyone := []xds.Backend{{Service: "wiki/wiki", Port: "http", Weight: 1}}, []xds.Backend{{Service: "wiki/wiki", Port: "http", Weight: 1, Anonymous: true}}
	ungranted := xds.Backend{Service: "wiki/ungranted", Port: "http", Weight: 1}
	cors := &xds.CORS{Origins: []string{"https://app.example"}, Methods: []string{"GET", "POST"}, Credentials: true, MaxAge: time.Minute}
	all := []xds.SiteRule{{Backends: anyone}}
	return &xds.Config{
		TrustDomain: td, Workload: publicGateway, ID: id(publicGateway), MaxConnectionAge: 30 * time.Minute,
		Destinations: []xds.Destination{{
			Service: "wiki/wiki", Port: "http", ID: id("wiki/wiki"), Protocol: xds.HTTP, Host: "wiki.wiki.mesh", PortNumber: 8080, Upgrades: []string{"websocket"},
		}, {
			Service: "wiki/wiki", Port: "pg", ID: id("wiki/wiki"), Protocol: xds.TCP, Host: tunnelHost, PortNumber: 5432,
		}},
		Gateway: &xds.Gateway{Ingress: &xds.GatewayIngress{
			Ports:    []xds.PublicPort{{Port: httpsPort}, {Port: proxiedPort, ProxyProtocol: true}, {Port: balancedPort, TrustedHops: 1}},
			HTTPPort: plainPort, ACMEThumbprint: "thumb-print",
			Certificates: []xds.PublicCertificate{
				{Name: "credential/corp", Port: httpsPort, Hosts: []string{"*.corp.example"}, Ready: true},
				{Name: "acme/" + storeHost, Port: httpsPort, Hosts: []string{storeHost}},
				{Name: "acme/new.corp.example", Port: httpsPort, Hosts: []string{"new.corp.example"}},
				{Name: "credential/corp", Port: proxiedPort, Hosts: []string{"proxied.corp.example"}, Ready: true},
				{Name: "credential/corp", Port: balancedPort, Hosts: []string{"balanced.corp.example"}, Ready: true},
			},
			Tunnels: []xds.Tunnel{{Service: "wiki/wiki", Port: "pg"}},
			Login:   &xds.GatewayLogin{Provider: "one", PublicHost: xds.PublicHost{Host: loginHost, Port: httpsPort, PublicPort: 4443}},
			Sites: []xds.Site{
				{Route: "wiki/wiki", Hosts: publicHosts(httpsPort, wikiHost), CORS: cors, Rules: []xds.SiteRule{
					{Paths: sitePaths("/ungranted"), Backends: []xds.Backend{ungranted}},
					{Paths: sitePaths("/canary"), Backends: []xds.Backend{anyone[0], ungranted}},
					{Paths: sitePaths("/old"), Redirect: &xds.Redirect{Path: "/new", Status: 302}},
					{Backends: users},
				}},
				{Route: "wiki/blog", Hosts: publicHosts(httpsPort, blogHost, storeHost), Rules: []xds.SiteRule{
					{Paths: sitePaths("/old/**"), Redirect: &xds.Redirect{Path: "/new", Status: 301}},
					{Paths: sitePaths("/moved"), Redirect: &xds.Redirect{Host: "other.example", Port: 443, Status: 307}},
					{Paths: sitePaths("/upload", "/users/*/avatar"), Methods: []string{"POST", "PUT"}, Backends: anyone, MaxBodyBytes: 1000},
					{
						Headers: []xds.Header{{Name: "x-beta", Values: []string{"a.b", "yes"}}}, Backends: anyone,
						RequestHeaders:  xds.HeaderChanges{Set: map[string]string{"x-tier": "100% %PROTOCOL%"}, Remove: []string{"x-beta"}},
						ResponseHeaders: xds.HeaderChanges{Add: map[string]string{"x-served": "beta"}},
					},
					{Methods: []string{"GET", "HEAD", "POST"}, Backends: anyone},
				}},
				{Route: "wiki/limited", Hosts: publicHosts(httpsPort, limitedHost), CORS: cors, RequestsPerMinute: 1, Rules: []xds.SiteRule{
					{Paths: sitePaths("/own"), Backends: anyone, RequestsPerMinute: 1}, all[0],
				}},
				{Route: "wiki/proxied", Hosts: publicHosts(proxiedPort, "proxied.corp.example"), Rules: all},
				{Route: "wiki/balanced", Hosts: publicHosts(balancedPort, "balanced.corp.example"), Rules: all},
			},
		}},
	}
}

// newPublicMesh starts a gateway with the given configuration, and a service that denies only PATCH and /secret.
func newPublicMesh(t *testing.T, p *pki, c *control, conf *xds.Config) *publicMesh {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	point, err := key.PublicKey.Bytes()
	check(t, err)
	b64 := base64.RawURLEncoding.EncodeToString
	conf.LoginKeys = fmt.Sprintf(`{"keys":[{"kty":"EC","crv":"P-256","alg":"ES256","kid":"k","x":%q,"y":%q}]}`, b64(point[1:33]), b64(point[33:]))
	if conf.Providers == nil {
		conf.Providers = []xds.Provider{provider("one", `{"keys":[]}`)}
	}
	conf.Providers[0].Headers = nil

	dir, err := os.MkdirTemp("", "zt")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	c.transparent, c.portal = true, servePublicApp(t, "unix", filepath.Join(dir, "portal"))

	hosts := []string{wikiHost, blogHost, storeHost, limitedHost, "proxied.corp.example", "balanced.corp.example"}
	gateway := xds.Callers{IDs: []string{conf.ID}}
	m := &publicMesh{key: key}
	m.wiki = newProxy(t, p, c, &xds.Config{
		TrustDomain: td, Workload: "wiki/wiki", ID: id("wiki/wiki"), MaxConnectionAge: 30 * time.Minute, LoginKeys: conf.LoginKeys, Providers: conf.Providers,
		AccessLog: conf.AccessLog,
		Inbound: []xds.Inbound{{
			Name: "http", Port: 8080, Target: servePublicApp(t, "tcp", "127.0.0.1:0"), Protocol: xds.HTTP, Upgrades: []string{"websocket"},
			Hosts: []string{"wiki.wiki.mesh"}, ListedHosts: hosts, Gate: []xds.GateEntry{{ID: conf.ID, Key: "zt.gateway"}},
			Entrances: []xds.Entrance{{Gateway: publicGateway, IDs: gateway.IDs, Hosts: hosts, LoginProvider: "one"}},
			Rules: []xds.Rule{
				{Grant: "wiki/all", Callers: gateway, Conditions: xds.Conditions{Except: []xds.Except{{Methods: []string{"PATCH"}}}}, Paths: sitePaths("/", "/canary", "/own", "/upload", "/users/**")},
				{Grant: "wiki/sockets", Callers: gateway, Upgrades: []string{"websocket"}},
			},
		}, {
			Name: "pg", Port: 5432, Target: newTCPApp(t).target, Protocol: xds.TCP, Gate: []xds.GateEntry{{ID: conf.ID, Key: "zt.tunnels"}},
			Entrances:   []xds.Entrance{{Gateway: publicGateway, IDs: gateway.IDs, Hosts: []string{tunnelHost}, LoginProvider: "one"}},
			TunnelRules: []xds.Rule{{Grant: "wiki/tunnels", Callers: gateway, Conditions: xds.Conditions{Users: &xds.Users{Provider: "one"}}}},
		}},
	})
	for _, d := range conf.Destinations {
		c.set("i-edge-public", xds.Endpoints(d.Cluster(), []xds.Endpoint{{Address: m.wiki.in.Address, Port: d.PortNumber}}))
	}
	c.set("i-edge-public", publicSecret(t, "credential/corp", 1))
	m.proxy = newProxy(t, p, c, conf)
	m.until(func() bool { return m.send(http.MethodGet, blogHost, "/").status == http.StatusOK })
	return m
}

// publicSecret returns a self-signed certificate with the given serial number.
func publicSecret(t *testing.T, name string, serial int64) *xds.Resource {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{SerialNumber: big.NewInt(serial), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour), DNSNames: []string{"any.example"}}
	der, err := x509.CreateCertificate(rand.Reader, template, template, &key.PublicKey, key)
	check(t, err)
	secret, err := x509.MarshalPKCS8PrivateKey(key)
	check(t, err)
	return xds.PublicSecret(name, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: secret}))
}

// update applies the gateway's current configuration and ended logins.
func (m *publicMesh) update() {
	m.t.Helper()
	m.apply(m.build(m.conf).WithEndedLogins(xds.EndedLogins(publicGateway, m.ended)).All()...)
}

// acceptLogins sends an empty list of ended logins, and waits until the gateway uses it.
func (m *publicMesh) acceptLogins() {
	m.t.Helper()
	m.update()
	m.until(func() bool {
		return m.send("GET", wikiHost, "/", "Cookie", m.cookie(wikiHost, "alice")).status == http.StatusOK
	})
}

// token returns a user's login token for a host, modified by the name and value pairs in edit.
func (m *publicMesh) token(host, user string, edit ...any) string {
	payload, err := json.Marshal(claims(append([]any{
		"iss", logintoken.Issuer("one"), "aud", logintoken.Audience(publicGateway, host), "sub", user, logintoken.SequenceClaim, 1000,
		logintoken.UserClaim, logintoken.UserKey(publicGateway, "one", user), logintoken.SessionClaim, logintoken.SessionKey(publicGateway, "one", user),
	}, edit...)...))
	check(m.t, err)
	b64 := base64.RawURLEncoding.EncodeToString
	signed := b64([]byte(`{"alg":"ES256","kid":"k"}`)) + "." + b64(payload)
	sum := sha256.Sum256([]byte(signed))
	r, s, err := ecdsa.Sign(rand.Reader, m.key, sum[:])
	check(m.t, err)
	return signed + "." + b64(slices.Concat(r.FillBytes(make([]byte, 32)), s.FillBytes(make([]byte, 32))))
}

func (m *publicMesh) cookie(host, user string, edit ...any) string {
	return logintoken.Cookie + "=" + m.token(host, user, edit...)
}

// connect opens a TLS connection to a public port, after sending the preamble.
func (m *publicMesh) connect(port uint32, sni, preamble string, alpn ...string) (*tls.Conn, error) {
	raw, err := net.DialTimeout("tcp", m.address(port), patience)
	if err != nil {
		return nil, err
	}
	m.t.Cleanup(func() { raw.Close() })
	raw.SetDeadline(time.Now().Add(patience))
	io.WriteString(raw, preamble)
	c := tls.Client(raw, &tls.Config{InsecureSkipVerify: true, ServerName: sni, NextProtos: alpn})
	return c, c.Handshake()
}

// publicRequest returns an HTTP/1.1 request without a body. The headers are pairs of names and values.
func publicRequest(method, host, path string, headers ...string) string {
	text := method + " " + path + " HTTP/1.1\r\nHost: " + host + "\r\n"
	for i := 0; i < len(headers); i += 2 {
		text += headers[i] + ": " + headers[i+1] + "\r\n"
	}
	return text + "\r\n"
}

// send sends a publicRequest on a new connection that uses the wildcard certificate.
func (m *publicMesh) send(method, host, path string, headers ...string) answer {
	return m.sendTo(httpsPort, wikiHost, "", publicRequest(method, host, path, headers...))
}

func (m *publicMesh) sendTo(port uint32, sni, preamble, request string) answer {
	c, err := m.connect(port, sni, preamble)
	if err != nil {
		return answer{}
	}
	defer c.Close()
	return exchange(c, request)
}

// sendHTTP2 is like send, but uses HTTP/2 and has a body.
func (m *publicMesh) sendHTTP2(method, host, path string, body io.Reader, headers ...string) answer {
	m.t.Helper()
	tr := &http.Transport{ForceAttemptHTTP2: true, DialTLSContext: func(context.Context, string, string) (net.Conn, error) {
		return m.connect(httpsPort, wikiHost, "", "h2")
	}}
	defer tr.CloseIdleConnections()
	r, err := http.NewRequestWithContext(m.t.Context(), method, "https://"+host+path, body)
	check(m.t, err)
	for i := 0; i < len(headers); i += 2 {
		r.Header.Add(headers[i], headers[i+1])
	}
	resp, err := tr.RoundTrip(r)
	check(m.t, err)
	defer resp.Body.Close()
	text, err := io.ReadAll(resp.Body)
	check(m.t, err)
	return answer{resp.StatusCode, resp.Header.Get(xds.ReasonHeader), string(text), resp.Header}
}

// expect checks a response's status, and pairs of header names and values. A name that starts with
// ">" is a header that the application received. A value may be empty, or end with "..." to match any rest.
func (a answer) expect(t *testing.T, status int, headers ...string) answer {
	t.Helper()
	if a.status != status || a.reason != "" {
		t.Errorf("got status %d and reason %q, want %d and none: %v\n%s", a.status, a.reason, status, a.header, a.body)
		return a
	}
	for i := 0; i < len(headers); i += 2 {
		got, want := strings.Join(a.header.Values(headers[i]), "|"), headers[i+1]
		if name, received := strings.CutPrefix(headers[i], ">"); received {
			got = a.receivedHeader(name)
		}
		if prefix, open := strings.CutSuffix(want, "..."); got != want && (!open || got == "" || !strings.HasPrefix(got, prefix)) {
			t.Errorf("header %s is %q, want %q", headers[i], got, want)
		}
	}
	return a
}
