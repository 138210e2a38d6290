package credentials

import (
	"context"
	"errors"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// followInterval is how often the agent checks whether Envoy's configuration comes from another server.
	followInterval = 250 * time.Millisecond
	// firstResponseTimeout limits how long a server may take to send its first list.
	firstResponseTimeout = 10 * time.Second
	// stableWatch is the minimum lifetime of a stream that resets the reconnection backoff.
	stableWatch = 10 * time.Second
	// reportInterval is the minimum time between two reports to a server.
	reportInterval = 50 * time.Millisecond
	// maxHeld is the API's limit for the number of credentials in a report.
	maxHeld = 4096
)

var errMoved = errors.New("the proxy's configuration now comes from another server")

// watch keeps a WatchCredentials stream open until ctx is canceled.
func (h *Holder) watch(ctx context.Context) {
	backoff := wait.Backoff{First: xds.RetryBase, Max: xds.RetryMax, Jitter: 0.5}
	for ctx.Err() == nil {
		started, delay := time.Now(), backoff.Next()
		if h.watchRound(ctx) {
			continue
		}
		if time.Since(started) >= stableWatch {
			backoff.Reset()
			delay = backoff.Next()
		}
		_ = wait.Sleep(ctx, delay)
	}
}

// watchRound tries each server in turn. It stops early and returns true if Envoy's configuration moves to another
// server, because the relay detects a dead server sooner than gRPC does.
func (h *Holder) watchRound(running context.Context) (moved bool) {
	ctx, cancel := context.WithCancelCause(running)
	defer cancel(nil)
	go func(preferred string) {
		for ; ctx.Err() == nil; _ = wait.Sleep(ctx, followInterval) {
			if now := h.cfg.Preferred(); now != "" && now != preferred {
				cancel(errMoved)
			}
		}
	}(h.cfg.Preferred())
	var rejection error
	outdated := false
	for _, server := range h.cfg.Servers() {
		responded := false
		err := h.cfg.Connect(ctx, server, func(ctx context.Context, conn grpc.ClientConnInterface) error {
			return h.follow(ctx, conn, func(list []*ztv1.CredentialValue) {
				responded = true
				h.update(func() { h.receive(running, list) })
			})
		})
		h.cfg.Logger.Debug("the stream of credentials has ended", "server", server, "error", err)
		if responded {
			h.update(func() { h.lost = time.Now() })
		}
		if ctx.Err() != nil {
			return errors.Is(context.Cause(ctx), errMoved)
		}
		if status.Code(err) == codes.PermissionDenied {
			rejection = err
		} else if responded {
			return false // start again with the preferred server
		}
		outdated = outdated || status.Code(err) == codes.Unimplemented
	}
	h.update(func() {
		switch {
		case rejection != nil:
			h.discard("the servers reject this instance: " + status.Convert(rejection).Message())
		case outdated:
			h.problem = "the servers do not support credentials; upgrade them"
		case h.problem == "":
			h.problem = "no server can be reached, and values are not stored on this host"
		}
	})
	return false
}

// follow passes each list from a server to the receive function, and reports the versions in use to that server.
func (h *Holder) follow(ctx context.Context, conn grpc.ClientConnInterface, receive func([]*ztv1.CredentialValue)) error {
	var reporting sync.WaitGroup
	defer reporting.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(firstResponseTimeout, cancel)
	defer silence.Stop()
	stream, err := ztv1.NewNodeServiceClient(conn).WatchCredentials(ctx, grpc.MaxCallRecvMsgSize(64<<20))
	if err != nil {
		return err
	}
	first := h.received()
	_ = stream.Send(first) // Recv returns the reason for a failure
	reporting.Go(func() { h.report(ctx, stream, first) })
	for {
		response, err := stream.Recv()
		if err != nil {
			return err
		}
		silence.Stop()
		receive(response.GetCredentials())
	}
}

// received returns the first message of a stream. It lists the newest versions, even if Envoy does not use them yet.
func (h *Holder) received() *ztv1.WatchCredentialsRequest {
	h.mu.Lock()
	defer h.mu.Unlock()
	out := &ztv1.WatchCredentialsRequest{}
	for _, e := range h.entries {
		if len(out.Held) < maxHeld {
			out.Held = append(out.Held, &ztv1.CredentialHolder{Credential: e.credential, Version: e.latest.GetVersion()})
		}
	}
	for s := range h.subscriptions {
		if len(out.Held) < maxHeld && h.entries[s.secret] == nil && h.keepsInherited(s) {
			out.Held = append(out.Held, &ztv1.CredentialHolder{Credential: xds.CredentialOf(s.secret), Version: s.inherited.version})
		}
	}
	return out
}

// report sends the state of the credentials to a server whenever it differs from the last message.
func (h *Holder) report(ctx context.Context, stream ztv1.NodeService_WatchCredentialsClient, last *ztv1.WatchCredentialsRequest) {
	for ctx.Err() == nil {
		changed := h.changed.Next()
		next := &ztv1.WatchCredentialsRequest{}
		for _, s := range h.Status() {
			next.Held = append(next.Held, &ztv1.CredentialHolder{
				Credential: s.Credential, Version: s.Version, Problem: printable(s.Problem), TokensRevoked: s.TokensRevoked,
			})
		}
		next.Held = next.Held[:min(len(next.Held), maxHeld)]
		if !proto.Equal(last, next) {
			if stream.Send(next) != nil {
				return // Recv returns the reason
			}
			last = next
			_ = wait.Sleep(ctx, reportInterval)
		}
		_ = wait.SleepUnless(ctx, time.Hour, changed)
	}
}
