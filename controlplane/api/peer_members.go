package api

import (
	"context"
	"encoding/hex"
	"errors"
	"net"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Announce implements PeerService.Announce. An enrolled server calls it to become a member or to report new
// addresses. Calls from a removed server are rejected.
func (s *Server) Announce(ctx context.Context, req *ztv1.AnnounceRequest) (*ztv1.AnnounceResponse, error) {
	if req.GetServer().GetId() != callOf(ctx).principal.Name {
		return nil, apierr.Errorf(codes.PermissionDenied, "a server may announce only its own membership and addresses, not those of another server")
	}
	s.cfg.Marks.Learn(req.MarksSince)
	return &ztv1.AnnounceResponse{MarksSince: s.cfg.Marks.Time()}, s.announce(ctx, req.GetServer())
}

// rejectRemoved returns the error to send to a server that is not in the local member list. Only a leader
// with a quorum reports the caller as removed. A follower cannot be certain, because the caller may be a new
// member whose record has not reached the follower yet.
func (s *Server) rejectRemoved(ctx context.Context) error {
	c, err := s.identifyCaller(ctx)
	if err != nil {
		return err
	}
	ctx, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
	defer cancel()
	if err := s.cfg.Log.Barrier(ctx); err != nil {
		return err
	}
	if _, is := s.cfg.Log.State().Server(c.principal.Name); is {
		return apierr.ErrNoLeader // the caller's member record arrived after the caller connected, so the caller must reconnect
	}
	return errRemoved
}

// AnnounceSelf records this server's own addresses. It must be called on the leader.
func (s *Server) AnnounceSelf(ctx context.Context, self *ztv1.Server) error {
	self = proto.CloneOf(self)
	self.Id = s.cfg.ServerID
	ctx = context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.PeerService_Announce_FullMethodName,
	})
	return s.announce(ctx, self)
}

func (s *Server) announce(ctx context.Context, a *ztv1.Server) error {
	for _, address := range []string{a.AdminAddress, a.NodeAddress, a.ClusterAddress} {
		if host, port, err := net.SplitHostPort(address); err != nil || host == "" || port == "" {
			return apierr.Errorf(codes.InvalidArgument, "address %q must have the form host:port", address)
		}
	}
	s.membership.Lock()
	defer s.membership.Unlock()
	had, enrolled := s.cfg.Log.State().Server(a.Id)
	if !enrolled {
		return apierr.Errorf(codes.PermissionDenied, "this server is not a member of the cluster and may have been removed; join again with a new token and a new data directory")
	}
	if err := s.vacate(ctx, a); err != nil {
		return err
	}
	s.cfg.Cluster.Heard(a.Id, state.Reads(&logv1.Server{Format: a.Format}))
	now := &logv1.Server{
		Id: a.Id, AdminAddress: a.AdminAddress, NodeAddress: a.NodeAddress,
		ClusterAddress: a.ClusterAddress, Version: a.Version, Format: a.Format, Replica: had.Replica, Zone: a.Zone,
	}
	put := &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: now}}}
	if state.FormatOf(put) > s.cfg.Cluster.Lowest() {
		// Leave the Format and Zone fields of the server's record unchanged while any member is too old to
		// read those fields from a log entry. The log format that the server announced is not lost, because
		// the call to Cluster.Heard above has already saved it in the leader's memory.
		now.Format, now.Zone = had.Format, had.Zone
	}
	if !proto.Equal(had, now) {
		if _, err := s.propose(ctx, put); err != nil {
			return err
		}
	}
	failpoint.Hit("api.announce.put")
	return s.cfg.Cluster.Add(ctx, a.Id, a.ClusterAddress)
}

// vacater is an optional extension of Cluster. See cluster.Cluster.Vacate.
type vacater interface {
	Vacate(ctx context.Context, id, address string) error
	UnknownAddress(id string) string
}

// vacate removes the addresses that a server announces from the records of the members that had them before.
// Those members would otherwise appear to be reachable. The caller must hold s.membership.
func (s *Server) vacate(ctx context.Context, a *ztv1.Server) error {
	c, ok := s.cfg.Cluster.(vacater)
	if !ok {
		return nil
	}
	if err := c.Vacate(ctx, a.Id, a.ClusterAddress); err != nil {
		return err
	}
	for had := range s.cfg.Log.State().Servers() {
		if had.Id == a.Id || had.ClusterAddress != a.ClusterAddress {
			continue
		}
		now := proto.CloneOf(had)
		now.AdminAddress, now.NodeAddress, now.ClusterAddress = "", "", c.UnknownAddress(had.Id)
		if _, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: now}}}); err != nil {
			return err
		}
	}
	return nil
}

// Reseed implements PeerService.Reseed. It replaces a member that has lost its Raft log with a new member on
// the same server. A server can reseed only itself, and authenticates with the old member's certificate.
//
// The old member is removed before the response is sent. A caller that misses the response must therefore
// retry with the new member's certificate.
func (s *Server) Reseed(ctx context.Context, req *ztv1.ReseedRequest) (*ztv1.ReseedResponse, error) {
	if id, err := hex.DecodeString(req.Server); err != nil || len(id) != 16 || req.Server == req.Lost {
		return nil, apierr.Errorf(codes.InvalidArgument, "the new member's ID must be 32 hexadecimal digits and must differ from the lost member's ID")
	}
	s.membership.Lock()
	defer s.membership.Unlock()
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	was, lost := st.Server(req.Lost)
	fresh, known := st.Server(req.Server)
	switch caller := callOf(ctx).principal.Name; {
	case caller == req.Server && known && !lost: // a retry; the lost member may still need to be removed from Raft
	case caller != req.Lost || !lost:
		return nil, apierr.Errorf(codes.PermissionDenied, "a member may reseed only itself, not another member")
	case known && fresh.ClusterAddress != "":
		return nil, apierr.Errorf(codes.AlreadyExists, "member ID %s is already in use", req.Server)
	case req.Lost == s.cfg.ServerID:
		return nil, apierr.Errorf(codes.FailedPrecondition, "server %s is running and is the leader; stop it before reseeding it", req.Lost)
	}
	others := false
	resp := &ztv1.ReseedResponse{}
	for _, m := range s.cfg.Cluster.Members() {
		if m.Id != req.Lost && m.Id != req.Server {
			others = others || m.Voter
			if m.ClusterAddress != "" {
				resp.Peers = append(resp.Peers, m.ClusterAddress)
			}
		}
	}
	if !others {
		return nil, apierr.Errorf(codes.FailedPrecondition, "cannot reseed the server, because there is no other voting server to copy the data from")
	}
	// Add the new member's record first and delete the old member's record last. One of the two records then
	// exists at every step, so a caller that misses the response can still authenticate when it retries.
	if !known {
		if _, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutServer{PutServer: &logv1.PutServer{Server: &logv1.Server{
			Id: req.Server, Version: was.GetVersion(), Format: was.GetFormat(), Replica: was.GetReplica(),
		}}}}); err != nil {
			return nil, err
		}
	}
	if err := s.cfg.Cluster.Remove(ctx, req.Lost); err != nil {
		return nil, err
	}
	if _, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_DeleteServer{DeleteServer: &logv1.DeleteServer{Id: req.Lost}}}); err != nil && !errors.Is(err, state.ErrNotFound) {
		return nil, err
	}
	s.cfg.Logger.Warn("a member whose log was lost is replaced", "lost", req.Lost, "server", req.Server)
	return resp, nil
}
