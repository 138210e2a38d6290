package console

import (
	"context"
	"errors"
	"net/http"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/ztmesh/ztmesh/client"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// cluster is the console's connection to the servers. The console can run for longer than a credential is valid,
// so the client is replaced when the user's context changes.
type cluster struct {
	cfg Config

	mu     sync.Mutex
	client *client.Client
}

func (c *cluster) current() *client.Client {
	c.mu.Lock()
	defer c.mu.Unlock()
	return c.client
}

// The read method performs a unary call. If the call fails in a way that a new credential could fix, the method
// reloads the user's context and tries again.
func (c *cluster) read(ctx context.Context, method string, req proto.Message, reply any) error {
	ctx, cancel := context.WithTimeout(ctx, c.cfg.Timeout)
	defer cancel()
	used := c.current()
	err := readOrStale(ctx, used, method, req, reply)
	// A server rejects an expired certificate during the TLS handshake, which gRPC reports as UNAVAILABLE.
	if !slices.Contains([]codes.Code{codes.Unauthenticated, codes.PermissionDenied, codes.Unavailable}, status.Code(err)) {
		return err
	}
	latest, reloadErr := c.reload()
	if _, expired := errors.AsType[*client.ExpiredError](reloadErr); expired {
		return &failure{http.StatusUnauthorized, "login", reloadErr.Error(), strings.Join(c.cfg.Hints(reloadErr), "; ")}
	}
	if latest == used {
		return err
	}
	return readOrStale(ctx, latest, method, req, reply)
}

// readOrStale performs a call. If the cluster has no leader, it repeats the call as a stale read instead of
// waiting for an election, because the console is most needed during an outage.
func readOrStale(ctx context.Context, c *client.Client, method string, req proto.Message, reply any) error {
	err := c.Conn().Invoke(ctx, method, req, reply, client.NoRetry())
	if stale := req.ProtoReflect().Descriptor().Fields().ByName("stale"); stale != nil && status.Code(err) == codes.Unavailable {
		req = proto.Clone(req)
		req.ProtoReflect().Set(stale, protoreflect.ValueOfBool(true))
		err = c.Conn().Invoke(ctx, method, req, reply, client.NoRetry())
	}
	if status.Code(err) == codes.ResourceExhausted {
		return c.Conn().Invoke(ctx, method, req, reply) // the client waits out a rate limit
	}
	return err
}

// rateLimitWait is how long a stream waits for the user's rate limit, as the client does for unary calls.
const rateLimitWait = 4 * time.Second

// retryRateLimited opens a stream. Unlike the client's RetryRead, it does not wait for unreachable servers.
func retryRateLimited(ctx context.Context, open func(context.Context) error) error {
	for end := time.Now().Add(rateLimitWait); ; {
		err := open(ctx)
		if status.Code(err) != codes.ResourceExhausted || time.Now().After(end) {
			return err
		}
		if wait.Sleep(ctx, 100*time.Millisecond) != nil {
			return err
		}
	}
}

// reload replaces the client if the user's context has changed. It returns the client to use, even after an error.
func (c *cluster) reload() (*client.Client, error) {
	c.mu.Lock()
	defer c.mu.Unlock()
	next, err := c.cfg.Reconnect()
	if err != nil {
		return c.client, err
	}
	old, x := c.client.Context(), next.Context()
	newServer := slices.ContainsFunc(x.Servers, func(s string) bool { return !slices.Contains(old.Servers, s) })
	if x.Certificate == old.Certificate && x.Roots == old.Roots && !newServer {
		next.Close()
		return c.client, nil
	}
	replaced := c.client
	time.AfterFunc(c.cfg.Timeout, func() { replaced.Close() }) // let running calls finish
	c.client = next
	return next, nil
}

// maintenanceInterval is how often the console looks for new servers and checks its credential.
const maintenanceInterval = time.Minute

// maintain keeps the client usable until ctx is done. It adds the servers that the cluster advertises, so that
// calls can fail over to them. It also renews the credential when renewal is due, as every ztctl command does.
// Errors are ignored, because the user sees them in the next call.
func (c *cluster) maintain(ctx context.Context) {
	tick := time.NewTicker(maintenanceInterval)
	defer tick.Stop()
	for {
		latest, _ := c.reload()
		if _, _, err := latest.Servers(ctx); err == nil {
			_, _ = latest.Renew(ctx)
		}
		select {
		case <-ctx.Done():
			return
		case <-tick.C:
		}
	}
}
