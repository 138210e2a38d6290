package meter

import (
	"context"
	"time"

	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/internal/util/wait"
)

const (
	// lateAge is the age from which a proxy may have given up on a flush. A proxy without an agent closes its connection if
	// the server takes a second to respond to a ping.
	lateAge = 750 * time.Millisecond
	// closeTime is how long the server takes at most to notice that a connection has been closed.
	closeTime = 250 * time.Millisecond
)

// checkAwaited returns an error if the proxy no longer waits for the response to a flush of the given age.
//
// If this server or the network has stalled, the proxy closes the connection and repeats the flush to another server.
// The original flush still arrives when the stall ends, immediately followed by the end of the connection. Counting it
// would count the traffic twice. A proxy with a wrong clock is merely delayed.
func checkAwaited(ctx context.Context, age time.Duration) error {
	for age.Abs() >= lateAge {
		start := time.Now()
		if wait.Sleep(ctx, closeTime) != nil {
			break
		}
		age = time.Since(start) // the server may have stalled again
	}
	return status.FromContextError(ctx.Err()).Err()
}
