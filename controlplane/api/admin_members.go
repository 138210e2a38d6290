package api

import (
	"context"
	"errors"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// maxLag is the maximum number of log entries by which a server may lag and still be promoted to voter
// manually.
const maxLag = 1000

// member returns the member with the given ID, or nil if there is none.
func member(members []*ztv1.Member, id string) *ztv1.Member {
	i := slices.IndexFunc(members, func(m *ztv1.Member) bool { return m.Id == id })
	if i < 0 {
		return nil
	}
	return members[i]
}

// withoutVote checks whether a server can safely stop being a voter. The change is safe if a majority of the
// remaining voters is reachable. The first result explains why the change is unsafe, or is "" if it is safe.
// The second result is true if the server is the last voter.
func withoutVote(members []*ztv1.Member, id string) (refusal string, none bool) {
	voters, reachable := 0, 0
	for _, m := range members {
		if !m.Voter || m.Id == id {
			continue
		}
		voters++
		if m.Reachable {
			reachable++
		}
	}
	switch {
	case voters == 0:
		return "this is the last voting server, and the cluster cannot operate without it", true
	case 2*reachable <= voters:
		return "a majority of the remaining voters must be reachable; bring the other voters back first. Without that " +
			"majority, the cluster could not accept any further changes, including membership changes", false
	}
	return "", false
}

// RemoveMember implements AdminService.RemoveMember.
func (s *Server) RemoveMember(ctx context.Context, req *ztv1.RemoveMemberRequest) (*ztv1.RemoveMemberResponse, error) {
	// Hold the lock so that a concurrent Announce call from the removed server cannot recreate that server's
	// record.
	s.membership.Lock()
	defer s.membership.Unlock()
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	members := s.cfg.Cluster.Members()
	m := member(members, req.Id)
	if done, err := s.replayed(ctx, w); err != nil {
		return nil, err
	} else if !done && m == nil {
		return nil, apierr.Errorf(codes.NotFound, "member %q not found", req.Id)
	}
	if m != nil && m.Voter {
		if text, none := withoutVote(members, req.Id); none || text != "" && !req.Force {
			return nil, apierr.Errorf(codes.FailedPrecondition, "%s", text)
		}
	}
	return &ztv1.RemoveMemberResponse{}, s.removeMember(ctx, req.Id, w)
}

// RemoveDead removes a server that the autopilot considers dead.
func (s *Server) RemoveDead(ctx context.Context, id string) error {
	s.membership.Lock()
	defer s.membership.Unlock()
	ctx = context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.AdminService_RemoveMember_FullMethodName,
	})
	return s.removeMember(ctx, id, idempotency{})
}

// removeMember deletes a server's record from the state and then removes the server from the Raft
// configuration. This order is safe if the leader crashes between the two steps. The server is then still a
// Raft member, but the other servers do not communicate with it, because they reject the certificate of a
// server that has no record.
func (s *Server) removeMember(ctx context.Context, id string, w idempotency) error {
	_, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_DeleteServer{DeleteServer: &logv1.DeleteServer{Id: id}}})
	if err != nil && !errors.Is(err, state.ErrNotFound) {
		return err
	}
	failpoint.Hit("api.member.forgotten")
	return s.cfg.Cluster.Remove(ctx, id)
}

// PromoteMember implements AdminService.PromoteMember.
func (s *Server) PromoteMember(ctx context.Context, req *ztv1.PromoteMemberRequest) (*ztv1.PromoteMemberResponse, error) {
	s.membership.Lock()
	defer s.membership.Unlock()
	m := member(s.cfg.Cluster.Members(), req.Id)
	switch {
	case m == nil:
		return nil, apierr.Errorf(codes.NotFound, "member %q not found", req.Id)
	case m.Voter && !m.Replica:
		return &ztv1.PromoteMemberResponse{}, nil
	case req.Force:
	case !m.Reachable:
		return nil, apierr.Errorf(codes.FailedPrecondition, "the server cannot be reached; start the server before promoting it, "+
			"because an unreachable voter makes a quorum harder to achieve")
	case m.Lag == nil || *m.Lag > maxLag:
		return nil, apierr.Errorf(codes.FailedPrecondition, "the server has not caught up yet; promote it when \"ztctl members\" shows a lag of at most %d", maxLag)
	}
	if err := s.setReplica(ctx, req.Id, false); err != nil {
		return nil, err
	}
	return &ztv1.PromoteMemberResponse{}, s.cfg.Cluster.Promote(ctx, req.Id)
}

// DemoteMember implements AdminService.DemoteMember.
func (s *Server) DemoteMember(ctx context.Context, req *ztv1.DemoteMemberRequest) (*ztv1.DemoteMemberResponse, error) {
	s.membership.Lock()
	defer s.membership.Unlock()
	members := s.cfg.Cluster.Members()
	m := member(members, req.Id)
	switch {
	case m == nil:
		return nil, apierr.Errorf(codes.NotFound, "member %q not found", req.Id)
	case m.Leader:
		return nil, apierr.Errorf(codes.FailedPrecondition, "the leader cannot be demoted; run \"ztctl members transfer\" first")
	case m.Voter:
		if text, none := withoutVote(members, req.Id); none || text != "" && !req.Force {
			return nil, apierr.Errorf(codes.FailedPrecondition, "%s", text)
		}
	}
	if err := s.setReplica(ctx, req.Id, true); err != nil {
		return nil, err
	}
	return &ztv1.DemoteMemberResponse{}, s.cfg.Cluster.Demote(ctx, req.Id)
}

// setReplica records whether a server should remain a non-voter, so that the autopilot does not undo a manual
// promotion or demotion.
func (s *Server) setReplica(ctx context.Context, id string, replica bool) error {
	had, ok := s.cfg.Log.State().Server(id)
	if !ok {
		return apierr.Errorf(codes.NotFound, "member %q not found", id)
	}
	if had.Replica == replica {
		return nil
	}
	if err := s.cfg.Cluster.Readable(state.Replicas); err != nil {
		return err
	}
	now := proto.CloneOf(had)
	now.Replica = replica
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: now}}})
	return err
}

// TransferLeadership implements AdminService.TransferLeadership.
func (s *Server) TransferLeadership(ctx context.Context, req *ztv1.TransferLeadershipRequest) (*ztv1.TransferLeadershipResponse, error) {
	switch m := member(s.cfg.Cluster.Members(), req.Id); {
	case m == nil:
		return nil, apierr.Errorf(codes.NotFound, "member %q not found", req.Id)
	case !m.Voter:
		return nil, apierr.Errorf(codes.FailedPrecondition, "the target server is not a voter and cannot become the leader")
	case !m.Reachable:
		return nil, apierr.Errorf(codes.FailedPrecondition, "the target server cannot be reached")
	}
	return &ztv1.TransferLeadershipResponse{}, s.cfg.Cluster.Transfer(ctx, req.Id)
}

// ListMembers implements AdminService.ListMembers.
func (s *Server) ListMembers(ctx context.Context, req *ztv1.ListMembersRequest) (*ztv1.ListMembersResponse, error) {
	_, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	return &ztv1.ListMembersResponse{Members: s.cfg.Cluster.Members(), Staleness: stale}, nil
}
