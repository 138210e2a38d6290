// Package fakeadmin serves a test's own implementation of the Admin API over mutual TLS. Tests use
// it to produce failures that a real server cannot produce on demand, such as a lost response.
package fakeadmin

import (
	"crypto/tls"
	"crypto/x509"
	"net"
	"testing"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/identity"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Serve serves the given API implementation until the test ends, and returns an admin context for connecting
// to it. The context lists two server addresses. Nothing listens on the first address, and the second address
// serves the API.
func Serve(t testing.TB, api ztv1.AdminServiceServer) identity.Context {
	t.Helper()
	closed := must(net.Listen("tcp", "127.0.0.1:0"))
	closed.Close()
	l := must(net.Listen("tcp", "127.0.0.1:0"))
	return ServeOn(t, l, api, closed.Addr().String(), l.Addr().String())
}

// ServeOn is like [Serve], but accepts connections from l and lists the given addresses in the context.
func ServeOn(t testing.TB, l net.Listener, api ztv1.AdminServiceServer, addresses ...string) identity.Context {
	t.Helper()
	signing := identity.Signing{Now: time.Now, Log: func(identity.Issuance) error { return nil }}
	root := must(identity.NewRoot("shop.example", signing))
	key := must(identity.NewKey())
	ca := must(root.SignIntermediate(key.Public(), "s1"))
	authority := must(identity.NewAuthority(root.Certificate(), must(identity.NewKeyPair(key, []*x509.Certificate{ca})), "s1", signing))
	own := must(authority.MakeServer())
	config := must(identity.ServerConfig(identity.Trust{
		TrustDomain: "shop.example", Now: time.Now,
		Roots:       func() []*x509.Certificate { return []*x509.Certificate{root.Certificate()} },
		Certificate: func() (*tls.Certificate, error) { return own.TLS(), nil },
	}))
	srv := grpc.NewServer(grpc.Creds(credentials.NewTLS(config)))
	ztv1.RegisterAdminServiceServer(srv, api)
	done := make(chan struct{})
	go func() { defer close(done); srv.Serve(l) }()
	t.Cleanup(func() { srv.Stop(); <-done })

	adminKey := must(identity.NewKey())
	chain := must(root.IssueAdmin(adminKey.Public(), "admin"))
	return identity.Context{
		Name: "x", TrustDomain: "shop.example", Servers: addresses,
		Roots: string(identity.EncodePEM([]*x509.Certificate{root.Certificate()})), Certificate: string(identity.EncodePEM(chain)),
		Key: identity.ContextKey(must(adminKey.PEM()).Reveal()),
	}
}

func must[T any](v T, err error) T {
	if err != nil {
		panic(err)
	}
	return v
}
