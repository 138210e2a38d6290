package hostnet

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"errors"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"

	"github.com/ztmesh/ztmesh/xds"
)

const (
	// peerDialTimeout is how long a host may leave a SYN unanswered before it counts as lost. Envoy waits as long.
	peerDialTimeout = 5 * time.Second
	// peerResponseTimeout limits the TLS handshake and the health check. A proxy that is slower counts as alive.
	peerResponseTimeout = 2 * time.Second
	// reusedTimeout limits a health check on an open connection, whose peer may be gone. A new connection then decides.
	reusedTimeout = 500 * time.Millisecond
	// holdTime limits the wait for a proxy that has accepted the connection, so that the client can still be hurried.
	holdTime = firstRetransmission - 100*time.Millisecond
	// peerIdleTime is how long a connection stays open for further checks, and maxIdlePeers limits these connections.
	peerIdleTime = 20 * time.Second
	maxIdlePeers = 128
)

// PeerIdentity returns the workload's certificate, and the roots that verify its peers.
type PeerIdentity func() (*tls.Certificate, []*x509.Certificate)

// peerHealth sends the health checks of Envoy to other instances' proxies. Only a proxy that has authenticated the caller
// reports whether its application is listening, so the check needs mutual TLS.
type peerHealth struct {
	identity PeerIdentity
	source   netip.Addr // the address from which Envoy connects to peers, if it is fixed

	mu   sync.Mutex
	idle map[peerKey]idlePeer
}

type peerKey struct {
	at   netip.AddrPort
	host string
}

type idlePeer struct {
	conn   *http.ClientConn
	expiry *time.Timer
}

// readPeerCheck returns the health check of a port, and false if Envoy has no cluster with one.
func readPeerCheck(accepted Accepted, port xds.DialedPort) (xds.PeerCheck, bool) {
	return xds.ReadPeerCheck(accepted.Resource(xds.ClusterType, port.Cluster).GetResource(), accepted.Resource(xds.ClusterType, port.DialingCluster()).GetResource())
}

// alive reports whether an instance may accept a connection. It returns false only if the instance's address is
// unreachable or refuses the connection, or if the proxy reports that its application is not listening. An instance that
// is not ready, is draining or denies this caller is alive.
func (p *peerHealth) alive(ctx context.Context, at netip.AddrPort, how xds.PeerCheck) bool {
	key, start := peerKey{at, how.Host}, time.Now()
	if conn := p.take(key); conn != nil {
		if listening, err := p.ask(ctx, key, conn, reusedTimeout); err == nil {
			return listening
		}
	}
	raw, err := p.dial(ctx, at, how)
	if err != nil { // other errors, such as a lack of descriptors, say nothing about the peer
		return !slices.ContainsFunc([]error{
			syscall.ECONNREFUSED, syscall.EHOSTUNREACH, syscall.ENETUNREACH, context.DeadlineExceeded, os.ErrDeadlineExceeded,
		}, func(dead error) bool { return errors.Is(err, dead) })
	}
	result := make(chan bool, 1)
	go func() { // a late result still leaves a connection for the next check
		// The agent cannot verify a certificate from SPIRE, so for such a peer only the dial above can fail the check.
		conn, err := p.handshake(ctx, raw, how)
		if err != nil {
			raw.Close()
			result <- true
			return
		}
		listening, err := p.ask(ctx, key, conn, peerResponseTimeout)
		result <- listening || err != nil
	}()
	return awaitListening(result, start)
}

func (p *peerHealth) dial(ctx context.Context, at netip.AddrPort, how xds.PeerCheck) (net.Conn, error) {
	d := net.Dialer{Timeout: peerDialTimeout, KeepAlive: -1}
	if p.source.IsValid() && !how.AnySource && p.source.Is4() == at.Addr().Is4() {
		d.LocalAddr = &net.TCPAddr{IP: p.source.AsSlice()}
	}
	return dialAsProxy(ctx, &d, at)
}

// A HostProbe reports whether an instance's address accepts a new connection.
type HostProbe func(context.Context, netip.AddrPort, xds.PeerCheck) bool

// NewHostProbe returns a probe that connects from the source address, if that is valid.
func NewHostProbe(identity PeerIdentity, source netip.Addr) HostProbe {
	p := &peerHealth{identity: identity, source: source}
	return func(ctx context.Context, at netip.AddrPort, how xds.PeerCheck) bool {
		raw, err := p.dial(ctx, at, how)
		if err != nil {
			return false
		}
		defer raw.Close()
		// Without the handshake, the proxy would report a caller from outside the mesh.
		if conn, err := p.handshake(ctx, raw, how); err == nil {
			conn.Close()
		}
		return true
	}
}

// awaitListening returns the result of a check that began at the given time, or true once holdTime has passed. If the
// dial alone took that long, the client keeps to its own schedule anyway, so the result is worth the wait.
func awaitListening(result <-chan bool, start time.Time) bool {
	var late <-chan time.Time
	if left := holdTime - time.Since(start); left > 0 {
		late = time.After(left)
	}
	select {
	case listening := <-result:
		return listening
	case <-late:
		return true
	}
}

func (p *peerHealth) handshake(ctx context.Context, raw net.Conn, how xds.PeerCheck) (*http.ClientConn, error) {
	own, roots := p.identity()
	config := &tls.Config{
		MinVersion: tls.VersionTLS13, ServerName: how.ServerName, NextProtos: how.Protocols, CurvePreferences: []tls.CurveID{tls.X25519, tls.CurveP256},
		GetClientCertificate: func(*tls.CertificateRequestInfo) (*tls.Certificate, error) { return own, nil },
		InsecureSkipVerify:   true, // the certificate has no host name; VerifyConnection checks its chain and identity
		VerifyConnection:     func(s tls.ConnectionState) error { return verifyPeer(s.PeerCertificates, roots, how.IDs) },
	}
	if how.OnlyP384 {
		config.CurvePreferences = []tls.CurveID{tls.CurveP384}
	}
	ctx, cancel := context.WithTimeout(ctx, peerResponseTimeout)
	defer cancel()
	conn := tls.Client(raw, config)
	if err := conn.HandshakeContext(ctx); err != nil {
		return nil, err
	}
	// A TCP port has its own ALPN protocol, so the transport must not see the TLS layer.
	t := &http.Transport{Protocols: new(http.Protocols), DialContext: func(context.Context, string, string) (net.Conn, error) {
		return struct{ net.Conn }{conn}, nil
	}}
	t.Protocols.SetUnencryptedHTTP2(true)
	return t.NewClientConn(ctx, "http", raw.RemoteAddr().String())
}

func verifyPeer(chain, roots []*x509.Certificate, ids []string) error {
	if len(chain[0].URIs) != 1 || !slices.Contains(ids, chain[0].URIs[0].String()) {
		return errors.New("the peer is another workload")
	}
	options := x509.VerifyOptions{Roots: x509.NewCertPool(), Intermediates: x509.NewCertPool()}
	for _, c := range roots {
		options.Roots.AddCert(c)
	}
	for _, c := range chain[1:] {
		options.Intermediates.AddCert(c)
	}
	_, err := chain[0].Verify(options)
	return err
}

// ask sends one health check, and then keeps or closes the connection.
func (p *peerHealth) ask(ctx context.Context, key peerKey, conn *http.ClientConn, timeout time.Duration) (listening bool, err error) {
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	req, err := http.NewRequestWithContext(ctx, http.MethodGet, "http://"+key.host+xds.HealthPath, nil)
	var resp *http.Response
	if err == nil {
		resp, err = conn.RoundTrip(req)
	}
	if err != nil {
		conn.Close()
		return false, err
	}
	resp.Body.Close()
	p.keep(key, conn)
	return resp.Header.Get(xds.NotListeningHeader) == "", nil
}

// take returns an open connection, or nil.
func (p *peerHealth) take(key peerKey) *http.ClientConn {
	p.mu.Lock()
	defer p.mu.Unlock()
	idle, ok := p.idle[key]
	if delete(p.idle, key); !ok || !idle.expiry.Stop() {
		return nil
	}
	return idle.conn
}

// keep stores a connection for peerIdleTime.
func (p *peerHealth) keep(key peerKey, conn *http.ClientConn) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if _, exists := p.idle[key]; exists || len(p.idle) >= maxIdlePeers {
		go conn.Close()
		return
	}
	p.idle[key] = idlePeer{conn, time.AfterFunc(peerIdleTime, func() {
		defer conn.Close()
		p.mu.Lock()
		defer p.mu.Unlock()
		if p.idle[key].conn == conn {
			delete(p.idle, key)
		}
	})}
}
