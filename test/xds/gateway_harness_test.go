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
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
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
	} else if status, err := strconv.Atoi(r.URL.Query().Get("status")); err == nil {
		w.WriteHeader(status)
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
		conf.Providers = []xds.Provider{xdstest.Provider("one", `{"keys":[]}`)}
	}
	conf.Providers[0].Headers = nil

	dir, err := os.MkdirTemp("", "zt")
	check(t, err)
	t.Cleanup(func() { os.RemoveAll(dir) })
	c.transparent, c.portal = true, servePublicApp(t, "unix", filepath.Join(dir, "portal"))

	hosts := []string{xdstest.WikiHost, xdstest.BlogHost, xdstest.StoreHost, xdstest.LimitedHost, "proxied.corp.example", "balanced.corp.example"}
	gateway := xds.Callers{IDs: []string{conf.ID}}
	m := &publicMesh{key: key}
	m.wiki = newProxy(t, p, c, &xds.Config{
		TrustDomain: td, Workload: "wiki/wiki", ID: id("wiki/wiki"), MaxConnectionAge: 30 * time.Minute, LoginKeys: conf.LoginKeys, Providers: conf.Providers,
		AccessLog: conf.AccessLog, ForwardProxy: conf.ForwardProxy,
		Inbound: []xds.Inbound{{
			Name: "http", Port: 8080, Target: servePublicApp(t, "tcp", "127.0.0.1:0"), Protocol: xds.HTTP, Upgrades: []string{"websocket"},
			Hosts: []string{"wiki.wiki.mesh"}, ListedHosts: hosts, Gate: []xds.GateEntry{{ID: conf.ID, Key: "zt.gateway"}},
			Entrances: []xds.Entrance{{Gateway: xdstest.PublicGateway, IDs: gateway.IDs, Hosts: hosts, LoginProvider: "one", Anonymous: true}},
			Rules: []xds.Rule{
				{Grant: "wiki/all", Callers: gateway, Conditions: xds.Conditions{Except: []xds.Except{{Methods: []string{"PATCH"}}}}, Paths: xdstest.Patterns("/", "/canary", "/own", "/upload", "/users/**")},
				{Grant: "wiki/sockets", Callers: gateway, Upgrades: []string{"websocket"}},
			},
		}, {
			Name: "pg", Port: 5432, Target: newTCPApp(t).target, Protocol: xds.TCP, Gate: []xds.GateEntry{{ID: conf.ID, Key: "zt.tunnels"}},
			Entrances:   []xds.Entrance{{Gateway: xdstest.PublicGateway, IDs: gateway.IDs, Hosts: []string{xdstest.TunnelHost}, LoginProvider: "one"}},
			TunnelRules: []xds.Rule{{Grant: "wiki/tunnels", Callers: gateway, Conditions: xds.Conditions{Users: &xds.Users{Provider: "one"}}}},
		}},
	})
	c.set("i-edge-public", endpoints(conf, m.wiki.in.Address)...)
	c.set("i-edge-public", publicSecret(t, "credential/corp", 1))
	m.proxy = newProxy(t, p, c, conf)
	m.until(func() bool { return m.send(http.MethodGet, xdstest.BlogHost, "/").status == http.StatusOK })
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
	m.apply(m.build(m.conf).WithEndedLogins(xds.EndedLogins(xdstest.PublicGateway, m.ended)).All()...)
}

// acceptLogins sends an empty list of ended logins, and waits until the gateway uses it.
func (m *publicMesh) acceptLogins() {
	m.t.Helper()
	m.update()
	m.until(func() bool {
		return m.send("GET", xdstest.WikiHost, "/", "Cookie", m.cookie(xdstest.WikiHost, "alice")).status == http.StatusOK
	})
}

// token returns a user's login token for a host, modified by the name and value pairs in edit.
func (m *publicMesh) token(host, user string, edit ...any) string {
	payload, err := json.Marshal(claims(append([]any{
		"iss", logintoken.Issuer("one"), "aud", logintoken.Audience(xdstest.PublicGateway, host), "sub", user, logintoken.SequenceClaim, 1000,
		logintoken.UserClaim, logintoken.UserKey(xdstest.PublicGateway, "one", user), logintoken.SessionClaim, logintoken.SessionKey(xdstest.PublicGateway, "one", user),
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
	return m.sendTo(xdstest.HTTPSPort, xdstest.WikiHost, "", publicRequest(method, host, path, headers...))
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
		return m.connect(xdstest.HTTPSPort, xdstest.WikiHost, "", "h2")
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
