package api

import (
	"cmp"
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// appliedPoll is the interval at which a follower checks whether it has applied an entry. Log.Watch cannot be used,
// because it does not report entries that change nothing.
const appliedPoll = 5 * time.Millisecond

// edgeActor describes the author of an edge entry. The zero value stands for the caller of the current API call, or for
// this server if there is no call.
type edgeActor struct {
	user      *logv1.Person // the person on whose behalf a gateway called, if any
	address   string        // the address of the gateway's client, if any
	component string        // the server component that acts without an API call, such as "recheck"
}

// commitEdge commits an entry for which state.IsEdge is true. It works on every server, and returns a local state that
// includes the entry. The caller must have authorized the operation.
//
// If the state machine rejects the entry, the error wraps one of the errors of package state. commitEdge then also waits
// for the entry and returns the state, so a retry after state.ErrRevalidate sees the conflicting change. For any other
// error, the state is nil, and apierr.Status returns a message that explains whether the entry may have taken effect.
func (s *Server) commitEdge(ctx context.Context, by edgeActor, e *logv1.Entry) (*state.State, error) {
	if err := s.cfg.Cluster.Readable(state.EdgeState); err != nil {
		return nil, err
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
	defer cancel()
	const method = edgev1.EdgePeerService_CommitEntry_FullMethodName
	self := call{principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: method}
	author := callOf(ctx)
	if author.method == "" {
		author = self
	}
	author.address, author.method = cmp.Or(by.address, author.address), cmp.Or(by.component, author.method)
	req := &edgev1.CommitEntryRequest{Entry: proto.CloneOf(e)}
	s.sign(context.WithValue(ctx, callKey{}, author), req.Entry)
	if by.user != nil {
		req.Entry.Who, req.Entry.SpiffeId = state.Who(by.user), ""
	}

	var reply proto.Message
	var err error
	if s.cfg.Log.IsLeader() {
		reply, err = s.CommitEntry(ctx, req)
	} else {
		reply, err = s.forward(ctx, self, methods[method], method, req)
	}
	if err != nil {
		return nil, err
	}
	resp := reply.(*edgev1.CommitEntryResponse)
	st, err := s.applied(ctx, resp.Index)
	switch {
	case resp.Rejection != "" && err == nil:
		return st, state.Rejection(resp.Rejection, resp.Message)
	case resp.Rejection != "":
		return nil, apierr.Errorf(codes.Aborted, "%s; nothing was changed", resp.Message)
	case err != nil:
		return nil, apierr.Errorf(codes.DeadlineExceeded,
			"the change took effect, but server %s has not received it yet; run \"ztctl members list\" to check that server", s.cfg.ServerID)
	}
	return st, nil
}

// applied waits until this server has applied the entry with the given index, and returns its state.
func (s *Server) applied(ctx context.Context, index uint64) (*state.State, error) {
	tick := time.NewTicker(appliedPoll)
	defer tick.Stop()
	for {
		if st := s.cfg.Log.State(); st.Index() >= index {
			return st, nil
		}
		select {
		case <-tick.C:
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
}

// CommitEntry implements EdgePeerService.CommitEntry. It returns a rejection in the response instead of an error,
// because only the server that built the entry can build it again.
func (s *Server) CommitEntry(ctx context.Context, req *edgev1.CommitEntryRequest) (*edgev1.CommitEntryResponse, error) {
	e := req.GetEntry()
	if !state.IsEdge(e) {
		return nil, apierr.Errorf(codes.InvalidArgument, "the entry must change login keys, ended logins, refresh clients, ACME records or access requests")
	}
	if e.Who == "" {
		s.sign(ctx, e)
	}
	r, err := s.cfg.Log.Propose(ctx, e)
	if err != nil {
		return nil, err
	}
	resp := &edgev1.CommitEntryResponse{Index: r.After.Index()}
	if r.Err != nil {
		resp.Rejection, resp.Message = r.Outcome(), r.Err.Error()
	}
	return resp, nil
}
