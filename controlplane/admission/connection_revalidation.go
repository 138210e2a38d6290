package admission

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"log/slog"
	"net"
	"net/http"
	"sync"
	"time"

	"google.golang.org/grpc/credentials"
)

const (
	// sweepEvery is the interval at which Connections looks for expired certificates.
	sweepEvery = 500 * time.Millisecond
	// An HTTP connection whose certificate is no longer valid stays open until its responses have been sent,
	// so that the client learns the outcome of its calls. New calls on the connection are rejected. The
	// connection is closed after it has been idle for flushTime, and at the latest after drainTime.
	flushTime = 250 * time.Millisecond
	drainTime = 5 * time.Second
)

// CertificateError reports that the certificate of an open connection is no longer valid.
type CertificateError struct {
	Expired time.Time // when the certificate or one of its issuers expired; zero if the root was revoked
}

func (e *CertificateError) Error() string {
	if e.Expired.IsZero() {
		return "the root that signed this connection's certificate was revoked"
	}
	return "this connection's certificate expired at " + e.Expired.UTC().Format(time.RFC3339)
}

// ConnectionsConfig configures Connections. All fields are required.
type ConnectionsConfig struct {
	// Roots returns the roots that verify new connections.
	Roots func() []*x509.Certificate
	// Revoked reports whether the cluster has stopped trusting a root.
	Revoked func(root *x509.Certificate) bool
	// CredentialsVersion returns a value that changes whenever this server's certificate or the cluster's roots
	// change.
	CredentialsVersion func() string
	Now                func() time.Time
	Logger             *slog.Logger
}

// Connections closes each open TLS connection when the peer's certificate expires or its root is revoked. TLS
// verifies a certificate only during the handshake, so the connection would otherwise outlive the
// certificate. A peer that has renewed its certificate in the meantime simply reconnects.
type Connections struct {
	cfg  ConnectionsConfig
	wake chan struct{}

	mu   sync.Mutex                   // guards open and its values
	open map[net.Conn]*openConnection // keyed by the connection below TLS
}

// openConnection describes a connection whose peer presented a certificate.
type openConnection struct {
	paths   [][]*x509.Certificate // the verified paths from the peer's certificate to a root
	busy    bool                  // whether an HTTP request is in progress
	idle    time.Time             // when the last HTTP request ended
	invalid time.Time             // when the certificate was first found to be invalid
	// For a connection from Dial, these fields hold the address and the CredentialsVersion that Dial used.
	dialed, version string
}

// NewConnections returns a Connections. Call Run to start closing connections.
func NewConnections(cfg ConnectionsConfig) *Connections {
	return &Connections{cfg: cfg, wake: make(chan struct{}, 1), open: map[net.Conn]*openConnection{}}
}

// Check returns a *CertificateError if the client certificate of an accepted connection is no longer valid.
// It returns nil for a client without a certificate.
func (c *Connections) Check(cs tls.ConnectionState) error { return c.check(cs.VerifiedChains) }

// The check method returns nil if at least one path is still valid. During a root rotation, a server's
// certificate has one path to each root.
func (c *Connections) check(paths [][]*x509.Certificate) (err error) {
	now := c.cfg.Now()
	for _, path := range paths {
		end := path[0].NotAfter
		for _, issuer := range path[1:] {
			if issuer.NotAfter.Before(end) {
				end = issuer.NotAfter
			}
		}
		switch {
		case now.After(end):
			err = &CertificateError{Expired: end}
		case c.cfg.Revoked(path[len(path)-1]):
			err = &CertificateError{}
		default:
			return nil
		}
	}
	return err
}

// PeerCertificates returns the certificate that the peer presented on each open connection.
func (c *Connections) PeerCertificates() (out []*x509.Certificate) {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, o := range c.open {
		out = append(out, o.paths[0][0])
	}
	return out
}

// Wake makes Run check all connections now. Call it when the roots have changed.
func (c *Connections) Wake() {
	select {
	case c.wake <- struct{}{}:
	default: // a check is already pending
	}
}

// Run closes the connections whose certificates are no longer valid, until ctx is done.
func (c *Connections) Run(ctx context.Context) error {
	tick := time.NewTicker(sweepEvery)
	defer tick.Stop()
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
			for _, raw := range c.takeOutdated() {
				raw.Close()
			}
		case <-c.wake:
		}
		invalid := c.takeInvalid()
		for _, raw := range invalid {
			raw.Close() // skip the TLS alert, because the peer may not be reading
		}
		if len(invalid) > 0 {
			c.cfg.Logger.Info("closed connections whose certificates have expired or whose root was revoked", "connections", len(invalid))
		}
	}
}

// takeInvalid removes and returns the connections that must be closed now.
func (c *Connections) takeInvalid() (out []net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	now := time.Now()
	for raw, o := range c.open {
		if c.check(o.paths) == nil {
			continue
		}
		if o.invalid.IsZero() {
			o.invalid = now
		}
		if responding := o.busy || now.Sub(o.idle) < flushTime; !responding || now.Sub(o.invalid) >= drainTime {
			delete(c.open, raw)
			out = append(out, raw)
		}
	}
	return out
}

// takeOutdated removes and returns connections that Dial opened before the credentials last changed, but at
// most one for each address.
func (c *Connections) takeOutdated() map[string]net.Conn {
	version, out := c.cfg.CredentialsVersion(), map[string]net.Conn{}
	c.mu.Lock()
	defer c.mu.Unlock()
	for raw, o := range c.open {
		if o.dialed != "" && o.version != version && out[o.dialed] == nil {
			delete(c.open, raw)
			out[o.dialed] = raw
		}
	}
	return out
}

func (c *Connections) add(raw net.Conn, o *openConnection) {
	if len(o.paths) == 0 {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if had := c.open[raw]; had != nil {
		o.invalid = had.invalid
	}
	c.open[raw] = o
}

func (c *Connections) remove(raw net.Conn) {
	c.mu.Lock()
	defer c.mu.Unlock()
	delete(c.open, raw)
}

// HTTPState tracks the connections of an HTTPS server. Use it as the server's ConnState hook.
func (c *Connections) HTTPState(conn net.Conn, state http.ConnState) {
	t, ok := conn.(*tls.Conn)
	if !ok {
		return
	}
	switch state {
	case http.StateActive, http.StateIdle:
		c.add(t.NetConn(), &openConnection{paths: t.ConnectionState().VerifiedChains, busy: state == http.StateActive, idle: time.Now()})
	case http.StateClosed, http.StateHijacked:
		c.remove(t.NetConn())
	case http.StateNew: // the handshake has not started yet
	}
}

// Dial opens and tracks a Raft connection to another server.
//
// After the credentials have changed, Run closes such connections one at a time, and Raft replaces each one
// while it keeps contact through the others. If all of them stayed open until the old root is revoked, the
// leader would have to reconnect within its lease, just as the whole fleet reconnects too.
func (c *Connections) Dial(ctx context.Context, config *tls.Config, address string) (net.Conn, error) {
	o := &openConnection{dialed: address, version: c.cfg.CredentialsVersion()}
	conn, err := (&tls.Dialer{Config: config}).DialContext(ctx, "tcp", address)
	if err != nil {
		return nil, err
	}
	t := conn.(*tls.Conn)
	return c.trackDialed(t, t.NetConn(), t.ConnectionState(), o)
}

// trackDialed tracks a connection to another server. It has to build the certificate's paths, because
// crypto/tls provides them only if it verifies the server itself.
func (c *Connections) trackDialed(conn, raw net.Conn, cs tls.ConnectionState, o *openConnection) (_ net.Conn, err error) {
	opts := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool(), CurrentTime: c.cfg.Now()}
	for _, root := range c.cfg.Roots() {
		opts.Roots.AddCert(root)
	}
	for _, issuer := range cs.PeerCertificates[1:] {
		opts.Intermediates.AddCert(issuer)
	}
	if o.paths, err = cs.PeerCertificates[0].Verify(opts); err != nil {
		return nil, errors.Join(err, conn.Close())
	}
	return c.track(conn, raw, o), nil
}

// track tracks a connection until the returned wrapper is closed.
func (c *Connections) track(conn, raw net.Conn, o *openConnection) net.Conn {
	c.add(raw, o)
	return &trackedConn{conn, raw, c}
}

type trackedConn struct {
	net.Conn
	raw net.Conn
	all *Connections
}

func (t *trackedConn) Close() error {
	t.all.remove(t.raw)
	return t.Conn.Close()
}

// Tracking wraps TLS transport credentials so that every accepted or dialed connection is tracked.
func (c *Connections) Tracking(creds credentials.TransportCredentials) credentials.TransportCredentials {
	return &trackingCredentials{creds, c}
}

type trackingCredentials struct {
	credentials.TransportCredentials
	all *Connections
}

func (t *trackingCredentials) ServerHandshake(raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := t.TransportCredentials.ServerHandshake(raw)
	if err != nil {
		return nil, nil, err
	}
	return t.all.track(conn, raw, &openConnection{paths: info.(credentials.TLSInfo).State.VerifiedChains}), info, nil
}

func (t *trackingCredentials) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	conn, info, err := t.TransportCredentials.ClientHandshake(ctx, authority, raw)
	if err != nil {
		return nil, nil, err
	}
	conn, err = t.all.trackDialed(conn, raw, info.(credentials.TLSInfo).State, &openConnection{})
	return conn, info, err
}

func (t *trackingCredentials) Clone() credentials.TransportCredentials {
	return &trackingCredentials{t.TransportCredentials.Clone(), t.all}
}
