package agent_test

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"crypto/x509/pkix"
	"encoding/base64"
	"encoding/pem"
	"fmt"
	"io"
	"log/slog"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// clientCertificate returns a self-signed client certificate followed by its key, and a line from the key's PEM text.
func clientCertificate(t *testing.T, name string, end time.Time) (value, keyLine string) {
	key := must(ecdsa.GenerateKey(elliptic.P384(), rand.Reader))(t)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: name}, NotBefore: end.Add(-24 * time.Hour), NotAfter: end,
		ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	chain := pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: must(x509.CreateCertificate(rand.Reader, template, template, key.Public(), key))(t)})
	private := string(pem.EncodeToMemory(&pem.Block{Type: "PRIVATE KEY", Bytes: must(x509.MarshalPKCS8PrivateKey(key))(t)}))
	return string(chain) + private, strings.Split(private, "\n")[2]
}

// TestClientCertificates follows a certificate that an HTTP service uses beside a header, and that a TCP service uses too.
// The server also accepts clients without a certificate, so only the proxy can keep such calls from succeeding.
func TestClientCertificates(t *testing.T) {
	t.Parallel()
	var anonymous atomic.Int64
	api := httptest.NewUnstartedServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if len(r.TLS.PeerCertificates) == 0 {
			anonymous.Add(1)
			return
		}
		fmt.Fprintf(w, "%s %s%s", r.TLS.PeerCertificates[0].Subject.CommonName, r.Header.Get("X-Key"), r.Header.Get("X-Ztmesh-Has-Certificate"))
	}))
	api.TLS, api.Config.ErrorLog = &tls.Config{ClientAuth: tls.RequestClientCert}, slog.NewLogLogger(slog.DiscardHandler, slog.LevelError)
	api.StartTLS()
	t.Cleanup(api.Close)
	settings := fmt.Sprintf("port: %d, tls: {ca: %q, clientCertificate: bank}", api.Listener.Addr().(*net.TCPAddr).Port,
		pem.EncodeToMemory(&pem.Block{Type: "CERTIFICATE", Bytes: api.Certificate().Raw}))
	documents := strings.Replace(credmesh.Workload, "{}", "{tcpCalls: [{service: queue, localPort: 16000}]}", 1) +
		credmesh.Document("Credential", "bank", "{hosts: [api.example.com, queue.example.com], clientCertificate: {}}") +
		credmesh.Document("Credential", "key", "{hosts: [api.example.com], header: {name: x-key}}") +
		credmesh.Document("Service", "api", "{external: {hosts: [api.example.com], credential: key, "+settings+"}}") +
		credmesh.Document("Service", "queue", "{external: {hosts: [queue.example.com], protocol: tcp, "+settings+"}}") +
		credmesh.Document("Grant", "all", "{from: {workloads: [web]}, to: {services: [api, queue]}}") +
		credmesh.Exception("reserved-address", "api") + credmesh.Exception("reserved-address", "queue")
	m := credmesh.New(t, "127.0.0.1", documents)
	m.Set("key", "token")
	m.StartAgent()
	overTCP := func() mesh.Answer {
		conn, err := net.DialTimeout("tcp", net.JoinHostPort(m.Agent.EgressAddress, "16000"), mesh.Patience)
		if err != nil {
			return mesh.Answer{Body: err.Error()}
		}
		defer conn.Close()
		check(t, conn.SetDeadline(time.Now().Add(mesh.Patience)))
		a, _ := mesh.Exchange(conn, mesh.Request("GET", "queue.example.com", "/"))
		return a
	}
	wantMissing := func() {
		t.Helper()
		m.Until("requests fail for lack of the certificate", func() bool {
			a := m.Call("GET", "http://api.example.com/")
			return a.Status == 503 && a.Reason == xds.ReasonCredentialMissing && strings.Contains(a.Body, "ztctl credential set shop/bank --cert")
		})
		m.Until("TCP connections are closed", func() bool { return overTCP().Status == 0 })
	}
	var keys []string
	rotate := func(name string, end time.Time) {
		t.Helper()
		value, key := clientCertificate(t, name, end)
		keys = append(keys, key)
		version := m.Set("bank", value)
		m.Until("requests have the certificate "+name, func() bool { return m.Call("GET", "http://api.example.com/").Body == name+" token" })
		m.Until("TCP connections have the certificate "+name, func() bool { return overTCP().Body == name+" " })
		m.Until("the server lists the version and the expiration", func() bool {
			resp, _ := m.Admin().ListCredentials(t.Context(), &ztv1.ListCredentialsRequest{Namespace: "shop", Name: "bank"})
			for _, c := range resp.GetCredentials() {
				return len(c.Holders) == 1 && c.Holders[0].Version == version && c.ExpiresAt.AsTime().Unix() == end.Unix() &&
					strings.Contains(c.Problem, "expires at") == (name == "expiring")
			}
			return false
		})
	}
	wantMissing()
	rotate("expiring", time.Now().Add(time.Hour))
	rotate("renewed", time.Now().Add(20*time.Hour))

	expired, _ := clientCertificate(t, "expired", time.Now().Add(-time.Minute))
	m.Until("the server rejects an expired certificate", func() bool {
		_, err := m.Admin().SetCredential(t.Context(), &ztv1.SetCredentialRequest{Credential: "shop/bank", Value: []byte(expired)})
		return err != nil && strings.Contains(err.Error(), "the certificate expired")
	})

	waitStored(t, m.Agent)
	admin := &http.Client{Transport: &http.Transport{DisableKeepAlives: true, DialContext: func(ctx context.Context, _, _ string) (net.Conn, error) {
		return new(net.Dialer).DialContext(ctx, "unix", must(agent.ReadStatus(m.Agent.DataDir, time.Now()))(t).AdminSocket)
	}}}
	dump := must(admin.Get("http://envoy/config_dump"))(t)
	defer dump.Body.Close()
	places := map[string]string{"the agent's log": m.AgentLog.String(), "the server's log": m.Log.String(), "the dump": string(must(io.ReadAll(dump.Body))(t))}
	for _, file := range must(os.ReadDir(m.Agent.DataDir))(t) {
		content, _ := os.ReadFile(filepath.Join(m.Agent.DataDir, file.Name())) // sockets cannot be read
		places[file.Name()] = string(content)
	}
	for place, text := range places {
		for _, key := range keys {
			for i := range 3 { // the alignments of base64
				if strings.Contains(text, key) || strings.Contains(text, base64.StdEncoding.EncodeToString([]byte(key[i:i+48]))) {
					t.Errorf("%s contains a private key", place)
				}
			}
		}
	}

	m.Apply(strings.NewReplacer("hosts: [api.example.com", "hosts: [new.example.com, api.example.com").Replace(documents))
	m.Set("key", "token")
	m.Until("the new host gets no certificate", func() bool {
		return strings.Contains(m.Call("GET", "http://new.example.com/").Body, "ztctl credential set shop/bank --cert")
	})
	wantRenewed := func() {
		t.Helper()
		m.Until("the earlier hosts get the certificate", func() bool {
			return m.Call("GET", "http://api.example.com/").Body == "renewed token" && overTCP().Body == "renewed "
		})
	}
	wantRenewed()
	m.Apply(strings.Replace(documents, "clientCertificate: {}", "clientCertificate: {}, source: {kubernetes: {cluster: east, secret: bank}}", 1))
	wantMissing() // the source has suspended the value
	m.Apply(documents)
	wantRenewed()
	if n := anonymous.Load(); n > 0 {
		t.Errorf("the server received %d requests without a certificate, want none", n)
	}
}
