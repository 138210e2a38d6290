package portal

import (
	"context"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
)

// Connections provides the agent's connections to the servers.
type Connections struct {
	// Current returns the connection that the agent keeps open, or nil if there is none.
	Current func() grpc.ClientConnInterface
	Servers func() []string
	// Connect opens a connection to a server for the duration of the use function.
	Connect func(ctx context.Context, server string, use func(context.Context, grpc.ClientConnInterface) error) error
}

// failover sends each call on the agent's open connection. If that server cannot handle it, failover tries the others.
type failover struct {
	Connections
	dials *rate.Limiter // visitors must not be able to cause TLS handshakes at any rate
}

// NewFailover returns a connection for unary calls that uses any server.
func NewFailover(c Connections) grpc.ClientConnInterface {
	return failover{c, rate.NewLimiter(rate.Every(50*time.Millisecond), 50)}
}

// Invoke implements grpc.ClientConnInterface.
func (f failover) Invoke(ctx context.Context, method string, req, resp any, opts ...grpc.CallOption) error {
	call := func(ctx context.Context, conn grpc.ClientConnInterface) error {
		return conn.Invoke(ctx, method, req, resp, opts...)
	}
	err := status.Error(codes.Unavailable, "the agent is not connected to a server")
	if conn := f.Current(); conn != nil {
		err = call(ctx, conn)
	}
	for _, server := range f.Servers() {
		switch status.Code(err) {
		case codes.Unavailable, codes.Canceled, codes.Unimplemented, codes.Unknown: // a failed dial has no code
		default:
			return err
		}
		if ctx.Err() != nil || !f.dials.Allow() {
			return err
		}
		err = f.Connect(ctx, server, call)
	}
	return err
}

// NewStream implements grpc.ClientConnInterface.
func (failover) NewStream(context.Context, *grpc.StreamDesc, string, ...grpc.CallOption) (grpc.ClientStream, error) {
	return nil, status.Error(codes.Unimplemented, "the portal makes only unary calls")
}
