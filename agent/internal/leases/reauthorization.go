package leases

import (
	"context"
	"errors"
	"slices"
	"sync"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

const (
	// serverSilence is how long a server may send nothing. A proxy gives up on its xDS server after the same time.
	serverSilence = 3 * time.Second
	// retryPause is the longest pause after no server has responded. It is short, because a revocation may be waiting.
	retryPause = time.Second
	// batchPause is the minimum time between two messages to a server.
	batchPause = 5 * time.Millisecond
	// maxIdle is how long the agent keeps its call to a server without any lease. Most workloads rarely have one.
	maxIdle = time.Minute
	// A message is full at one of these limits, which are well below those of the servers.
	batchBytes  = 256 << 10
	batchLeases = 1000
)

// Run keeps the leases registered with a server until ctx is canceled. It must not be called more than once.
func (h *Holder) Run(ctx context.Context) error {
	for ctx.Err() == nil && wait.For(ctx, h.queued) == nil {
		h.runUntilIdle(ctx)
	}
	return nil
}

// runUntilIdle follows the servers until there has been no lease for maxIdle.
func (h *Holder) runUntilIdle(ctx context.Context) {
	var watching sync.WaitGroup
	ctx, cancel := context.WithCancel(ctx)
	watching.Go(func() {
		defer cancel()
		for last := h.activity(); wait.Sleep(ctx, maxIdle) == nil; {
			now := h.activity()
			if now == last && now.open == 0 {
				return
			}
			last = now
		}
	})
	for last := ""; ctx.Err() == nil; {
		started := time.Now()
		server, err := h.tryServers(ctx, last, false)
		if server == "" {
			// Nothing can change in a cluster without a leader, but its servers still know when the grants expire.
			server, _ = h.tryServers(ctx, last, true)
		}
		if last = server; server == "" && ctx.Err() == nil && !h.setOffline(true) {
			h.cfg.Logger.Warn("no server verifies the open streams; they continue until their tokens or grants expire", "error", err)
		}
		_ = wait.Sleep(ctx, wait.Jitter(retryPause, 0.5)-time.Since(started)) // the loop checks ctx
	}
	watching.Wait()
	if h.setOffline(false); h.activity().open > 0 { // the call may have consumed the signal of a new lease
		signal(h.queued)
	}
}

// An activity changes whenever a lease opens or closes.
type activity struct {
	open   int
	lastID uint64
}

func (h *Holder) activity() activity {
	h.mu.Lock()
	defer h.mu.Unlock()
	return activity{len(h.leases), h.lastID}
}

// tryServers uses the first server that responds until the call to that server ends, and then returns the server. It
// tries the previous server last, because that server has just failed.
func (h *Holder) tryServers(ctx context.Context, previous string, lastResort bool) (string, error) {
	var order []string
	for _, server := range h.cfg.Servers() {
		if server != previous && !slices.Contains(order, server) {
			order = append(order, server)
		}
	}
	if previous != "" {
		order = append(order, previous)
	}
	var errs []error
	for _, server := range order {
		responded := false
		err := h.cfg.Connect(ctx, server, func(ctx context.Context, conn grpc.ClientConnInterface) (err error) {
			responded, err = h.follow(ctx, conn, lastResort)
			return err
		})
		h.cfg.Logger.Debug("the stream of leases has ended", "server", server, "error", err)
		if responded {
			return server, nil
		}
		errs = append(errs, err)
	}
	if lastResort && slices.ContainsFunc(errs, func(err error) bool { return status.Code(err) == codes.PermissionDenied }) {
		h.denyAll()
	}
	return "", errors.Join(errs...)
}

// follow sends the leases to a server and applies its verdicts, until the call fails.
func (h *Holder) follow(ctx context.Context, conn grpc.ClientConnInterface, lastResort bool) (responded bool, err error) {
	var sending sync.WaitGroup
	defer sending.Wait()
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	silence := time.AfterFunc(serverSilence, cancel)
	defer silence.Stop()
	call, err := edgev1.NewLeaseServiceClient(conn).HoldLeases(ctx)
	if err != nil {
		return false, err
	}
	h.mu.Lock()
	first := &edgev1.HoldLeasesRequest{Index: h.index, LastResort: lastResort}
	h.mu.Unlock()
	_ = call.Send(first) // Recv returns the reason for a failure
	defer h.forgetServer()
	for {
		response, err := call.Recv()
		if err != nil {
			return responded, err
		}
		silence.Reset(serverSilence)
		if !responded { // the server has accepted the call
			if responded = true; h.setOffline(false) {
				h.cfg.Logger.Info("a server verifies the open streams again")
			}
			sending.Go(func() { h.send(ctx, call) })
		}
		h.receive(response)
	}
}

// denyAll ends all streams, because an instance that the servers reject will hear of no revocation.
func (h *Holder) denyAll() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, l := range h.leases {
		l.verdict = &edgev1.LeaseVerdict{Cause: leasecall.Grant, Reason: "the servers reject this instance"}
		signal(l.changed)
	}
}

// Index returns a log index at which a server has evaluated all leases, except those that have opened since. It returns 0 if
// no server is reachable, and nil if there are no leases.
func (h *Holder) Index() *uint64 {
	h.mu.Lock()
	defer h.mu.Unlock()
	switch {
	case len(h.leases) == 0:
		return nil
	case h.offline:
		return new(uint64(0))
	}
	index := h.settled
	for _, l := range h.leases {
		if !l.known {
			index = min(index, l.settled)
		}
	}
	return &index
}

// setOffline records whether all servers are unreachable, and returns the previous value.
func (h *Holder) setOffline(offline bool) (was bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	was, h.offline = h.offline, offline
	return was
}

// forgetServer marks all leases as unverified. Their deadlines still apply.
func (h *Holder) forgetServer() {
	h.mu.Lock()
	defer h.mu.Unlock()
	for _, l := range h.leases {
		if l.verified = false; l.known {
			l.known, l.settled = false, h.settled
		}
	}
}

// send sends all leases to a server, and then every change.
func (h *Holder) send(ctx context.Context, call edgev1.LeaseService_HoldLeasesClient) {
	h.mu.Lock()
	clear(h.unsent)
	for id := range h.leases {
		h.queue(id)
	}
	h.mu.Unlock()
	for {
		select {
		case <-h.queued:
		case <-ctx.Done():
			return
		}
		if call.Send(h.nextBatch()) != nil || wait.Sleep(ctx, batchPause) != nil {
			return // Recv returns the reason
		}
	}
}

// nextBatch takes as many unsent changes as fit in a message.
func (h *Holder) nextBatch() *edgev1.HoldLeasesRequest {
	h.mu.Lock()
	defer h.mu.Unlock()
	out, size := &edgev1.HoldLeasesRequest{}, 0
	for id := range h.unsent {
		if size >= batchBytes || len(out.Opened)+len(out.Closed) >= batchLeases {
			signal(h.queued)
			break
		}
		if l := h.leases[id]; l != nil {
			out.Opened, size = append(out.Opened, l.message), size+proto.Size(l.message)
		} else {
			out.Closed = append(out.Closed, id)
		}
		delete(h.unsent, id)
	}
	return out
}

// receive passes a server's verdicts to their streams.
func (h *Holder) receive(response *edgev1.HoldLeasesResponse) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.index = response.GetIndex() // lower only if the cluster was restored
	if !response.GetPartial() {
		h.settled = h.index
	}
	for _, v := range response.GetVerdicts() {
		l := h.leases[v.GetId()]
		if l == nil {
			continue
		}
		if l.known = true; l.denied() || l.message.GetExternal() && !response.GetEvaluatesExternal() {
			continue
		}
		if l.verified = !v.GetUndecided(); l.verified || l.verdict == nil {
			l.verdict = v
		}
		signal(l.changed)
	}
}
