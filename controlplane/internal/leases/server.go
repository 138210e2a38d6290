// Package leases evaluates the open streams of proxies for as long as they last. An agent sends the request that opened
// each stream, and the server responds whenever the stream's verdict changes.
//
// Invariants:
//   - A verdict depends only on the server's current state and on the request. The order in which a lease and a change
//     arrive therefore does not matter, and the agent can move to another server at any time.
//   - The callee may be ahead of this server. The server therefore catches up with the leader before it denies a lease
//     that it has never allowed.
//   - Leases exist only in memory, and only for the duration of the agent's call.
package leases

import (
	"context"
	"sync"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/controlplane/view"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// heartbeat is the longest time between two responses.
	heartbeat = 500 * time.Millisecond
	// catchUp limits how long the server waits for the leader's state.
	catchUp = time.Second
	// leaderSilence is how long a server without a leader keeps a call. The server may be cut off from a majority that
	// still commits logouts, so the agent must try the other servers.
	leaderSilence = 1500 * time.Millisecond
	// lastResortTime is how long a server without a leader serves an agent that has found no better server.
	lastResortTime = 5 * time.Second
	// batch is the number of leases that the server evaluates before it responds and checks for changes.
	batch = 500
)

var (
	errIsolated = apierr.Errorf(codes.Unavailable, "this server has no contact with a leader; try another server")
	errBehind   = apierr.Errorf(codes.Unavailable, "this server is catching up with the cluster; try another server")
	errReplaced = apierr.Errorf(codes.Aborted, "the instance has started another call")
)

// Log is the replicated log.
type Log interface {
	State() *state.State
	Watch(ctx context.Context, f func(*state.State, state.Changes) error) error
	// Barrier returns when State includes every committed entry.
	Barrier(context.Context) error
	LastContact() time.Time
}

// Config configures a Server. All fields are required.
type Config struct {
	Log    Log
	Views  *view.Cache
	Tokens *tokens.Verifier
	Now    func() time.Time
}

// Server evaluates the leases of the agents that are connected to this server.
type Server struct {
	cfg Config

	mu    sync.Mutex                          // guards calls
	calls map[string]*context.CancelCauseFunc // by instance
}

// New returns a Server.
func New(cfg Config) *Server { return &Server{cfg: cfg, calls: map[string]*context.CancelCauseFunc{}} }

// Serve handles the call of an instance of a workload or a gateway. It returns when the call ends, or when the allowed
// function returns an error.
func (s *Server) Serve(call edgev1.LeaseService_HoldLeasesServer, instance string, own spec.Ref, allowed func() error) error {
	first, err := call.Recv()
	if err != nil {
		return apierr.Errorf(codes.Canceled, "the call ended before its first message")
	}
	ctx, end := context.WithCancelCause(call.Context())
	defer end(nil)
	defer s.enter(instance, &end)()
	tolerated := s.cfg.Now()
	if first.GetLastResort() {
		tolerated = tolerated.Add(lastResortTime)
	}
	usable := func() error {
		if now := s.cfg.Now(); now.Sub(s.cfg.Log.LastContact()) > leaderSilence && !now.Before(tolerated) {
			return errIsolated
		}
		return allowed()
	}
	if err := usable(); err != nil {
		return err
	}
	// After a restore, even the leader may be behind the agent.
	if s.cfg.Log.State().Index() < first.GetIndex() && s.catchUp(ctx) != nil {
		return errBehind
	}
	t := newTable(s.cfg, own)
	t.update(first)
	return s.run(ctx, end, call, t, usable)
}

// enter ends the instance's previous call, which limits the memory that an instance can use.
func (s *Server) enter(instance string, end *context.CancelCauseFunc) (leave func()) {
	s.mu.Lock()
	defer s.mu.Unlock()
	if previous := s.calls[instance]; previous != nil {
		(*previous)(errReplaced)
	}
	s.calls[instance] = end
	return func() {
		s.mu.Lock()
		defer s.mu.Unlock()
		if s.calls[instance] == end {
			delete(s.calls, instance)
		}
	}
}

func (s *Server) catchUp(ctx context.Context) error {
	ctx, cancel := context.WithTimeout(ctx, catchUp)
	defer cancel()
	return s.cfg.Log.Barrier(ctx)
}

// run responds to the agent's messages and to the changes of the state.
func (s *Server) run(ctx context.Context, end context.CancelCauseFunc, call edgev1.LeaseService_HoldLeasesServer, t *table, usable func() error) error {
	requests, wake := receive(ctx, end, call), make(chan struct{}, 1)
	signal := func() {
		select {
		case wake <- struct{}{}:
		default:
		}
	}
	go func() {
		_ = s.cfg.Log.Watch(ctx, func(*state.State, state.Changes) error { signal(); return nil })
		end(apierr.Errorf(codes.Unavailable, "this server is stopping; try another server"))
	}()
	ticker := time.NewTicker(heartbeat)
	defer ticker.Stop()
	for due, partial := true, false; ; {
		if err := usable(); err != nil {
			return err
		}
		verdicts, err := s.evaluate(ctx, t)
		if err != nil {
			return err
		}
		if due || len(verdicts) > 0 || partial && len(t.stale) == 0 {
			partial = len(t.stale) > 0
			if err := call.Send(&edgev1.HoldLeasesResponse{Index: t.state.Index(), Partial: partial, Verdicts: verdicts, EvaluatesExternal: true}); err != nil {
				return err
			}
		}
		if due = false; len(t.stale) > 0 {
			signal()
		}
		select {
		case <-wake:
		case r := <-requests:
			t.update(r)
		case <-ticker.C:
			due = true
			t.tick()
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
}

// evaluate evaluates a batch of stale leases against the newest state, and returns the verdicts that have changed.
func (s *Server) evaluate(ctx context.Context, t *table) ([]*edgev1.LeaseVerdict, error) {
	if err := t.advance(s.cfg.Log.State()); err != nil {
		return nil, err
	}
	verdicts, doubtful := t.evaluate(t.takeStale(batch), false)
	if len(doubtful) == 0 {
		return verdicts, nil
	}
	_ = s.catchUp(ctx) // without a leader, the local state is the best that there is
	if err := t.advance(s.cfg.Log.State()); err != nil {
		return nil, err
	}
	more, _ := t.evaluate(doubtful, true)
	return append(verdicts, more...), nil
}

// receive returns a channel with the agent's further messages. It calls end when the agent stops sending.
func receive(ctx context.Context, end context.CancelCauseFunc, call edgev1.LeaseService_HoldLeasesServer) <-chan *edgev1.HoldLeasesRequest {
	out := make(chan *edgev1.HoldLeasesRequest)
	go func() {
		for {
			r, err := call.Recv()
			if err != nil {
				end(apierr.Errorf(codes.Canceled, "the agent has stopped sending: %s", err))
				return
			}
			select {
			case out <- r:
			case <-ctx.Done():
				return
			}
		}
	}()
	return out
}
