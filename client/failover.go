package client

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/backoff"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/connectivity"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/net/reach"
)

// failoverConn is a grpc.ClientConnInterface over several servers. It sends a call to the first
// reachable server. If that server responds with UNAVAILABLE, because it has no leader or is
// shutting down, the call goes to the next server. Each server receives the call at most once.
//
// Failover is safe because every call can be repeated: it is a read, carries an idempotency key, or
// is idempotent by nature.
type failoverConn struct {
	config *tls.Config
	dial   func(ctx context.Context, network, address string) (net.Conn, error) // replaced in tests

	mu      sync.Mutex
	servers []*serverConn // in failover order; reordering allocates a new slice
	headers clusterHeaders
}

// clusterHeaders holds the latest cluster information from the response headers.
type clusterHeaders struct {
	roots      []string // from rootsHeader
	mustRenew  bool     // from renewHeader
	advertised []string // from adminServersHeader
}

// serverConn is the connection to one server. It also implements the gRPC transport credentials for the
// connection, so that it can record why a TLS handshake failed.
type serverConn struct {
	address string
	*grpc.ClientConn
	credentials.TransportCredentials

	mu      sync.Mutex
	lastErr error // from the most recent connection attempt
}

const (
	// headStart is how long to wait for one server before also connecting to the next.
	headStart = 250 * time.Millisecond
	// connectTimeout limits a connection attempt.
	connectTimeout = 5 * time.Second

	maxMessage = 64<<20 + 1<<20
)

// Response headers that describe the cluster.
const (
	// adminServersHeader lists the admin addresses of all servers.
	adminServersHeader = "zt-admin-servers"
	// rootsHeader lists the IDs of the cluster's roots, starting with the signing root.
	rootsHeader = "zt-roots"
	// renewHeader is the response header in which a server asks the client to renew its certificate during a
	// root rotation. The cluster cannot revoke the old root while the client depends on it. Servers therefore
	// send the header until the cluster has recorded that the client has a certificate from the current
	// signing root.
	renewHeader = "zt-renew"
)

// dialServers prepares a connection to each address. It does not connect until the first call.
func dialServers(addresses []string, config *tls.Config) (*failoverConn, error) {
	if len(addresses) == 0 {
		return nil, errors.New("at least one server address is required")
	}
	f := &failoverConn{config: config, dial: new(net.Dialer).DialContext}
	if err := f.addServers(addresses); err != nil {
		return nil, errors.Join(err, f.Close())
	}
	return f, nil
}

// addServers prepares a connection to each address that does not have one yet.
func (f *failoverConn) addServers(addresses []string) error {
	f.mu.Lock()
	defer f.mu.Unlock()
	for _, address := range addresses {
		if slices.ContainsFunc(f.servers, func(s *serverConn) bool { return s.address == address }) {
			continue
		}
		if err := reach.Admin.Check(address); err != nil {
			return fmt.Errorf("server %w", err)
		}
		s := &serverConn{address: address, TransportCredentials: credentials.NewTLS(f.config)}
		conn, err := grpc.NewClient("passthrough:///"+address,
			grpc.WithContextDialer(func(ctx context.Context, address string) (net.Conn, error) {
				c, err := f.dial(ctx, "tcp", address)
				return c, s.recordError(err)
			}),
			grpc.WithTransportCredentials(s),
			grpc.WithConnectParams(grpc.ConnectParams{Backoff: backoff.Config{BaseDelay: 100 * time.Millisecond, Multiplier: 1.6, MaxDelay: time.Second}, MinConnectTimeout: connectTimeout}),
			grpc.WithDefaultCallOptions(grpc.MaxCallRecvMsgSize(maxMessage), grpc.MaxCallSendMsgSize(maxMessage)),
		)
		if err != nil {
			return fmt.Errorf("server %s: %w", address, err)
		}
		s.ClientConn = conn
		f.servers = append(f.servers, s)
	}
	return nil
}

// recordError saves and returns the error of a connection attempt. Saving is necessary because gRPC itself
// reports connection errors only when an RPC fails.
func (s *serverConn) recordError(err error) error {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.lastErr = err
	return err
}

// ClientHandshake performs the TLS handshake and records its error.
func (s *serverConn) ClientHandshake(ctx context.Context, authority string, raw net.Conn) (net.Conn, credentials.AuthInfo, error) {
	c, info, err := s.TransportCredentials.ClientHandshake(ctx, authority, raw)
	return &recordingConn{c, s}, info, s.recordError(err)
}

// recordingConn records the first read error of a connection. With TLS 1.3, a rejected client certificate
// appears as a read error, because the server rejects the certificate only after the client has completed the
// handshake.
type recordingConn struct {
	net.Conn
	server *serverConn
}

func (c *recordingConn) Read(b []byte) (int, error) {
	n, err := c.Conn.Read(b)
	c.server.mu.Lock()
	defer c.server.mu.Unlock()
	if c.server.lastErr == nil {
		c.server.lastErr = err
	}
	return n, err
}

// Clone returns s itself, because its configuration never changes.
func (s *serverConn) Clone() credentials.TransportCredentials { return s }

// waitReady connects to the server and reports whether the connection is ready.
func (s *serverConn) waitReady(ctx context.Context) bool {
	for {
		state := s.GetState()
		switch state {
		case connectivity.Ready:
			return true
		case connectivity.TransientFailure, connectivity.Shutdown:
			return false
		case connectivity.Idle:
			s.Connect()
		case connectivity.Connecting:
		}
		if !s.WaitForStateChange(ctx, state) {
			return false
		}
	}
}

// connectError returns an error that explains why the server is unreachable.
func (s *serverConn) connectError() error {
	s.mu.Lock()
	defer s.mu.Unlock()
	if s.lastErr == nil {
		return reach.Admin.Explain(s.address, context.DeadlineExceeded)
	}
	return reach.Admin.Explain(s.address, s.lastErr)
}

// firstReady returns the first server that accepts a connection, or nil if none does. It dials the servers in
// order. If a server fails or has not connected within headStart, firstReady also starts dialing the next
// server.
func firstReady(ctx context.Context, servers []*serverConn) *serverConn {
	ctx, cancel := context.WithTimeout(ctx, connectTimeout)
	defer cancel()
	results := make(chan *serverConn, len(servers)) // receives nil for an unreachable server
	started, failed := 0, 0
	for failed < len(servers) {
		var next <-chan time.Time
		if started < len(servers) {
			s := servers[started]
			started++
			go func() {
				if s.waitReady(ctx) {
					results <- s
				} else {
					results <- nil
				}
			}()
			next = time.After(headStart)
		}
		select {
		case s := <-results:
			if s != nil {
				return s
			}
			failed++
		case <-next:
		}
	}
	return nil
}

// Close closes all connections.
func (f *failoverConn) Close() error {
	var errs []error
	for _, s := range f.ordered() {
		errs = append(errs, s.ClientConn.Close())
	}
	return errors.Join(errs...)
}

// ordered returns the servers in failover order. The caller must not modify the slice.
func (f *failoverConn) ordered() []*serverConn {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.servers
}

// moveToFront moves s to the start of the failover order.
func (f *failoverConn) moveToFront(s *serverConn) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.servers[0] != s {
		f.servers = append([]*serverConn{s}, without(f.servers, s)...)
	}
}

// moveToBack moves s to the end of the failover order.
func (f *failoverConn) moveToBack(s *serverConn) {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.servers = append(without(f.servers, s), s)
}

func without(servers []*serverConn, s *serverConn) []*serverConn {
	return slices.DeleteFunc(slices.Clone(servers), func(other *serverConn) bool { return other == s })
}

// unreachableError reports that a call was not sent because no server was reachable. It holds each
// server's connection error.
type unreachableError struct{ errs []error }

func (u *unreachableError) Error() string {
	lines := make([]string, len(u.errs))
	for i, err := range u.errs {
		lines[i] = err.Error()
	}
	return "no server can be reached: " + strings.Join(lines, "; ")
}

// temporary reports whether any of the servers may become reachable soon.
func (u *unreachableError) temporary() bool { return slices.ContainsFunc(u.errs, reach.IsTemporary) }

// GRPCStatus returns the error as an UNAVAILABLE status.
func (u *unreachableError) GRPCStatus() *status.Status {
	return status.New(codes.Unavailable, u.Error())
}

// Invoke performs a unary call.
func (f *failoverConn) Invoke(ctx context.Context, method string, args, reply any, opts ...grpc.CallOption) error {
	_, err := f.invoke(ctx, method, args, reply, opts)
	return err
}

// The invoke method is like Invoke, but also reports whether the call may have taken effect on any server.
// The returned error is not enough to determine that, because the error describes only the attempt on the
// last server.
func (f *failoverConn) invoke(ctx context.Context, method string, args, reply any, opts []grpc.CallOption) (mayHaveWorked bool, err error) {
	err = f.tryServers(ctx, func(s *serverConn) error {
		var header metadata.MD
		err := s.Invoke(ctx, method, args, reply, append(slices.Clone(opts), grpc.Header(&header))...)
		f.recordHeaders(header)
		mayHaveWorked = mayHaveWorked || !hadNoEffect(err)
		return err
	})
	return mayHaveWorked, err
}

func (f *failoverConn) recordHeaders(header metadata.MD) {
	f.mu.Lock()
	defer f.mu.Unlock()
	if roots := header.Get(rootsHeader); len(roots) > 0 {
		f.headers.roots, f.headers.mustRenew = roots, len(header.Get(renewHeader)) > 0
	}
	if advertised := header.Get(adminServersHeader); len(advertised) > 0 {
		f.headers.advertised = advertised
	}
}

func (f *failoverConn) lastHeaders() clusterHeaders {
	f.mu.Lock()
	defer f.mu.Unlock()
	return f.headers
}

// NewStream opens a stream. Failover is safe because all streaming methods are read-only.
func (f *failoverConn) NewStream(ctx context.Context, desc *grpc.StreamDesc, method string, opts ...grpc.CallOption) (stream grpc.ClientStream, err error) {
	err = f.tryServers(ctx, func(s *serverConn) (err error) {
		stream, err = s.NewStream(ctx, desc, method, opts...)
		return err
	})
	return stream, err
}

// tryServers sends a call to one server after another until a server returns a result other than
// UNAVAILABLE.
func (f *failoverConn) tryServers(ctx context.Context, call func(*serverConn) error) error {
	var lastErr error
	for left := f.ordered(); len(left) > 0; {
		s := firstReady(ctx, left)
		if errors.Is(ctx.Err(), context.Canceled) {
			return status.FromContextError(ctx.Err()).Err()
		}
		if s == nil {
			if lastErr != nil {
				return lastErr
			}
			unreachable := &unreachableError{}
			for _, s := range left {
				unreachable.errs = append(unreachable.errs, s.connectError())
			}
			return unreachable
		}
		f.moveToFront(s)
		err := call(s)
		switch code := status.Code(err); {
		case code == codes.DeadlineExceeded:
			f.moveToBack(s) // the server is unresponsive, so the next call tries another server first
			return err
		case code == codes.Unimplemented:
			return reach.Admin.Explain(s.address, err)
		case code != codes.Unavailable || ctx.Err() != nil:
			return err
		}
		f.moveToBack(s)
		left, lastErr = without(left, s), err
	}
	return lastErr
}
