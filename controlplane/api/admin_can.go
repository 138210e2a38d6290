package api

import (
	"cmp"
	"context"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Can implements AdminService.Can.
func (s *Server) Can(ctx context.Context, req *ztv1.CanRequest) (*ztv1.CanResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	test, err := testAs(v.Index.SubjectNamed(req.Caller, req.User), req)
	if err != nil {
		return nil, err
	}
	ix, namespace, now := v.Index.WithKnownClaims(req.KnownClaims), cmp.Or(req.Namespace, namespaceOf(req.Caller)), s.cfg.Now()
	d, err := policy.Can(ix, namespace, test, now)
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "%s", err)
	}
	resp := &ztv1.CanResponse{Allowed: d.Allowed, Reason: d.Reason, Revision: st.Revision(), Hints: d.Hints, Unknown: d.Undecided, Staleness: stale}
	resp.Route = policy.CanRoute(ix, namespace, test, now)
	if d.Asks != (spec.Ref{}) {
		resp.Asks = d.Asks.String()
	}
	for _, g := range d.Grants {
		resp.Grants = append(resp.Grants, g.String())
	}
	return resp, nil
}

// testOf converts a CanRequest to a test case of the kind that Assertion documents contain, and validates the
// test case.
func testOf(req *ztv1.CanRequest) (*ztv1.Test, error) {
	if strings.HasPrefix(req.Caller, "spiffe://") {
		return testAs(&ztv1.Subject{SpiffeId: req.Caller, User: req.User}, req)
	}
	return testAs(&ztv1.Subject{Workload: req.Caller, User: req.User}, req)
}

// testAs is like testOf, but takes the caller and the user from a subject.
func testAs(as *ztv1.Subject, req *ztv1.CanRequest) (*ztv1.Test, error) {
	t := &ztv1.Test{As: as, Request: req.Request, Want: "allow", Source: req.Source, Headers: req.Headers}
	asked := &spec.Document{Document: &ztv1.Document{
		ApiVersion: spec.APIVersion, Kind: spec.KindAssertion,
		Metadata: &ztv1.Metadata{Namespace: cmp.Or(req.Namespace, "default"), Name: "can"},
		Spec:     &ztv1.Document_Assertion{Assertion: &ztv1.Assertion{Tests: []*ztv1.Test{t}}},
	}}
	if _, problems := spec.Parse([]spec.File{{Content: []byte(spec.YAML(asked))}}); len(problems) > 0 {
		p := problems[0]
		return nil, apierr.Errorf(codes.InvalidArgument, "%s: %s", strings.TrimPrefix(p.Path, "spec.tests[0]."), p.Message)
	}
	t.At = req.At // set after validation, because the time may be more precise than spec files allow
	return t, nil
}

// WhoCan implements AdminService.WhoCan.
func (s *Server) WhoCan(ctx context.Context, req *ztv1.WhoCanRequest) (*ztv1.WhoCanResponse, error) {
	st, v, stale, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	resp, err := policy.WhoCan(v.Index, req.Namespace, req.Request, s.timeOf(req.At), ctx.Err)
	if err != nil {
		return nil, unanswered(ctx, err)
	}
	resp.Revision, resp.Staleness = st.Revision(), stale
	return resp, nil
}

// WhatCan implements AdminService.WhatCan.
func (s *Server) WhatCan(ctx context.Context, req *ztv1.WhatCanRequest) (*ztv1.WhatCanResponse, error) {
	st, v, stale, err := s.readExpensive(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	resp, err := policy.WhatCan(v.Index, req.Caller, s.timeOf(req.At), ctx.Err)
	if err != nil {
		return nil, unanswered(ctx, err)
	}
	resp.Revision, resp.Staleness = st.Revision(), stale
	return resp, nil
}

// readExpensive returns the state and its view for an expensive admin query. It applies the per-admin rate
// limit for such queries.
func (s *Server) readExpensive(ctx context.Context, mayBeStale bool) (*state.State, *view.View, *ztv1.Staleness, error) {
	if err := s.limits.Question(callOf(ctx).principal.Name); err != nil {
		return nil, nil, nil, err
	}
	st, stale, err := s.readWithAge(ctx, mayBeStale)
	if err != nil {
		return nil, nil, nil, err
	}
	v, err := s.cfg.Views.At(st)
	return st, v, stale, err
}

// unanswered converts the error from a failed policy query to the error that the caller receives. It returns
// the context's error if the call was canceled or timed out. It reports any other failure as an
// InvalidArgument error.
func unanswered(ctx context.Context, err error) error {
	if ctx.Err() != nil {
		return ctx.Err()
	}
	return apierr.Errorf(codes.InvalidArgument, "%s", err)
}

// timeOf returns the time at which to evaluate a query: the given timestamp, or the current time if the
// timestamp is nil.
func (s *Server) timeOf(at *timestamppb.Timestamp) time.Time {
	if at == nil {
		return s.cfg.Now()
	}
	return at.AsTime()
}
