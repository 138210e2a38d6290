// Package idptest serves the provider of package demoidp for the duration of a test.
package idptest

import (
	"crypto/tls"
	"net/http/httptest"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/demoidp"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
)

// Start serves a provider with HTTPS on a free loopback port, with a certificate from the given authority. It sets the
// configuration's issuer to that address.
func Start(t testing.TB, ca *webca.CA, cfg demoidp.Config) *demoidp.Provider {
	t.Helper()
	server := httptest.NewUnstartedServer(nil)
	t.Cleanup(func() {
		server.CloseClientConnections() // ends the requests that demoidp.Hang holds
		server.Close()
	})
	cfg.Issuer = "https://" + server.Listener.Addr().String()
	p, err := demoidp.New(cfg)
	if err != nil {
		t.Fatal(err)
	}
	server.Config.Handler = p
	server.TLS = &tls.Config{Certificates: []tls.Certificate{ca.Issue("127.0.0.1", "::1")}}
	server.StartTLS()
	return p
}
