package controlplane_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/pem"
	"errors"
	"io"
	"math/big"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"slices"
	"testing"
	"time"

	"github.com/coreos/go-oidc/v3/oidc"
	"github.com/spiffe/go-spiffe/v2/bundle/spiffebundle"
	"github.com/spiffe/go-spiffe/v2/federation"
	"github.com/spiffe/go-spiffe/v2/spiffeid"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// issuingMesh is a Mesh document that sets the JWT-SVID issuer.
const issuingMesh = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: shop.example, jwtIssuer: "https://id.example/shop"}
`

func public(cfg *controlplane.Config) { cfg.PublicListen = "127.0.0.1:0" }

// TestFollowersHaveTime checks that a new root is not activated until consumers of the published bundle have
// had time to fetch it.
func TestFollowersHaveTime(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, public)
	c.changeCA("prepare", false)
	if done, affected := c.changeCA("activate", false); done || !slices.Equal(affected, []string{"federation partners"}) {
		t.Errorf("the new root signs: %v; affected: %q", done, affected)
	}
}

// TestPublicBundle fetches a server's published bundle with go-spiffe, which authenticates the endpoint by
// its SPIFFE ID.
func TestPublicBundle(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, public)
	td := spiffeid.RequireTrustDomainFromString(trustDomain)
	known := spiffebundle.FromX509Authorities(td, c.Roots())
	url := "https://" + c.Servers[0].Addresses().Public + "/bundle.json"
	fetch := func(id string) (*spiffebundle.Bundle, error) {
		return federation.FetchBundle(c.ctx(), td, url, federation.WithSPIFFEAuth(known, spiffeid.RequireFromPath(td, id)))
	}
	got, err := fetch("/ns/mesh/sa/bundle")
	c.check(err)
	if sequence, ok := got.SequenceNumber(); !ok || sequence == 0 || len(got.X509Authorities()) != 1 || !got.HasX509Authority(c.Roots()[0]) {
		t.Errorf("the bundle has the sequence %d and %d authorities, want the root", sequence, len(got.X509Authorities()))
	}
	if hint, _ := got.RefreshHint(); hint <= 0 {
		t.Errorf("the bundle is to be fetched every %s", hint)
	}
	if _, err := fetch("/ns/shop/sa/web"); err == nil {
		t.Error("the server passes as a workload")
	}
	c.Apply(shop) // changes no key
	ctx, stop := context.WithCancel(c.ctx())
	defer stop()
	w := &bundleWatcher{t: t, stop: stop}
	id := spiffeid.RequireFromPath(td, "/ns/mesh/sa/bundle")
	if err := federation.WatchBundle(ctx, td, url, w, federation.WithSPIFFEAuth(known, id)); !errors.Is(err, context.Canceled) {
		t.Error(err)
	}
	if w.bundle == nil || !w.bundle.Equal(got) {
		t.Error("the bundle differs after a change of the spec")
	}
}

// bundleWatcher stops watching after the first bundle.
type bundleWatcher struct {
	t      *testing.T
	stop   func()
	bundle *spiffebundle.Bundle
}

func (w *bundleWatcher) NextRefresh(hint time.Duration) time.Duration { return hint }

func (w *bundleWatcher) OnUpdate(b *spiffebundle.Bundle) { w.bundle = b; w.stop() }

func (w *bundleWatcher) OnError(err error) { w.t.Error(err); w.stop() }

// TestPublicPort checks that the public port presents the certificate from its configured files, picks up a
// replaced certificate, and rejects requests for unrelated endpoints.
func TestPublicPort(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	certificate, key := filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")
	roots := x509.NewCertPool()
	renew := func() *x509.Certificate {
		c, certPEM, keyPEM := webCertificate(t)
		for name, content := range map[string][]byte{certificate: certPEM, key: keyPEM} {
			if err := os.WriteFile(name, content, 0o600); err != nil {
				t.Fatal(err)
			}
		}
		roots.AddCert(c)
		return c
	}
	first := renew()
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		public(cfg)
		cfg.PublicCertificate, cfg.PublicKey = certificate, key
	})
	c.Apply(issuingMesh)
	client := &http.Client{Transport: &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}, DisableKeepAlives: true}}
	call := func(method, path, etag string) (*http.Response, string) {
		req, err := http.NewRequestWithContext(c.ctx(), method, "https://"+c.Servers[0].Addresses().Public+path, nil)
		c.check(err)
		req.Header.Set("If-None-Match", etag)
		resp, err := client.Do(req)
		c.check(err)
		defer resp.Body.Close()
		body, err := io.ReadAll(resp.Body)
		c.check(err)
		return resp, string(body)
	}
	for _, test := range []struct {
		method, path string
		want         int
	}{
		{"GET", "/bundle.json", 200},
		{"HEAD", "/bundle.json", 200},
		{"POST", "/bundle.json", 405},
		{"GET", "/shop/.well-known/openid-configuration", 200},
		{"GET", "/shop/keys.json", 200},
		{"GET", "/keys.json", 404},
		{"GET", "/", 404},
		{"GET", "/metrics", 404},
		{"GET", "/v1alpha1/status", 404},
	} {
		if resp, _ := call(test.method, test.path, ""); resp.StatusCode != test.want {
			t.Errorf("%s %s: %s, want %d", test.method, test.path, resp.Status, test.want)
		}
	}
	resp, _ := call("GET", "/bundle.json", "")
	if cached, body := call("GET", "/bundle.json", resp.Header.Get("ETag")); cached.StatusCode != 304 || body != "" {
		t.Errorf("an unchanged bundle is answered by %s", cached.Status)
	}
	shown := func() *x509.Certificate {
		resp, _ := call("GET", "/bundle.json", "")
		return resp.TLS.PeerCertificates[0]
	}
	if !shown().Equal(first) {
		t.Error("the port does not show the certificate in its file")
	}
	second := renew()
	if !shown().Equal(second) {
		t.Error("the port does not show the new certificate")
	}
	c.check(os.WriteFile(certificate, []byte("half"), 0o600))
	if !shown().Equal(second) {
		t.Error("the port does not keep its certificate while the file is broken")
	}
}

// TestOpenIDConnect verifies a JWT-SVID with go-oidc, which is given only the issuer and the audience.
func TestOpenIDConnect(t *testing.T) {
	t.Parallel()
	dir := t.TempDir()
	certificate, key := filepath.Join(dir, "tls.crt"), filepath.Join(dir, "tls.key")
	web, certPEM, keyPEM := webCertificate(t)
	if err := errors.Join(os.WriteFile(certificate, certPEM, 0o600), os.WriteFile(key, keyPEM, 0o600)); err != nil {
		t.Fatal(err)
	}
	c := newCluster(t, 1, func(cfg *controlplane.Config) {
		public(cfg)
		cfg.PublicCertificate, cfg.PublicKey = certificate, key
	})
	c.Apply(shop + issuingMesh)
	_, pair := c.enrol("shop/web")
	token := mesh.Retry(c.Mesh, "a JWT-SVID", func() (*ztv1.IssueJWTResponse, error) {
		return c.node(c.Servers[0], pair).IssueJWT(c.ctx(), &ztv1.IssueJWTRequest{Audiences: []string{"vault"}})
	}).Token

	roots := x509.NewCertPool()
	roots.AddCert(web)
	ctx := oidc.ClientContext(c.ctx(), &http.Client{Transport: &http.Transport{
		TLSClientConfig: &tls.Config{RootCAs: roots},
		DialContext: func(ctx context.Context, network, _ string) (net.Conn, error) { // id.example is the public port
			return (&net.Dialer{}).DialContext(ctx, network, c.Servers[0].Addresses().Public)
		},
	}})
	provider, err := oidc.NewProvider(ctx, "https://id.example/shop")
	c.check(err)
	got, err := provider.Verifier(&oidc.Config{ClientID: "vault"}).Verify(ctx, token)
	c.check(err)
	if want := identity.WorkloadID(trustDomain, "shop", "web"); got.Subject != want {
		t.Errorf("the token is for %s, want %s", got.Subject, want)
	}
	if _, err := provider.Verifier(&oidc.Config{ClientID: "other"}).Verify(ctx, token); err == nil {
		t.Error("the token is accepted by another audience")
	}
}

// webCertificate creates a self-signed certificate for 127.0.0.1 and id.example. It also returns the
// certificate and its key in PEM format.
func webCertificate(t *testing.T) (c *x509.Certificate, certPEM, keyPEM []byte) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{
		SerialNumber: big.NewInt(time.Now().UnixNano()), NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(time.Hour),
		IPAddresses: []net.IP{net.IPv4(127, 0, 0, 1)}, DNSNames: []string{"id.example"},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	keyDER, err := x509.MarshalPKCS8PrivateKey(key)
	if err != nil {
		t.Fatal(err)
	}
	if c, err = x509.ParseCertificate(der); err != nil {
		t.Fatal(err)
	}
	return c, pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}), pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: keyDER})
}
