package xds_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"crypto/x509"
	"log/slog"
	"net"
	"strings"
	"sync"
	"testing"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/agent/nodeclient"
	"github.com/ztmesh/ztmesh/agent/relay"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSharedManager replaces the connection manager of a public port in ways that fail. The port must stay open, and must
// open again when Envoy restarts without a server.
func TestSharedManager(t *testing.T) {
	t.Parallel()
	t.Run("Envoy rejects the manager", func(t *testing.T) {
		m, listener, manager := replaceManager(t)
		for _, r := range []*xds.Resource{manager, listener} {
			body := &anypb.Any{TypeUrl: r.Type, Value: bytes.ReplaceAll(r.Any().Value, []byte("%FILTER_CHAIN_NAME%"), []byte("%UNKNOWN_TO_ENVOYS%"))}
			m.c.set(m.in.ID, &xds.Resource{Type: r.Type, Name: r.Name, Version: r.Version, Body: body})
		}
		m.staysOpen(false)
	})
	t.Run("Envoy rejects a filter before the server sends the manager", func(t *testing.T) {
		m, listener, _ := replaceManager(t)
		m.apply(listener)
		invalid, err := anypb.New(&corev3.TypedExtensionConfig{Name: xds.EndedLoginsName})
		check(t, err)
		m.c.set(m.in.ID, &xds.Resource{Type: xds.ExtensionType, Name: xds.EndedLoginsName, Version: "invalid", Body: invalid})
		m.staysOpen(true)
	})
}

// replaceManager starts a gateway with a relay, and makes its HTTPS port trust a load balancer. Like a server, it removes the
// old manager first. The caller sends the new listener and the new manager.
func replaceManager(t *testing.T) (m *publicMesh, listener, manager *xds.Resource) {
	t.Parallel()
	p, conf := newPKI(t), xdstest.PublicConfig()
	c := newControl(t, p)
	c.people, c.optimizes, c.relays = true, true, true
	m = newPublicMesh(t, p, c, conf)
	before := m.build(conf)
	conf.Ingress().Ports[0].TrustedHops = 1
	after := m.build(conf)
	for name := range (*before)[xds.ExtensionType] {
		if after.Get(xds.ExtensionType, name) == nil {
			c.remove(m.in.ID, xds.ExtensionType, name)
		}
	}
	for name, r := range (*after)[xds.ExtensionType] {
		if before.Get(xds.ExtensionType, name) == nil {
			manager = r
		}
	}
	return m, after.Get(xds.ListenerType, xds.PublicRoutes(xdstest.HTTPSPort)), manager
}

// staysOpen waits for a rejection. It then checks that the HTTPS port serves requests with the old or the new manager, both
// before and after a restart without a server.
func (m *publicMesh) staysOpen(replaced bool) {
	t, c := m.t, m.c
	t.Helper()
	serves := func() bool {
		const client = "192.0.2.7"
		a := m.send("GET", xdstest.BlogHost, "/", "X-Forwarded-For", client)
		if a.status == 0 {
			t.Error("the port has closed a connection")
			return true
		}
		return a.status == 200 && strings.Contains(a.body, client) == replaced
	}
	m.until(func() bool { return len(c.rejected()) > 0 })
	for range 10 {
		m.until(serves)
	}
	c.stop()
	check(t, m.Stop(patience))
	restarted, err := envoy.Start(m.launch)
	check(t, err)
	m.Process = restarted
	ctx, cancel := context.WithTimeout(t.Context(), patience)
	defer cancel()
	check(t, m.Ready(ctx))
	m.until(serves)
}

// serveRelay runs the relay of the proxy's agent on a Unix socket.
func (p *proxy) serveRelay(socket string) {
	p.t.Helper()
	node := p.p.node(p.t, p.in.ID)
	conf, err := identity.ClientConfig(identity.Trust{
		TrustDomain: td, Now: time.Now,
		Roots:       func() []*x509.Certificate { return p.p.roots },
		Certificate: func() (*tls.Certificate, error) { return node.TLS(), nil },
	})
	check(p.t, err)
	r := relay.New(relay.Config{
		Instance: p.in.ID, Path: socket + ".xds", Lifetime: func() time.Duration { return time.Hour }, Logger: slog.New(slog.DiscardHandler), Now: time.Now,
		Client: func() (*nodeclient.Client, error) {
			return &nodeclient.Client{Servers: []string{p.c.addr}, TLS: conf}, nil
		},
	})
	l, err := net.Listen("unix", socket)
	check(p.t, err)
	var running sync.WaitGroup
	running.Go(func() { _ = r.Serve(p.t.Context(), l) })
	p.t.Cleanup(running.Wait)
}
