// Package nodeclient is a client for the servers' node port (7401). It exchanges a join token for
// certificates, renews them, and verifies every issued certificate before use. Both ztagent and ztctl
// bootstrap use it to enroll.
package nodeclient

import (
	"context"
	"crypto/tls"
	"errors"
	"fmt"
	"net"
	"slices"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/keepalive"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/net/reach"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// callTimeout is the timeout for a request to one server. It is long enough to cover a leader election,
	// because an enrollment must be committed through Raft.
	callTimeout = 10 * time.Second
	// connectTimeout limits how long connecting to one server may take. It is shorter than callTimeout, so
	// that an unresponsive host leaves time to try the other servers.
	connectTimeout = 5 * time.Second

	firstRetry = 500 * time.Millisecond
	maxRetry   = 30 * time.Second
	// maxRequestedDelay caps the retry delay that a busy server can request.
	maxRequestedDelay = time.Minute
)

// Client sends requests to a cluster's servers. Each request opens a new connection, because requests are
// minutes to days apart.
type Client struct {
	Servers []string    // node port addresses (host:port), tried in order
	From    string      // source IP address; empty means any
	TLS     *tls.Config // from identity.ClientConfig or identity.PinnedClientConfig
	// Headers holds gRPC metadata that is sent with every request. It may be nil.
	Headers map[string]string
	// Gateways lists the addresses to which a long-lived connection should move when they respond; see ServerList.
	Gateways []string
}

// RefusedError is a permanent failure. Retrying the request, on the same server or another, would not change
// the result.
type RefusedError struct{ err error }

func (e *RefusedError) Error() string { return e.err.Error() }

func (e *RefusedError) Unwrap() error { return e.err }

// Permanent marks an error from Request.Evidence as permanent, so that Enrol returns it instead of retrying.
func Permanent(err error) error { return &RefusedError{err} }

// untrustedError is returned when a server cannot prove that it belongs to the cluster. No request was sent
// to that server.
type untrustedError struct{ err error }

func (e *untrustedError) Error() string { return e.err.Error() }

func (e *untrustedError) Unwrap() error { return e.err }

// Call tries the servers in order until one responds. It returns a *RefusedError in these cases:
//   - A server rejects the request.
//   - None of the servers belongs to the cluster.
//   - The server list is empty.
func (c *Client) Call(ctx context.Context, call func(context.Context, ztv1.NodeServiceClient) error) error {
	if len(c.Servers) == 0 {
		return &RefusedError{errors.New("no servers are configured")}
	}
	var errs []error
	untrusted := 0
	for _, server := range c.Servers {
		err := c.callOne(ctx, server, call)
		if err == nil {
			return nil
		}
		if _, ok := errors.AsType[*untrustedError](err); ok {
			untrusted++
		}
		err = reach.Node.Explain(server, err)
		if isRejection(status.Code(err)) {
			return &RefusedError{err}
		}
		errs = append(errs, err)
		if ctx.Err() != nil {
			break
		}
	}
	err := errors.Join(errs...)
	if err != nil && untrusted == len(errs) {
		return &RefusedError{err}
	}
	return err
}

func (c *Client) callOne(ctx context.Context, server string, call func(context.Context, ztv1.NodeServiceClient) error) error {
	ctx, cancel := context.WithTimeout(ctx, callTimeout)
	defer cancel()
	return c.Connect(ctx, server, func(ctx context.Context, conn grpc.ClientConnInterface) error {
		return call(ctx, ztv1.NewNodeServiceClient(conn))
	})
}

// Retry repeats Call with exponential backoff until the request succeeds, a server rejects it, or ctx is
// canceled. If onRetry is not nil, Retry calls it before each delay.
func (c *Client) Retry(ctx context.Context, onRetry func(err error, pause time.Duration), call func(context.Context, ztv1.NodeServiceClient) error) error {
	return retry(ctx, onRetry, func() error { return c.Call(ctx, call) })
}

// retry implements Retry for any function that contacts the servers.
func retry(ctx context.Context, onRetry func(err error, pause time.Duration), call func() error) error {
	backoff := wait.Backoff{First: firstRetry, Max: maxRetry}
	for {
		err := call()
		if _, refused := errors.AsType[*RefusedError](err); err == nil || refused {
			return err
		}
		pause := max(backoff.Next(), requestedDelay(err))
		if ctx.Err() == nil && onRetry != nil {
			onRetry(err, pause)
		}
		if wait.Sleep(ctx, pause) != nil {
			return fmt.Errorf("%w (%w)", err, ctx.Err())
		}
	}
}

// Connect connects to one server, passes the connection to the given function, and then closes the
// connection.
func (c *Client) Connect(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error {
	// Capture the verification error here, because gRPC reports a failed handshake only as text.
	distrust := make(chan error, 1)
	config := c.TLS.Clone()
	verify := config.VerifyConnection
	config.VerifyConnection = func(cs tls.ConnectionState) error {
		err := verify(cs)
		if err != nil {
			select {
			case distrust <- err:
			default:
			}
		}
		return err
	}
	dialer := c.Dialer()
	conn, err := grpc.NewClient("passthrough:///"+server,
		grpc.WithTransportCredentials(credentials.NewTLS(config)),
		grpc.WithPerRPCCredentials(headers(c.Headers)),
		grpc.WithKeepaliveParams(keepalive.ClientParameters{Time: 10 * time.Second, Timeout: 5 * time.Second}),
		// With dynamic windows, gRPC would answer each acknowledgment of a traffic report with a ping, which the server
		// must answer in turn.
		grpc.WithStaticStreamWindowSize(1<<20), grpc.WithStaticConnWindowSize(4<<20),
		grpc.WithContextDialer(func(ctx context.Context, addr string) (net.Conn, error) { return dialer.DialContext(ctx, "tcp", addr) }),
	)
	if err != nil {
		return err
	}
	defer conn.Close()
	if err = use(ctx, conn); err == nil {
		return nil
	}
	select {
	case reason := <-distrust:
		return &untrustedError{reason}
	default:
		return err
	}
}

// The headers type adds fixed metadata to every request. It implements credentials.PerRPCCredentials.
type headers map[string]string

func (h headers) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return h, nil
}

func (headers) RequireTransportSecurity() bool { return true }

// Dialer returns a dialer that uses c.From as its source address.
func (c *Client) Dialer() *net.Dialer {
	dialer := &net.Dialer{Timeout: connectTimeout}
	if c.From != "" {
		dialer.LocalAddr = &net.TCPAddr{IP: net.ParseIP(c.From)}
	}
	return dialer
}

// requestedDelay returns the retry delay that a busy server requested in err, or 0.
func requestedDelay(err error) time.Duration {
	s, ok := errors.AsType[interface {
		error
		GRPCStatus() *status.Status
	}](err)
	if !ok {
		return 0
	}
	for _, d := range s.GRPCStatus().Details() {
		if r, ok := d.(*errdetails.RetryInfo); ok {
			return min(r.GetRetryDelay().AsDuration(), maxRequestedDelay)
		}
	}
	return 0
}

// isRejection reports whether c indicates a permanent failure that a retry would not fix.
func isRejection(c codes.Code) bool {
	switch c {
	case codes.InvalidArgument, codes.NotFound, codes.PermissionDenied, codes.Unauthenticated,
		codes.AlreadyExists, codes.FailedPrecondition, codes.Unimplemented:
		return true
	}
	return false
}

// ServerList holds the addresses of a cluster's servers.
type ServerList struct {
	Servers []string `json:"servers"`        // node port addresses, nearest first
	Near    int      `json:"near,omitempty"` // number of leading Servers that are in the instance's zone
	// Gateways lists the network gateways that can relay the instance's connections to the servers.
	Gateways []string `json:"gateways,omitempty"`
}

// Updated returns the server list from a server's response. If the response's list is empty or invalid,
// Updated returns the current list.
func (l ServerList) Updated(answer interface {
	GetServers() []string
	GetNear() uint32
},
) ServerList {
	servers, near := answer.GetServers(), int(answer.GetNear())
	invalid := func(server string) bool { return reach.Node.Check(server) != nil }
	if len(servers) == 0 || near > len(servers) || slices.ContainsFunc(servers, invalid) {
		return l
	}
	out := ServerList{Servers: slices.Clone(servers), Near: near}
	if a, ok := answer.(interface{ GetGateways() []string }); ok && !slices.ContainsFunc(a.GetGateways(), invalid) {
		out.Gateways = slices.Clone(a.GetGateways())
	}
	return out
}

// Sorted returns the servers in a stable order, with servers in the instance's zone first. The order is the
// same no matter which server sent the list.
func (l ServerList) Sorted() []string {
	out := slices.Clone(l.Servers)
	slices.Sort(out[:l.Near])
	slices.Sort(out[l.Near:])
	return out
}
