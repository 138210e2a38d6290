package admission

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// ClusterPort accepts connections on the cluster port. It admits only cluster members, and closes a server's
// connections when the server is removed. It passes each connection to Raft or gRPC, depending on the
// protocol negotiated in the TLS handshake.
type ClusterPort struct {
	Raft, GRPC *ConnListener
	// Removed is the listener for gRPC connections from servers that are not members. These connections are
	// accepted only to tell the servers that they were removed.
	Removed *ConnListener

	cfg ClusterPortConfig
	wg  sync.WaitGroup // tracks running handshakes

	mu   sync.Mutex             // guards open
	open map[*peerConn]struct{} // open connections that were passed to Raft or gRPC
}

// ClusterPortConfig configures a ClusterPort.
type ClusterPortConfig struct {
	Listener    net.Listener
	TLS         *tls.Config
	TrustDomain string
	// IsMember reports whether a server is a cluster member. The ID comes from the server's certificate.
	IsMember func(id string) bool
	// AwaitMember, if set, is called before IsMember for each gRPC connection. It can delay the connection until
	// this server has learned of a member that has just joined.
	AwaitMember func(ctx context.Context, id string)
	// Connections, if set, closes each accepted connection when its certificate is no longer valid.
	Connections *Connections
	// Refused is called to record each connection that is rejected because of the client's identity.
	Refused   Recorder
	Handshake time.Duration // time limit for a TLS handshake
	Logger    *slog.Logger
}

// NewClusterPort returns a ClusterPort. Call Run to start accepting connections.
func NewClusterPort(cfg ClusterPortConfig) *ClusterPort {
	addr := cfg.Listener.Addr()
	return &ClusterPort{Raft: newConnListener(addr), GRPC: newConnListener(addr), Removed: newConnListener(addr), cfg: cfg, open: map[*peerConn]struct{}{}}
}

// peerConn is a connection from an authenticated server.
type peerConn struct {
	*tls.Conn
	server string // the server's ID
	// nonMember is true if the remote server was not a member when it connected. The field is set once, with
	// port.mu held.
	nonMember bool
	port      *ClusterPort
}

func (c *peerConn) Close() error {
	c.port.mu.Lock()
	delete(c.port.open, c)
	c.port.mu.Unlock()
	if all := c.port.cfg.Connections; all != nil {
		all.remove(c.NetConn())
	}
	return c.Conn.Close()
}

// Run accepts connections until ctx is done or the listener fails.
func (p *ClusterPort) Run(ctx context.Context) error {
	stop := context.AfterFunc(ctx, func() { p.cfg.Listener.Close() })
	defer stop()
	defer p.wg.Wait()
	defer p.Raft.Close()
	defer p.GRPC.Close()
	defer p.Removed.Close()
	backoff := wait.Backoff{First: 5 * time.Millisecond, Max: time.Second}
	for {
		conn, err := p.cfg.Listener.Accept()
		switch {
		case err == nil:
			backoff.Reset()
			p.wg.Go(func() { p.handshake(ctx, conn) })
		case ctx.Err() != nil:
			return ctx.Err()
		case errors.Is(err, net.ErrClosed):
			return fmt.Errorf("cluster port: %w", err)
		default: // out of file descriptors, or the client has already disconnected
			p.cfg.Logger.Warn("cluster connection not accepted", "error", err)
			_ = wait.Sleep(ctx, backoff.Next()) // Accept fails once ctx is done
		}
	}
}

// handshake authenticates the client and passes the connection to the appropriate listener. It closes the
// connection if the client is rejected.
func (p *ClusterPort) handshake(ctx context.Context, raw net.Conn) {
	ctx, cancel := context.WithTimeout(ctx, p.cfg.Handshake)
	defer cancel()
	conn := &peerConn{Conn: tls.Server(raw, p.cfg.TLS), port: p}
	if err := conn.HandshakeContext(ctx); err != nil {
		p.cfg.Logger.Debug("cluster handshake refused", "from", raw.RemoteAddr().String(), "error", err)
		if isAboutIdentity(err) {
			p.cfg.Refused("nobody", "cluster port", raw.RemoteAddr(), codes.Unauthenticated, err.Error())
		}
		raw.Close()
		return
	}
	state := conn.ConnectionState()
	principal, ok, err := identity.PeerPrincipal(state, p.cfg.TrustDomain)
	if err != nil || !ok || principal.Role != identity.Server {
		p.cfg.Logger.Warn("cluster connection refused", "from", raw.RemoteAddr().String(), "who", principal.String())
		p.cfg.Refused(p.spiffeID(principal), "cluster port", raw.RemoteAddr(), codes.PermissionDenied, "the client did not present a server certificate")
		conn.Close()
		return
	}
	conn.server = principal.Name
	if all := p.cfg.Connections; all != nil {
		all.add(raw, &openConnection{paths: state.VerifiedChains})
	}
	isRaft := state.NegotiatedProtocol == identity.ALPNRaft
	if !isRaft && p.cfg.AwaitMember != nil {
		p.cfg.AwaitMember(ctx, principal.Name)
	}
	p.mu.Lock()
	conn.nonMember = !p.cfg.IsMember(principal.Name)
	p.open[conn] = struct{}{} // makes the connection visible to CloseRemoved
	p.mu.Unlock()
	switch {
	case conn.nonMember && isRaft:
		p.cfg.Logger.Warn("cluster connection refused", "from", raw.RemoteAddr().String(), "who", principal.String())
		p.cfg.Refused(p.spiffeID(principal), "cluster port", raw.RemoteAddr(), codes.PermissionDenied, "the server is not a member of this cluster")
		conn.Close()
	case conn.nonMember:
		p.Removed.add(conn)
	case isRaft:
		p.Raft.add(conn)
	default:
		p.GRPC.add(conn)
	}
}

// spiffeID returns the SPIFFE ID of a client, or "nobody".
func (p *ClusterPort) spiffeID(principal identity.Principal) string {
	if principal.Name == "" {
		return "nobody"
	}
	return principal.ID(p.cfg.TrustDomain)
}

// CloseRemoved closes connections from servers that are no longer members.
//
// It also closes any connection that a new member opened before the local server learned of that member. Such
// a connection is treated as coming from a non-member for as long as it stays open. Closing it forces the new
// member to reconnect, and the new connection is admitted.
func (p *ClusterPort) CloseRemoved() {
	p.mu.Lock()
	var stale []*peerConn
	for c := range p.open {
		if p.cfg.IsMember(c.server) == c.nonMember {
			stale = append(stale, c)
		}
	}
	p.mu.Unlock()
	for _, c := range stale {
		if !c.nonMember {
			p.cfg.Logger.Info("connection of a removed server cut", "server", c.server)
		}
		c.NetConn().Close() // skip the TLS alert, because the client may not be reading
	}
}

// ConnListener is a net.Listener for connections that were accepted elsewhere.
type ConnListener struct {
	addr  net.Addr
	conns chan net.Conn
	once  sync.Once
	done  chan struct{} // closed by Close
}

func newConnListener(addr net.Addr) *ConnListener {
	return &ConnListener{addr: addr, conns: make(chan net.Conn), done: make(chan struct{})}
}

func (b *ConnListener) add(c net.Conn) {
	select {
	case b.conns <- c:
	case <-b.done:
		c.Close()
	}
}

// Accept implements net.Listener.
func (b *ConnListener) Accept() (net.Conn, error) {
	select {
	case c := <-b.conns:
		return c, nil
	case <-b.done:
		return nil, net.ErrClosed
	}
}

// Close implements net.Listener.
func (b *ConnListener) Close() error {
	b.once.Do(func() { close(b.done) })
	return nil
}

// Addr implements net.Listener.
func (b *ConnListener) Addr() net.Addr { return b.addr }

// HandshakeDone provides gRPC transport credentials for connections whose TLS handshake ClusterPort has
// already completed.
type HandshakeDone struct {
	credentials.TransportCredentials
}

// ServerHandshake implements credentials.TransportCredentials.
func (HandshakeDone) ServerHandshake(c net.Conn) (net.Conn, credentials.AuthInfo, error) {
	t, ok := c.(*peerConn)
	if !ok {
		return nil, nil, errors.New("the connection was not accepted on the cluster port")
	}
	return c, credentials.TLSInfo{
		State:          t.ConnectionState(),
		CommonAuthInfo: credentials.CommonAuthInfo{SecurityLevel: credentials.PrivacyAndIntegrity},
	}, nil
}

// Clone implements credentials.TransportCredentials.
func (h HandshakeDone) Clone() credentials.TransportCredentials { return h }
