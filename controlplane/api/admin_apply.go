package api

import (
	"context"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// author is the caller that requests a change. It implements apply.Author.
type author struct {
	s   *Server
	ctx context.Context
}

func (a author) Principal() string { return callOf(a.ctx).principal.String() }

func (a author) Admin(st *state.State) *logv1.Admin {
	admin, _ := st.Admin(callOf(a.ctx).principal.Name)
	return admin
}

func (a author) May(st *state.State, namespace string) error { return a.s.may(a.ctx, st, namespace) }

func (a author) Sign(e *logv1.Entry) { a.s.sign(a.ctx, e) }

// Apply implements AdminService.Apply.
func (s *Server) Apply(ctx context.Context, req *ztv1.ApplyRequest) (*ztv1.ApplyResponse, error) {
	by := author{s, ctx}
	r, err := s.applier.FilesContext(ctx, by, req)
	if err != nil {
		return nil, err
	}
	resp, err := s.applier.Apply(ctx, by, r)
	if err != nil {
		return nil, err
	}
	resp.LeftBehind = s.changeable(ctx, s.cfg.Log.State(), resp.LeftBehind)
	return resp, nil
}

// changeable filters a list of left-behind namespaces, keeping only those that the caller may change.
func (s *Server) changeable(ctx context.Context, st *state.State, left []*ztv1.LeftBehind) []*ztv1.LeftBehind {
	return slices.DeleteFunc(left, func(l *ztv1.LeftBehind) bool { return s.may(ctx, st, l.Namespace) != nil })
}

// Rollback implements AdminService.Rollback.
func (s *Server) Rollback(ctx context.Context, req *ztv1.RollbackRequest) (*ztv1.RollbackResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	by := author{s, ctx}
	r, err := s.applier.Rollback(st, by, req)
	if err != nil {
		return nil, err
	}
	resp, err := s.applier.Apply(ctx, by, r)
	if err != nil {
		return nil, err
	}
	return &ztv1.RollbackResponse{
		Revision: resp.Revision, Changes: resp.Changes, Affected: resp.Affected, Bases: resp.Bases, Warnings: resp.Warnings,
		Resumed: resp.Resumed, Removed: resp.Removed, Losses: resp.Losses,
	}, nil
}

// Block implements AdminService.Block.
func (s *Server) Block(ctx context.Context, req *ztv1.BlockRequest) (*ztv1.BlockResponse, error) {
	by := author{s, ctx}
	req, err := s.withMachines(req)
	if err != nil {
		return nil, err
	}
	r, err := s.applier.Block(by, req)
	if err != nil {
		return nil, err
	}
	resp, err := s.applier.Apply(ctx, by, r)
	if err != nil {
		return nil, err
	}
	if len(resp.Changes) == 0 && !req.DryRun {
		resp.Revision = min(resp.Revision, s.revisionOfBlock(req))
	}
	return &ztv1.BlockResponse{Revision: resp.Revision, Affected: resp.Affected, Remains: s.remains(req)}, nil
}

// revisionOfBlock returns the revision whose receipt answers a request that repeats a stored Block. If the history no longer
// has the revision that wrote the Block, it returns the latest one, unless that would hide where a Block on instances fails.
func (s *Server) revisionOfBlock(req *ztv1.BlockRequest) uint64 {
	st := s.cfg.Log.State()
	if d, ok := st.Document(state.Key{Kind: spec.KindBlock, Namespace: req.Namespace, Name: req.Name}); ok {
		if _, kept := st.RevisionsAfter(d.Revision); kept || len(req.Block.GetInstances()) > 0 {
			return d.Revision
		}
	}
	return st.Revision()
}

// Unblock implements AdminService.Unblock.
func (s *Server) Unblock(ctx context.Context, req *ztv1.UnblockRequest) (*ztv1.UnblockResponse, error) {
	by := author{s, ctx}
	resp, err := s.applier.Apply(ctx, by, s.applier.Unblock(by, req))
	if err != nil {
		return nil, err
	}
	return &ztv1.UnblockResponse{Revision: resp.Revision, Affected: resp.Affected}, nil
}
