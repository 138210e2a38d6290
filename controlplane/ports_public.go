package controlplane

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/http"
	"os"
	"slices"
	"sync"
	"time"

	"golang.org/x/net/netutil"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
)

// Resource limits for the public port. They are strict because anyone can connect without authenticating.
const (
	publicConnections = 512
	publicTimeout     = 10 * time.Second // applies to each handshake, request, response and idle period
	publicLife        = time.Hour        // lifetime of the certificate that this server issues for the port
)

// publicName is the last segment of the public port's SPIFFE ID, spiffe://TRUST-DOMAIN/ns/mesh/sa/bundle. No
// workload can have this ID, because the mesh namespace is reserved.
const publicName = "bundle"

// servePublic serves an unauthenticated port until ctx is canceled.
func (s *Server) servePublic(ctx context.Context, l net.Listener, certificate func() (*tls.Certificate, error), h http.Handler) error {
	srv := &http.Server{
		Handler: h, MaxHeaderBytes: 8 << 10,
		ReadTimeout: publicTimeout, WriteTimeout: publicTimeout, IdleTimeout: publicTimeout,
		ErrorLog: slog.NewLogLogger(s.cfg.Logger.Handler(), slog.LevelDebug), // errors caused by anonymous clients need no operator action
	}
	stop := context.AfterFunc(ctx, func() { srv.Close() })
	defer stop()
	config := &tls.Config{
		MinVersion:     tls.VersionTLS12,
		GetCertificate: func(*tls.ClientHelloInfo) (*tls.Certificate, error) { return certificate() },
	}
	if err := srv.Serve(tls.NewListener(netutil.LimitListener(l, publicConnections), config)); !errors.Is(err, http.ErrServerClosed) {
		return err
	}
	return ctx.Err()
}

// publicCertificate returns a function that provides the public port's certificate. The function uses the
// configured certificate files if there are any, and a mesh-issued certificate otherwise.
func (s *Server) publicCertificate() (func() (*tls.Certificate, error), error) {
	if s.cfg.PublicCertificate == "" {
		return (&meshCertificate{server: s, issue: func() (*identity.KeyPair, error) {
			return s.self.Authority.MakeSVID(identity.WorkloadID(s.self.TrustDomain, spec.MeshNamespace, publicName), publicLife)
		}}).get, nil
	}
	return s.certificateFrom("public port", s.cfg.PublicCertificate, s.cfg.PublicKey)
}

// certificateFrom returns a function that provides a port's certificate from files. It returns an error if the files
// cannot be loaded now.
func (s *Server) certificateFrom(port, certificate, key string) (func() (*tls.Certificate, error), error) {
	f := &certificateFiles{names: [2]string{certificate, key}}
	if _, err := f.get(); err != nil {
		return nil, fmt.Errorf("%s: %w", port, err)
	}
	return func() (*tls.Certificate, error) {
		c, err := f.get()
		if err != nil {
			s.cfg.Logger.Warn("certificate of the "+port+" not read again; the last one remains in use", "error", err)
		}
		return c, nil
	}, nil
}

// certificateFiles loads a certificate and its key from files, and reloads them when the files change.
type certificateFiles struct {
	names [2]string // certificate, key

	mu    sync.Mutex
	read  [2]os.FileInfo // file metadata at the last load attempt
	valid *tls.Certificate
}

// get returns the most recent valid certificate. If the files have changed but cannot be loaded, get also
// returns the load error. The error is returned only once per change.
func (f *certificateFiles) get() (*tls.Certificate, error) {
	f.mu.Lock()
	defer f.mu.Unlock()
	var now [2]os.FileInfo
	for i, name := range f.names {
		info, err := os.Stat(name)
		if err != nil && f.valid == nil {
			return nil, err
		}
		now[i] = info
	}
	if slices.EqualFunc(now[:], f.read[:], sameFile) {
		return f.valid, nil
	}
	f.read = now
	c, err := tls.LoadX509KeyPair(f.names[0], f.names[1])
	if err != nil {
		return f.valid, err
	}
	f.valid = &c
	return f.valid, nil
}

func sameFile(a, b os.FileInfo) bool {
	if a == nil || b == nil {
		return a == nil && b == nil
	}
	return os.SameFile(a, b) && a.ModTime().Equal(b.ModTime()) && a.Size() == b.Size()
}

// meshCertificate issues and caches the TLS certificate of a port.
type meshCertificate struct {
	server *Server
	issue  func() (*identity.KeyPair, error)

	mu      sync.Mutex
	pair    *identity.KeyPair
	issuer  *identity.KeyPair // the intermediate that signed pair
	renewAt time.Time
}

// get returns the port's certificate. It issues a new certificate when half of the current certificate's
// lifetime has passed, or when the intermediate has been replaced.
func (m *meshCertificate) get() (*tls.Certificate, error) {
	m.mu.Lock()
	defer m.mu.Unlock()
	s := m.server
	if issuer := s.self.Authority.Intermediate(); m.issuer != issuer || !s.cfg.Now().Before(m.renewAt) {
		pair, err := m.renew()
		switch {
		case err == nil:
			leaf := pair.Leaf()
			m.pair, m.issuer, m.renewAt = pair, issuer, identity.RenewAt(leaf.NotBefore, leaf.NotAfter, 0)
		case m.pair == nil || !s.cfg.Now().Before(m.pair.NotAfter()):
			return nil, err
		}
	}
	return m.pair.TLS(), nil
}

func (m *meshCertificate) renew() (*identity.KeyPair, error) {
	if err := m.server.clock.Check(); err != nil {
		return nil, err
	}
	return m.issue()
}
