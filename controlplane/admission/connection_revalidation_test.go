package admission

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"io"
	"log/slog"
	"net"
	"net/http"
	"net/http/httptest"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/grpc/credentials"
)

// TestDialedConnectionsEnd checks that a server closes the connections that it has opened to another server
// when that server's root is revoked, and that it replaces outdated Raft connections one at a time.
func TestDialedConnectionsEnd(t *testing.T) {
	t.Parallel()
	peer := httptest.NewUnstartedServer(http.NotFoundHandler())
	peer.EnableHTTP2 = true
	peer.StartTLS()
	defer peer.Close()
	var revoked atomic.Bool
	version := "first"
	all := NewConnections(ConnectionsConfig{
		Roots:              func() []*x509.Certificate { return []*x509.Certificate{peer.Certificate()} },
		Revoked:            func(*x509.Certificate) bool { return revoked.Load() },
		CredentialsVersion: func() string { return version },
		Now:                time.Now, Logger: slog.New(slog.DiscardHandler),
	})
	config := &tls.Config{RootCAs: x509.NewCertPool()}
	config.RootCAs.AddCert(peer.Certificate())
	address := peer.Listener.Addr().String()
	dial := func() net.Conn {
		conn, err := all.Dial(t.Context(), config, address)
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	dial()
	dial()
	version = "second"
	raft := dial()
	for round, want := range []int{1, 1, 0} {
		if got := len(all.takeOutdated()); got != want {
			t.Errorf("round %d replaces %d outdated connections, want %d", round, got, want)
		}
	}
	raw, err := net.Dial("tcp", address)
	if err != nil {
		t.Fatal(err)
	}
	rpc, _, err := all.Tracking(credentials.NewTLS(config)).ClientHandshake(t.Context(), address, raw)
	if err != nil {
		t.Fatal(err)
	}
	if invalid := all.takeInvalid(); len(invalid) > 0 {
		t.Fatalf("%d valid connections would be closed", len(invalid))
	}
	revoked.Store(true)
	go all.Run(t.Context())
	for _, conn := range []net.Conn{raft, rpc} {
		conn.SetDeadline(time.Now().Add(time.Minute))
		if _, err := io.Copy(io.Discard, conn); !errors.Is(err, net.ErrClosed) {
			t.Errorf("the connection was not closed locally: %v", err)
		}
	}
}
