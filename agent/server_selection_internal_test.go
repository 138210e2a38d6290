package agent

import (
	"context"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"math/big"
	"net"
	"sync"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// TestServerNames checks that renewals use their own TLS server name, so that they are not delayed while many
// proxies reconnect. All other requests use the same server name as the proxies.
func TestServerNames(t *testing.T) {
	t.Parallel()
	key, err := identity.NewKey()
	if err != nil {
		t.Fatal(err)
	}
	template := &x509.Certificate{SerialNumber: big.NewInt(1), NotAfter: time.Now().Add(time.Hour)}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	if err != nil {
		t.Fatal(err)
	}
	cert, err := x509.ParseCertificate(der)
	if err != nil {
		t.Fatal(err)
	}
	pair, err := identity.NewKeyPair(key, []*x509.Certificate{cert})
	if err != nil {
		t.Fatal(err)
	}
	a := &Agent{claim: newClaim(), log: slog.New(slog.DiscardHandler), now: time.Now}
	for _, c := range []struct {
		call, name string
		do         func(context.Context) error
	}{
		{"confirm", xds.ServerName, func(ctx context.Context) error { _, err := a.confirmRound(ctx, ""); return err }},
		{"renew", identity.RenewalServerName, func(ctx context.Context) error {
			return a.renew(ctx, &ztv1.RenewRequest{}, key, key)
		}},
		{"report", xds.ServerName, func(ctx context.Context) error { return a.reportConnections(ctx, nil) }},
	} {
		// Each request gets its own listener, because gRPC tries twice and the second handshake may arrive late.
		address, names := recordServerNames(t)
		a.instance.Store(&datadir.Instance{
			Record:       datadir.Record{TrustDomain: "shop.example", ServerList: nodeclient.ServerList{Servers: []string{address}}},
			Certificates: nodeclient.Certificates{Node: pair, Roots: []*x509.Certificate{cert}},
		})
		if err := c.do(t.Context()); err == nil {
			t.Errorf("%s succeeded without a server", c.call)
		}
		select {
		case name := <-names:
			if name != c.name {
				t.Errorf("%s uses the server name %q, want %q", c.call, name, c.name)
			}
		case <-time.After(time.Minute):
			t.Errorf("%s has not called the server", c.call)
		}
	}
}

// recordServerNames listens for TLS connections and fails each handshake. It returns its address and a
// channel that receives the requested server names.
func recordServerNames(t *testing.T) (string, <-chan string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	names := make(chan string, 100)
	config := &tls.Config{GetConfigForClient: func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		names <- hello.ServerName
		return nil, errors.New("the test needs only the server name")
	}}
	var all sync.WaitGroup
	all.Go(func() {
		for {
			raw, err := l.Accept()
			if err != nil {
				return
			}
			_ = tls.Server(raw, config).Handshake()
			raw.Close()
		}
	})
	t.Cleanup(func() {
		l.Close()
		all.Wait()
	})
	return l.Addr().String(), names
}
