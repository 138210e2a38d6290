package api

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ListAccessRequests implements AdminService.ListAccessRequests.
func (s *Server) ListAccessRequests(ctx context.Context, req *ztv1.ListAccessRequestsRequest) (*ztv1.ListAccessRequestsResponse, error) {
	st, _, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	resp, now := &ztv1.ListAccessRequestsResponse{}, s.cfg.Now()
	for _, r := range slices.SortedFunc(st.AccessRequests(req.Namespace), newestRequestFirst) {
		if sees(namespaceOf(r.GetGrant())) {
			resp.Requests = append(resp.Requests, accessRequestOf(r, now))
		}
	}
	return resp, nil
}

// RevokeAccess implements AdminService.RevokeAccess. It succeeds without a change if the request has already finished.
func (s *Server) RevokeAccess(ctx context.Context, req *ztv1.RevokeAccessRequest) (*ztv1.RevokeAccessResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	r := st.AccessRequest(req.Id)
	if r == nil {
		return nil, apierr.Errorf(codes.NotFound, "access request %q does not exist; run \"ztctl access list\" to see the requests", req.Id)
	}
	if err := s.may(ctx, st, namespaceOf(r.GetGrant())); err != nil {
		return nil, err
	}
	if from := state.AccessStateAt(r, s.cfg.Now()); from == accessPending || from == accessApproved {
		to := accessRevoked
		if from == accessPending {
			to = accessDenied
		}
		revision, err := s.commitDecision(ctx, author{s, ctx}, edgeActor{}, apply.AccessDecision{Request: r, DryRun: req.DryRun}, from, to)
		if err != nil {
			return nil, err
		}
		s.awaitProxies(ctx, revision) // "ztctl receipt" reports the proxies that are late
	}
	return &ztv1.RevokeAccessResponse{Request: accessRequestOf(s.cfg.Log.State().AccessRequest(req.Id), s.cfg.Now())}, nil
}

func accessRequestOf(r *logv1.AccessRequest, now time.Time) *ztv1.AccessRequest {
	return &ztv1.AccessRequest{
		Id: r.GetId(), Grant: r.GetGrant(), Gateway: r.GetGateway(), Reason: r.GetReason(), Duration: r.GetDuration(),
		Provider: r.GetRequester().GetProvider(), Subject: r.GetRequester().GetSubject(), Name: r.GetRequester().GetName(), NameVerified: r.GetNameVerified(),
		State: state.AccessStateName(state.AccessStateAt(r, now)), Requested: r.GetRequested(), Until: r.GetUntil(),
		DecidedBy: r.GetDecidedBy(), Decided: r.GetDecided(),
	}
}
