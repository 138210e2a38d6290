package envoyoracle

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"fmt"
	"io"
	"net"
	"net/http"
	"net/http/httptest"
	"net/netip"
	"path"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	alsv3 "github.com/envoyproxy/go-control-plane/envoy/service/accesslog/v3"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/specgen"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// Harness provides everything that the proxies need: an ADS server, a CA, an application, a key server and an
// external authorizer.
type Harness struct {
	t          testing.TB
	pki        *pki
	fleet      *serve.Fleet
	server     string         // the address of the ADS server
	keys       netip.AddrPort // the address of the providers' key server
	app        *app
	authorizer *authorizer
	probes     atomic.Uint64 // the number of probes sent so far

	mu       sync.Mutex // guards revision; held while the fleet is updated
	revision uint64
}

// New returns a harness for specs in one trust domain. The harness shuts down when the test ends.
func New(t testing.TB, trustDomain string) *Harness {
	t.Helper()
	zttest.ClaimMeshSlot(t)
	c := &Harness{t: t, fleet: serve.New(serve.Config{Authorize: mesh.InstanceOf, Server: "court", Retain: true})}
	c.fleet.SetEndpoints(nil)
	var err error
	c.pki, err = newPKI(trustDomain)
	c.check(err)
	c.app, err = newApp(c.pki.server)
	c.check(err)
	t.Cleanup(c.app.close)
	c.authorizer, err = newAuthorizer()
	c.check(err)
	t.Cleanup(c.authorizer.close)
	keys := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		_, _ = io.WriteString(w, specgen.JWKS(path.Base(r.URL.Path))) // fails only if the proxy has canceled the fetch
	}))
	t.Cleanup(keys.Close)
	c.keys = netip.MustParseAddrPort(keys.Listener.Addr().String())
	c.serve()
	return c
}

func (c *Harness) check(err error) {
	c.t.Helper()
	if err != nil {
		c.t.Fatal(err)
	}
}

// serve runs the equivalent of a control plane's node port.
func (c *Harness) serve() {
	c.t.Helper()
	server, err := c.pki.authority.MakeServer()
	c.check(err)
	config, err := identity.ServerConfig(identity.Trust{
		TrustDomain: c.pki.trustDomain, Now: time.Now,
		Roots:       func() []*x509.Certificate { return []*x509.Certificate{c.pki.root.Certificate()} },
		Certificate: func() (*tls.Certificate, error) { return server.TLS(), nil },
	})
	c.check(err)
	config.NextProtos = []string{"h2"}
	l, err := net.Listen("tcp", "127.0.0.1:0")
	c.check(err)
	srv := grpc.NewServer(
		grpc.Creds(credentials.NewTLS(config)),
		grpc.KeepaliveEnforcementPolicy(keepalive.EnforcementPolicy{MinTime: time.Second, PermitWithoutStream: true}),
	)
	c.fleet.Register(srv)
	alsv3.RegisterAccessLogServiceServer(srv, decisionLog{})
	done := make(chan struct{})
	go func() {
		defer close(done)
		_ = srv.Serve(l)
	}()
	c.t.Cleanup(func() {
		c.fleet.Close()
		srv.Stop()
		<-done
	})
	c.server = l.Addr().String()
}

// decisionLog receives and drops the decisions that proxies report.
type decisionLog struct {
	alsv3.UnimplementedAccessLogServiceServer
}

func (decisionLog) StreamAccessLogs(stream grpc.ClientStreamingServer[alsv3.StreamAccessLogsMessage, alsv3.StreamAccessLogsResponse]) error {
	for {
		if _, err := stream.Recv(); err != nil {
			return nil //nolint:nilerr // the proxy has ended
		}
	}
}

// push sends a configuration to an instance and waits until the instance has ACKed all of it.
func (c *Harness) push(id string, r *xds.Resources, secrets []*xds.Resource) error {
	c.mu.Lock()
	c.fleet.SetSecrets(id, secrets)
	c.fleet.SetGates(id, xds.Gates(nil))
	c.revision++
	revision := c.revision
	c.fleet.SetResources(revision, map[string]*xds.Resources{id: r})
	c.mu.Unlock()
	return await("the ACK of a proxy", func() (bool, error) {
		s, _ := c.fleet.StatusOf(id)
		if len(s.Nacks) > 0 {
			return false, fmt.Errorf("NACK: %+v", s.Nacks)
		}
		return s.Acked.Current || s.Acked.Revision >= revision, nil
	})
}

// await calls ok repeatedly until it returns true or an error.
func await(what string, ok func() (bool, error)) error {
	return poll.For(mesh.Patience, what, func() error {
		switch done, err := ok(); {
		case err != nil:
			return poll.Abort(err)
		case !done:
			return errors.New("it has not arrived")
		}
		return nil
	})
}
