package instanceca

import (
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"log/slog"
	"net"
	"path/filepath"
	"testing"
	"time"

	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	secretv3 "github.com/envoyproxy/go-control-plane/envoy/service/secret/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"

	"github.com/ztmesh/ztmesh/xds"
)

func check(t *testing.T, err error) {
	t.Helper()
	if err != nil {
		t.Fatal(err)
	}
}

// newServed returns a Manager that signs the given hosts, and a function that subscribes to a certificate as Envoy does.
func newServed(t *testing.T, hosts ...string) (*Manager, func(sni string) secretv3.SecretDiscoveryService_DeltaSecretsClient) {
	m := New(Config{Logger: slog.New(slog.DiscardHandler), Now: time.Now})
	ca, err := loadAuthority(filepath.Join(t.TempDir(), "ca.pem"), "shop/web", time.Now())
	check(t, err)
	m.ca, m.hosts = ca, hosts
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	server := grpc.NewServer(grpc.StreamInterceptor(m.Intercept))
	secretv3.RegisterSecretDiscoveryServiceServer(server, secretv3.UnimplementedSecretDiscoveryServiceServer{})
	go func() { _ = server.Serve(l) }()
	t.Cleanup(server.Stop)
	conn, err := grpc.NewClient(l.Addr().String(), grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(t, err)
	t.Cleanup(func() { conn.Close() })
	return m, func(sni string) secretv3.SecretDiscoveryService_DeltaSecretsClient {
		s, err := secretv3.NewSecretDiscoveryServiceClient(conn).DeltaSecrets(metadata.AppendToOutgoingContext(t.Context(), xds.InstanceCAHeader, "true"))
		check(t, err)
		check(t, s.Send(&discoveryv3.DeltaDiscoveryRequest{ResourceNamesSubscribe: []string{sni}}))
		return s
	}
}

// next returns the next certificate on a stream, or nil if the certificate is removed.
func next(t *testing.T, s secretv3.SecretDiscoveryService_DeltaSecretsClient) *x509.Certificate {
	t.Helper()
	resp, err := s.Recv()
	check(t, err)
	if len(resp.RemovedResources) > 0 {
		return nil
	}
	var secret tlsv3.Secret
	check(t, resp.Resources[0].Resource.UnmarshalTo(&secret))
	pair, err := tls.X509KeyPair(secret.GetTlsCertificate().CertificateChain.GetInlineBytes(), secret.GetTlsCertificate().PrivateKey.GetInlineBytes())
	check(t, err)
	return pair.Leaf
}

func TestSignsOnlyListedHosts(t *testing.T) {
	t.Parallel()
	m, subscribe := newServed(t, "api.pay.example", "*.cdn.example")
	want := map[string]string{
		"api.pay.example": "[api.pay.example]", "API.pay.example.": "[api.pay.example]", "a.b_c.cdn.example": "[a.b_c.cdn.example]",
		"pay.example": "", "x.api.pay.example": "", "cdn.example": "", "evilcdn.example": "", ".cdn.example": "", "*.cdn.example": "",
		"bank.example/.cdn.example": "", "bank.example\x00.cdn.example": "", xds.SVIDSecret: "", xds.CredentialSecretName("shop/pay", "b"): "",
	}
	streams := map[string]secretv3.SecretDiscoveryService_DeltaSecretsClient{}
	for sni := range want {
		streams[sni] = subscribe(sni)
	}
	for sni, s := range streams {
		got := ""
		if c := next(t, s); c != nil {
			got = fmt.Sprint(c.DNSNames)
			check(t, c.CheckSignatureFrom(m.ca.Leaf))
		}
		if got != want[sni] {
			t.Errorf("the certificate for %q has the names %q, want %q", sni, got, want[sni])
		}
	}

	m.mu.Lock()
	m.hosts = []string{"*.cdn.example"}
	m.mu.Unlock()
	m.changed.Send()
	if next(t, streams["api.pay.example"]) != nil {
		t.Error("a host that has left the list got another certificate, want a removal")
	}
}

func TestOldestCertificateIsEvicted(t *testing.T) {
	t.Parallel()
	_, subscribe := newServed(t, "*.cdn.example")
	first := subscribe("first.cdn.example")
	next(t, first)
	for n := range maxStreams {
		if next(t, subscribe(fmt.Sprintf("%d.cdn.example", n))) == nil {
			t.Fatalf("host %d got no certificate", n)
		}
	}
	if next(t, first) != nil || next(t, subscribe("first.cdn.example")) == nil {
		t.Error("the oldest certificate was not removed and then signed again")
	}
}
