package api

import (
	"context"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// FetchAudit implements PeerService.FetchAudit.
func (s *Server) FetchAudit(req *ztv1.FetchAuditRequest, stream ztv1.PeerService_FetchAuditServer) error {
	letGo, _ := s.cfg.Audit.Kept()
	if err := stream.Send(&ztv1.FetchAuditResponse{LetGo: letGo}); err != nil {
		return err
	}
	return sendRecords(s.cfg.Audit, req.First, req.Last, func(records [][]byte) error {
		return stream.Send(&ztv1.FetchAuditResponse{Records: records})
	})
}

// AcceptJournal implements AdminService.AcceptJournal.
func (s *Server) AcceptJournal(ctx context.Context, req *ztv1.AcceptJournalRequest) (*ztv1.AcceptJournalResponse, error) {
	if err := s.cfg.Cluster.Readable(state.AuditChain); err != nil {
		return nil, err
	}
	if _, ok := s.cfg.Log.State().Anchor(req.Server); !ok {
		if err := s.cfg.Log.Barrier(ctx); err != nil {
			return nil, err
		}
		if _, ok := s.cfg.Log.State().Anchor(req.Server); !ok {
			return nil, apierr.Errorf(codes.NotFound, "server %q is not a member, or its issuance journal has never been anchored", req.Server)
		}
	}
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_AcceptJournal{AcceptJournal: &logv1.AcceptJournal{Server: req.Server, Reason: req.Reason}}})
	return &ztv1.AcceptJournalResponse{}, err
}

// AnchorJournal implements PeerService.AnchorJournal.
func (s *Server) AnchorJournal(ctx context.Context, req *ztv1.AnchorJournalRequest) (*ztv1.AnchorJournalResponse, error) {
	if req.Lines == 0 || req.Hash == "" {
		return nil, apierr.Errorf(codes.InvalidArgument, "a journal anchor must include the number of journal lines and the hash of the last line")
	}
	return &ztv1.AnchorJournalResponse{}, s.anchor(ctx, callOf(ctx).principal.Name, req)
}

// AnchorSelf records the current head of this server's issuance journal in the replicated log.
func (s *Server) AnchorSelf(ctx context.Context, req *ztv1.AnchorJournalRequest) error {
	if s.cfg.Log.IsLeader() {
		ctx = context.WithValue(ctx, callKey{}, call{
			principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.PeerService_AnchorJournal_FullMethodName,
		})
		return s.anchor(ctx, s.cfg.ServerID, req)
	}
	conn, err := s.cfg.Cluster.LeaderConn()
	if err != nil {
		return err
	}
	_, err = ztv1.NewPeerServiceClient(conn).AnchorJournal(ctx, req)
	return err
}

func (s *Server) anchor(ctx context.Context, server string, req *ztv1.AnchorJournalRequest) error {
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_AnchorJournal{AnchorJournal: &logv1.AnchorJournal{
		Server: server, Lines: req.Lines, Hash: req.Hash, AfterLines: req.AfterLines, AfterHash: req.AfterHash,
		LetGo: req.LetGo, Accept: req.Accept,
	}}})
	return err
}

// RecordAccess implements PeerService.RecordAccess. As with forwarded calls, the leader trusts the requesting
// server's description of the original caller.
func (s *Server) RecordAccess(ctx context.Context, req *ztv1.RecordAccessRequest) (*ztv1.RecordAccessResponse, error) {
	ctx = context.WithValue(ctx, callKey{}, call{principal: principalOf(req.Who), address: req.From, method: req.Method})
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_Access{Access: &logv1.Access{Kind: req.Kind, Name: req.Name}}})
	return &ztv1.RecordAccessResponse{}, err
}
