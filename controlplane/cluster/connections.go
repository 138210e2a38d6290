package cluster

import (
	"errors"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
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

// retireConns stops using the current connections for new calls, and closes each one when its calls have ended. The
// caller must hold c.mu.
func (c *Cluster) retireConns() {
	deadline := time.Now().Add(retiredTime)
	for _, conn := range c.conns {
		c.retired[conn] = time.AfterFunc(idleTime, func() { c.closeRetired(conn, deadline) })
	}
	clear(c.conns)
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
