package e2e_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/pem"
	"fmt"
	"math/big"
	"net"
	"net/http"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// fixedResolver resolves every name to one address.
type fixedResolver string

func (e fixedResolver) LookupNetIP(context.Context, string, string) ([]netip.Addr, error) {
	return []netip.Addr{netip.MustParseAddr(string(e))}, nil
}

// newExternalServer runs a TLS server outside the mesh, with a certificate for the given DNS name. The server
// responds with the request's host and TLS server name.
func newExternalServer(t *testing.T, address, name string) (port string, ca string) {
	t.Helper()
	key, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	check(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "test"}, DNSNames: []string{name},
		NotBefore: time.Now().Add(-time.Hour), NotAfter: time.Now().Add(24 * time.Hour),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageDigitalSignature | x509.KeyUsageCertSign,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageServerAuth},
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	check(t, err)
	l, err := net.Listen("tcp", net.JoinHostPort(address, "0"))
	check(t, err)
	srv := &http.Server{ReadHeaderTimeout: mesh.Patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprintf(w, "%s %s", r.Host, r.TLS.ServerName)
	})}
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = srv.Serve(tls.NewListener(l, &tls.Config{Certificates: []tls.Certificate{{Certificate: [][]byte{der}, PrivateKey: key}}}))
	}()
	t.Cleanup(func() { srv.Close(); <-done })
	_, port, err = net.SplitHostPort(l.Addr().String())
	check(t, err)
	return port, string(pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: der}))
}

const externalSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: web}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: cart}
spec: {}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Service
metadata: {namespace: bank, name: partner}
spec: {external: {hosts: [api.partner.example], port: %s, tls: {ca: %q}}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: bank, name: web-calls-partner}
spec: {from: {workloads: [web]}, to: {services: [partner], methods: [GET]}}
`

// TestExternal checks calls to an external service. Calls must use TLS to the declared host and are allowed
// only for callers with a grant. They must never reach a loopback address unless an Exception allows it.
func TestExternal(t *testing.T) {
	t.Parallel()
	clk := &clock{}
	address, release, err := mesh.ClaimLoopback()
	check(t, err)
	t.Cleanup(release)
	port, ca := newExternalServer(t, address, "api.partner.example")
	m := mesh.New(t, mesh.Config{Tune: func(c *controlplane.Config) {
		clk.tune(c)
		c.Resolution = controlplane.Resolution{Resolver: fixedResolver(address), Interval: 100 * time.Millisecond}
	}})
	base := fmt.Sprintf(externalSpec, port, ca)
	m.Apply(base)
	web, cart := m.Run("bank/web"), m.Run("bank/cart")
	client := &http.Client{Timeout: mesh.Patience, Transport: &http.Transport{DisableKeepAlives: true}}
	call := func(in *mesh.Instance, method, host string) mesh.Answer {
		t.Helper()
		a, err := in.Call(client, method, host, "/")
		check(t, err)
		return a
	}
	const partner = "api.partner.example"
	m.Until("the loopback address is refused", func() bool {
		return m.Servers[0].Metric("zt_controlplane_refused_addresses_total") > 0
	})
	if a := call(web, "GET", partner); a.Status != 503 {
		t.Errorf("a call to a loopback address without an Exception: got %+v, want 503", a)
	}
	exception := fmt.Sprintf(`---
apiVersion: ztmesh.dev/v1alpha1
kind: Exception
metadata: {namespace: bank, name: partner-is-here}
spec: {finding: reserved-address, subject: partner, peers: [127.0.0.0/8], owner: bank, reason: test, until: %q}
`, clk.now().Add(time.Hour).UTC().Format(time.RFC3339))
	m.Apply(base + exception)
	m.Until("the partner answers", func() bool { return call(web, "GET", partner).Status == 200 })
	if a := call(web, "GET", partner); a.Body != net.JoinHostPort(partner, port)+" "+partner {
		t.Errorf("the partner received the host and server name %q, want %s:%s %s", a.Body, partner, port, partner)
	}
	if a := call(web, "DELETE", partner); a.Status != 403 {
		t.Errorf("a method without a grant: got %+v, want 403", a)
	}
	for _, host := range []string{"other.partner.example", "partner.example", address} {
		if a := call(web, "GET", host); a.Status != 403 {
			t.Errorf("a call to the undeclared host %s: got %+v, want 403", host, a)
		}
	}
	if a := call(cart, "GET", partner); a.Status != 403 {
		t.Errorf("a caller without a grant: got %+v, want 403", a)
	}
	clusters, err := cart.Get(t.Context(), "/clusters")
	check(t, err)
	if strings.Contains(clusters, "ext/") {
		t.Errorf("the Envoy of a caller without a grant has a cluster for the partner:\n%s", clusters)
	}
	clk.advance(time.Hour)
	m.Until("the Exception has ended", func() bool { return call(web, "GET", partner).Status == 503 })
}
