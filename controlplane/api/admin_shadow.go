package api

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// GetShadow implements AdminService.GetShadow.
func (s *Server) GetShadow(ctx context.Context, req *ztv1.GetShadowRequest) (*ztv1.GetShadowResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	visible := trafficFilter{v.Index, sees}
	asked := func(namespace string) bool { return req.Namespace == "" || req.Namespace == namespace }
	resp := &ztv1.GetShadowResponse{Staleness: stale}
	for p := range st.Proposals() {
		if !asked(p.Namespace) {
			continue
		}
		proposal := &ztv1.Proposal{Namespace: p.Namespace, Who: p.Who, When: p.When, Message: p.Message}
		if slices.Contains(req.DocumentsOf, p.Namespace) {
			if proposal.Documents, err = decodePuts(p.GetPuts()); err != nil {
				return nil, apierr.Errorf(codes.Internal, "cannot decode the proposal for namespace %s: %v", p.Namespace, err)
			}
		}
		resp.Proposals = append(resp.Proposals, proposal)
	}
	differences, dropped, unreachable := s.cfg.Differences.All(ctx)
	for _, d := range differences {
		if asked(namespaceOf(d.Service)) && visible.showsDifference(d) {
			resp.Differences = append(resp.Differences, d)
		}
	}
	resp.Dropped, resp.Unreachable = dropped, unreachable
	return resp, nil
}

// decodePuts returns the documents of a proposal.
func decodePuts(puts []*logv1.Put) ([]*ztv1.Document, error) {
	var docs []*ztv1.Document
	for _, put := range puts {
		d, err := spec.Decode(put.GetDocument())
		if err != nil {
			return nil, err
		}
		if !d.ByOperator() {
			docs = append(docs, d.Document)
		}
	}
	return docs, nil
}

// EndShadow implements AdminService.EndShadow.
func (s *Server) EndShadow(ctx context.Context, req *ztv1.EndShadowRequest) (*ztv1.EndShadowResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	if err := s.may(ctx, st, req.Namespace); err != nil {
		return nil, err
	}
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	if done, err := s.replayed(ctx, w); done || err != nil {
		return &ztv1.EndShadowResponse{}, err
	}
	if _, ok := st.Proposal(req.Namespace); !ok {
		return nil, apierr.Errorf(codes.NotFound, "namespace %q has no proposed spec in shadow mode", req.Namespace)
	}
	_, err = s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_Propose{Propose: &logv1.Propose{
		Namespaces: []string{req.Namespace}, End: true,
	}}})
	return &ztv1.EndShadowResponse{}, err
}
