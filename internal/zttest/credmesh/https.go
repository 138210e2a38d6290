package credmesh

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/trustfiles"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

// WorkloadWith is like Workload, with the given fields in YAML's flow style.
func WorkloadWith(fields string) string {
	return strings.Replace(Workload, "spec: {}", "spec: {"+fields+"}", 1)
}

// TLSServer is an external server with a certificate from a private CA.
type TLSServer struct {
	CA   *webca.CA
	Port int
}

// NewTLSServer starts a server on loopback whose certificate has the given names.
func NewTLSServer(t testing.TB, h http.HandlerFunc, names ...string) TLSServer {
	t.Helper()
	ca, s := webca.New(t), httptest.NewUnstartedServer(h)
	s.TLS = &tls.Config{Certificates: []tls.Certificate{ca.Issue(names...)}, MinVersion: tls.VersionTLS12}
	s.Config.ErrorLog = slog.NewLogLogger(slog.DiscardHandler, slog.LevelError) // some handshakes are supposed to fail
	s.StartTLS()
	t.Cleanup(s.Close)
	return TLSServer{ca, s.Listener.Addr().(*net.TCPAddr).Port}
}

// Service returns the documents that let web call the server. The hosts parameter is a YAML list, and the grant
// parameter holds further fields of the Grant's target. If withKey is false, the service has passthrough instead of a
// header Credential with the service's name.
func (s TLSServer) Service(name, hosts, grant string, withKey bool) string {
	spec, use := "", ""
	if withKey {
		spec, use = Document("Credential", name, "{hosts: "+hosts+", header: {name: authorization}}"), ", credential: "+name
	}
	return spec + Document("Service", name, fmt.Sprintf("{external: {hosts: %s, port: %d, tls: {ca: %q, passthrough: %t}%s}}", hosts, s.Port, s.CA.PEM(), !withKey, use)) +
		Document("Grant", name, "{from: {workloads: [web]}, to: {services: ["+name+"], "+grant+"}}") + Exception("reserved-address", name)
}

// URL returns the https:// URL of a host's root.
func (s TLSServer) URL(host string) string { return fmt.Sprintf("https://%s:%d/", host, s.Port) }

// TrustBundle returns the content of the agent's PEM bundle.
func (m *Mesh) TrustBundle() []byte {
	m.t.Helper()
	text, err := os.ReadFile(filepath.Join(m.Agent.DataDir+"-trust", trustfiles.Bundle))
	m.check(err)
	return text
}

// Trusting returns a copy of m with a new HTTP client that trusts only the given root certificates.
func (m *Mesh) Trusting(roots []byte, http2 bool) *Mesh {
	transport := &http.Transport{
		Proxy: http.ProxyURL(&url.URL{Scheme: "http", Host: m.ProxyAddress()}), MaxIdleConnsPerHost: 16, ForceAttemptHTTP2: http2,
		TLSClientConfig: &tls.Config{RootCAs: x509.NewCertPool(), MinVersion: tls.VersionTLS12},
	}
	transport.TLSClientConfig.RootCAs.AppendCertsFromPEM(roots)
	m.t.Cleanup(transport.CloseIdleConnections)
	out := *m
	out.Client = &http.Client{Timeout: mesh.Patience, Transport: transport, CheckRedirect: m.Client.CheckRedirect}
	return &out
}
