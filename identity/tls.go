package identity

import (
	"crypto/tls"
	"crypto/x509"
	"errors"
	"slices"
	"sync/atomic"
	"time"
)

// ErrNoTrust is returned when a connection or a join token provides no way to verify the peer. Verification
// requires either root certificates or a pin (the hash of a root's public key). The error occurs before any
// data is sent to the peer.
var ErrNoTrust = errors.New("cannot verify the server without root certificates or a pin")

// ErrOtherEpoch is returned when two servers belong to different epochs of a cluster. Each restore from a
// backup starts a new epoch, so the error means that one of the servers is left over from before a restore.
var ErrOtherEpoch = errors.New("TLS: the client belongs to another epoch of this cluster")

// ALPN protocols on the cluster port (7402).
const (
	ALPNRaft  = "zt-raft"
	ALPNHTTP2 = "h2"
)

// RenewalServerName is the TLS server name (SNI) for certificate renewals. The node port admits connections
// with this name separately from other connections, so that renewals are not delayed while a whole fleet
// reconnects. The name does not authenticate the client.
const RenewalServerName = "renewal.ztmesh"

// Trust holds an endpoint's trusted roots and its own certificate. The Roots and Certificate functions are
// called for each connection, so rotation does not require a restart. Both functions must be safe for
// concurrent use.
type Trust struct {
	TrustDomain string
	// Roots returns the cluster's trust anchors. If the list is empty, every peer is rejected.
	Roots func() []*x509.Certificate
	// Certificate returns the certificate that this endpoint presents. The field may be nil only for a client
	// that does not have a certificate yet.
	Certificate func() (*tls.Certificate, error)
	// Epoch identifies the cluster's current epoch, which changes on each restore from a backup. A server
	// accepts only peers from its own epoch. Servers that predate a restore are therefore rejected, even if
	// their certificates are valid. If Epoch is empty, peers from any epoch are accepted.
	Epoch string
	Now   func() time.Time
}

// ServerConfig returns the TLS configuration for the admin and node ports (7400 and 7401). A client
// certificate is optional, but an invalid certificate fails the handshake. Use PeerPrincipal to decide which
// methods a client may call.
func ServerConfig(t Trust) (*tls.Config, error) {
	return t.server(tls.VerifyClientCertIfGiven, []string{ALPNHTTP2, "http/1.1"}, Server, Admin, Node)
}

// ClusterServerConfig returns the TLS configuration for the cluster port (7402). It accepts only other
// servers, which must negotiate ALPNRaft or ALPNHTTP2.
func ClusterServerConfig(t Trust) (*tls.Config, error) {
	c, err := t.server(tls.RequireAndVerifyClientCert, []string{ALPNRaft, ALPNHTTP2}, Server)
	if err != nil || t.Epoch == "" {
		return c, err
	}
	configForClient := c.GetConfigForClient
	c.GetConfigForClient = func(hello *tls.ClientHelloInfo) (*tls.Config, error) {
		if hello.ServerName != t.Epoch {
			return nil, ErrOtherEpoch
		}
		return configForClient(hello)
	}
	return c, nil
}

// ClusterClientConfig returns the TLS configuration for connecting to another server's cluster port. The
// protocol is ALPNRaft or ALPNHTTP2.
func ClusterClientConfig(t Trust, protocol string) (*tls.Config, error) {
	if t.Certificate == nil {
		return nil, errors.New("TLS: no certificate is configured")
	}
	c, err := ClientConfig(t)
	if err != nil {
		return nil, err
	}
	c.NextProtos = []string{protocol}
	c.ServerName = t.Epoch // the server compares this name with its own epoch
	verify := c.VerifyConnection
	c.VerifyConnection = func(cs tls.ConnectionState) error {
		if cs.NegotiatedProtocol != protocol {
			// The message must match pinnedtext.WrongProtocol.
			return errors.New("TLS: the server does not speak " + protocol)
		}
		return verify(cs)
	}
	return c, nil
}

// ClientConfig returns the TLS configuration that admins, agents and proxies use to connect to a server. The
// server must present a certificate for spiffe://control.<trust domain>/server/...; its host name is ignored.
func ClientConfig(t Trust) (*tls.Config, error) {
	if t.Roots == nil {
		return nil, ErrNoTrust
	}
	if err := t.check(); err != nil {
		return nil, err
	}
	c := t.base()
	c.NextProtos = []string{ALPNHTTP2}
	if t.Certificate != nil {
		c.GetClientCertificate = func(*tls.CertificateRequestInfo) (*tls.Certificate, error) {
			cert, err := t.Certificate()
			if err != nil {
				return nil, err
			}
			return present(cert, nil, 0), nil
		}
	}
	// Go's standard verification is unsuitable, because it requires host names in the certificates and a
	// fixed set of roots. VerifyConnection verifies the server instead, on every handshake.
	c.InsecureSkipVerify = true
	roots := &rootPool{trustDomain: t.TrustDomain}
	c.VerifyConnection = func(cs tls.ConnectionState) error {
		pool, err := roots.get(t.Roots())
		if err != nil {
			return err
		}
		return verifyServer(cs.PeerCertificates, t.TrustDomain, pool, t.Now())
	}
	return c, nil
}

// pinProtocol is the prefix of an ALPN protocol name. A client appends the hash of the root that it trusts
// (its pin), and offers the result during the TLS handshake. A server with several roots uses this hint to
// choose which root to present, because a chain with all roots may be too long.
const pinProtocol = "zt-pin-"

// The present function returns the certificate chain to send to a client. During a root rotation, the chain
// ends with several roots and may exceed the length that peers accept. The function then keeps only one root.
// It chooses the root whose hash (pin) the client announced through ALPN. If the client announced no pin,
// successive calls choose different roots, so that a client that retries eventually receives the root it
// trusts.
func present(cert *tls.Certificate, protocols []string, turn uint32) *tls.Certificate {
	if len(cert.Certificate) <= maxChain {
		return cert
	}
	before, roots := cert.Certificate[:maxChain-1], cert.Certificate[maxChain-1:]
	shown := roots[int(turn%uint32(len(roots)))]
	for _, der := range roots {
		if c, err := x509.ParseCertificate(der); err == nil && slices.Contains(protocols, pinProtocol+PinOf(c).String()) {
			shown = der
		}
	}
	short := *cert
	short.Certificate = append(slices.Clone(before), shown)
	return &short
}

// PinnedClientConfig returns the TLS configuration for a client that has only a join token. The token
// contains a pin, which is the hash of a root's public key. The client verifies two things before it sends
// any data:
//   - The server's chain ends in a root whose key matches the pin.
//   - The server's certificate identifies a server in that root's trust domain.
func PinnedClientConfig(pin Pin, now func() time.Time) (*tls.Config, error) {
	if pin.IsZero() {
		return nil, ErrNoTrust
	}
	c := Trust{Now: now}.base()
	c.NextProtos = []string{ALPNHTTP2, pinProtocol + pin.String()}
	// Verify the server as ClientConfig does, using the pinned certificate as the trust anchor.
	c.InsecureSkipVerify = true
	c.VerifyConnection = func(cs tls.ConnectionState) error {
		i := slices.IndexFunc(cs.PeerCertificates, func(c *x509.Certificate) bool { return PinOf(c) == pin })
		if i < 0 {
			// The message must match pinnedtext.WrongRoot.
			return errors.New("TLS: the server does not show the pinned root; it belongs to another cluster, or the connection was intercepted")
		}
		root := cs.PeerCertificates[i]
		td, err := RootTrustDomain(root)
		if err != nil {
			return err
		}
		pool, err := (&rootPool{trustDomain: td}).get([]*x509.Certificate{root})
		if err != nil {
			return err
		}
		err = verifyServer(cs.PeerCertificates, td, pool, now())
		return err
	}
	return c, nil
}

// PeerPrincipal returns the authenticated client's identity for a connection accepted with ServerConfig or
// ClusterServerConfig. It returns false if the client presented no certificate.
func PeerPrincipal(cs tls.ConnectionState, td string) (Principal, bool, error) {
	if len(cs.PeerCertificates) == 0 {
		return Principal{}, false, nil
	}
	if len(cs.VerifiedChains) == 0 {
		return Principal{}, false, errors.New("TLS: the client's certificate was not verified")
	}
	p, err := principalOf(cs.PeerCertificates[0], td)
	return p, err == nil, err
}

// server returns a TLS configuration that verifies clients against the current roots and accepts only the
// given roles.
func (t Trust) server(auth tls.ClientAuthType, protocols []string, roles ...Role) (*tls.Config, error) {
	if t.Roots == nil {
		return nil, ErrNoTrust
	}
	if t.Certificate == nil {
		return nil, errors.New("TLS: no certificate is configured")
	}
	if err := t.check(); err != nil {
		return nil, err
	}
	c := t.base()
	c.ClientAuth = auth
	c.NextProtos = protocols
	var turn atomic.Uint32
	c.GetCertificate = func(hello *tls.ClientHelloInfo) (*tls.Certificate, error) {
		cert, err := t.Certificate()
		if err != nil {
			return nil, err
		}
		return present(cert, hello.SupportedProtos, turn.Add(1)), nil
	}
	roots := &rootPool{trustDomain: t.TrustDomain}
	// verifyWith returns a VerifyConnection callback. The clientCAs parameter lets the callback reuse the
	// chains that crypto/tls has already verified. Pass the root pool that crypto/tls verifies the client
	// with, or nil if crypto/tls does not verify the client.
	verifyWith := func(clientCAs *x509.CertPool) func(tls.ConnectionState) error {
		return func(cs tls.ConnectionState) error {
			if auth == tls.RequireAndVerifyClientCert && !slices.Contains(protocols, cs.NegotiatedProtocol) {
				return errors.New("TLS: the client did not negotiate an application protocol")
			}
			if len(cs.PeerCertificates) == 0 {
				return nil // reached only if ClientAuth makes the certificate optional
			}
			pool, err := roots.get(t.Roots())
			if err != nil {
				return err
			}
			var paths [][]*x509.Certificate
			if pool == clientCAs { // the roots have not changed since the handshake began
				paths = cs.VerifiedChains
			}
			return verifyClient(cs.PeerCertificates, paths, t.TrustDomain, pool, t.Now(), roles...)
		}
	}
	c.VerifyConnection = verifyWith(nil)
	perConnection := c.Clone()
	var last atomic.Pointer[tls.Config] // immutable configuration with the newest roots
	c.GetConfigForClient = func(*tls.ClientHelloInfo) (*tls.Config, error) {
		pool, err := roots.get(t.Roots())
		if err != nil {
			return nil, err
		}
		if p := last.Load(); p != nil && p.ClientCAs == pool {
			return p, nil
		}
		p := perConnection.Clone()
		p.ClientCAs, p.VerifyConnection = pool, verifyWith(pool)
		last.Store(p)
		return p, nil
	}
	return c, nil
}

func (t Trust) check() error {
	if t.Now == nil {
		return errors.New("TLS: Trust.Now is required")
	}
	return ValidTrustDomain(t.TrustDomain)
}

// base returns the settings that all TLS configurations share. The admin port recognizes these clients because they
// offer neither TLS 1.2 nor session resumption, and gives other clients a certificate that verifyServer rejects.
func (t Trust) base() *tls.Config {
	return &tls.Config{
		MinVersion:             tls.VersionTLS13,
		SessionTicketsDisabled: true, // affects only servers; clients cannot resume sessions because they have no ClientSessionCache
		Time:                   t.Now,
	}
}
