package cluster

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Servers close a connection when the certificate that opened it expires or loses its root. To keep that from
// interrupting calls, a Cluster switches to new connections well before then.
const (
	// maxConnAge is how long new calls use the same connection. A server's certificate is normally valid for
	// more than three days after a connection is opened.
	maxConnAge = 24 * time.Hour
	// retiredTime is the longest time that a replaced connection stays open for the calls that are in progress.
	retiredTime = time.Hour
	// idleTime is how long a connection without calls stays open.
	idleTime = 30 * time.Second
)

// Conn returns the shared connection to an address, and creates it on first use. Do not keep the connection
// for later calls, because the Cluster replaces its connections from time to time.
func (c *Cluster) Conn(address string) (*grpc.ClientConn, error) {
	version := ""
	if c.cfg.CredentialsVersion != nil {
		version = c.cfg.CredentialsVersion()
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.conns == nil {
		return nil, errors.New("this server is stopping")
	}
	if version != c.connsVersion || time.Since(c.connsSince) > maxConnAge {
		c.retireConns()
		c.connsVersion, c.connsSince = version, time.Now()
	}
	if conn := c.conns[address]; conn != nil {
		return conn, nil
	}
	creds := credentials.NewTLS(c.cfg.TLS)
	if c.cfg.WrapCredentials != nil {
		creds = c.cfg.WrapCredentials(creds)
	}
	conn, err := grpc.NewClient("passthrough:///"+address,
		grpc.WithTransportCredentials(creds),
		grpc.WithConnectParams(grpc.ConnectParams{
			Backoff:           backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, Jitter: 0.2, MaxDelay: 2 * time.Second},
			MinConnectTimeout: 2 * time.Second,
		}),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 2 * time.Second, Timeout: 2 * time.Second, PermitWithoutStream: true}),
		grpc.WithIdleTimeout(idleTime),
		grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(64<<20)),
	)
	if err != nil {
		return nil, err
	}
	c.conns[address] = conn
	return conn, nil
}

// Reconnect ends the reconnection backoff for an address at which a server has just responded. It returns when
// the peer at that address counts as reachable, or when ctx is done.
//
// The backoff cannot simply be dropped, because it lets calls to a dead host fail at once instead of after the
// connection timeout. Reconnect replaces the connection instead of resetting its backoff, because gRPC fails all
// calls on a broken connection until the next attempt has succeeded.
func (c *Cluster) Reconnect(ctx context.Context, address string) {
	c.mu.Lock()
	if conn := c.conns[address]; conn != nil && conn.GetState() != connectivity.Ready {
		c.retire(address)
	}
	c.mu.Unlock()
	for {
		changed := c.Changed.Next()
		if !c.wakeUnreachable(address) || wait.For(ctx, changed) != nil {
			return
		}
	}
}

// wakeUnreachable reports whether an unreachable peer has the given address, and ends the pause in that peer's
// watchProxies loop.
func (c *Cluster) wakeUnreachable(address string) bool {
	c.mu.Lock()
	defer c.mu.Unlock()
	for _, p := range c.peers {
		if p.address == address && !p.reachable {
			wait.Wake(p.wake)
			return true
		}
	}
	return false
}

// retireConns retires all current connections. The caller must hold c.mu.
func (c *Cluster) retireConns() {
	for address := range c.conns {
		c.retire(address)
	}
}

// retire stops using the connection to an address for new calls, and closes the connection when its calls have
// ended. The caller must hold c.mu.
func (c *Cluster) retire(address string) {
	conn, deadline := c.conns[address], time.Now().Add(retiredTime)
	c.retired[conn] = time.AfterFunc(idleTime, func() { c.closeRetired(conn, deadline) })
	delete(c.conns, address)
}

// closeRetired closes a replaced connection if it is idle or the deadline has passed. Otherwise, it checks again later.
func (c *Cluster) closeRetired(conn *grpc.ClientConn, deadline time.Time) {
	c.mu.Lock()
	if timer := c.retired[conn]; timer != nil && conn.GetState() != connectivity.Idle && time.Now().Before(deadline) {
		timer.Reset(idleTime)
		c.mu.Unlock()
		return
	}
	delete(c.retired, conn)
	c.mu.Unlock()
	_ = conn.Close()
}

func (c *Cluster) close() {
	c.mu.Lock()
	defer c.mu.Unlock()
	c.retireConns()
	for conn, timer := range c.retired {
		timer.Stop()
		_ = conn.Close()
	}
	c.conns, c.retired = nil, nil
}
