package api

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// ListSessions implements AdminService.ListSessions.
func (s *Server) ListSessions(ctx context.Context, req *ztv1.ListSessionsRequest) (*ztv1.ListSessionsResponse, error) {
	if err := s.limits.Question(callOf(ctx).principal.Name); err != nil {
		return nil, err
	}
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	gateways, err := loginGateways(v, req.Gateway)
	if err != nil {
		return nil, err
	}
	resp := s.cfg.Logins.List(ctx, slices.DeleteFunc(slices.Clone(gateways), func(g spec.Ref) bool { return !sees(g.Namespace) }), req)
	for _, g := range gateways { // every admin can read the gateways' documents, so their names reveal nothing
		if !sees(g.Namespace) && (req.Provider == "" || req.Provider == logins.ProviderOf(v, g)) {
			resp.HiddenGateways = append(resp.HiddenGateways, g.String())
		}
	}
	return resp, nil
}

// EndSessions implements AdminService.EndSessions.
func (s *Server) EndSessions(ctx context.Context, req *ztv1.EndSessionsRequest) (*ztv1.EndSessionsResponse, error) {
	if (req.User == "") == (req.Id == "") {
		return nil, apierr.Errorf(codes.InvalidArgument, "set exactly one of user and id")
	}
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	all, err := loginGateways(v, req.Gateway)
	if err != nil {
		return nil, err
	}
	if _, known := v.Index.Provider(req.Provider); req.Provider != "" && !known {
		return nil, apierr.Errorf(codes.NotFound, "there is no IdentityProvider %q; run \"ztctl get identityproviders\" to list them", req.Provider)
	}
	if len(all) == 0 {
		return nil, apierr.Errorf(codes.NotFound, "no EdgeGateway has a login, so there are no logins to end")
	}
	gateways := slices.DeleteFunc(slices.Clone(all), func(g spec.Ref) bool { return s.may(ctx, st, g.Namespace) != nil })
	if len(gateways) == 0 {
		return nil, s.may(ctx, st, all[0].Namespace)
	}
	return s.cfg.Logins.End(ctx, v, gateways, req)
}

// loginGateways returns the gateways that have a login. If a name is given, it returns only that gateway.
func loginGateways(v *view.View, name string) ([]spec.Ref, error) {
	all := logins.Gateways(v)
	if name == "" {
		return all, nil
	}
	ref, err := spec.ParseRef(name, "")
	if err != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "gateway %q is not written as namespace/name", name)
	}
	if !slices.Contains(all, ref) {
		return nil, apierr.Errorf(codes.NotFound, "there is no EdgeGateway %s with a login; run \"ztctl get edgegateways\" to list the gateways", ref)
	}
	return []spec.Ref{ref}, nil
}

// sessionPeerService implements SessionPeerService.
type sessionPeerService struct {
	edgev1.UnimplementedSessionPeerServiceServer
	logins *logins.Manager
}

// FindSessions implements SessionPeerService.FindSessions.
func (p sessionPeerService) FindSessions(_ context.Context, req *edgev1.FindSessionsRequest) (*edgev1.FindSessionsResponse, error) {
	return p.logins.Find(req), nil
}

// GetLoginHealth implements SessionPeerService.GetLoginHealth.
func (p sessionPeerService) GetLoginHealth(_ context.Context, req *edgev1.GetLoginHealthRequest) (*edgev1.GetLoginHealthResponse, error) {
	return p.logins.Health(req), nil
}

// ShareChecks implements SessionPeerService.ShareChecks.
func (p sessionPeerService) ShareChecks(_ context.Context, req *edgev1.ShareChecksRequest) (*edgev1.ShareChecksResponse, error) {
	return &edgev1.ShareChecksResponse{Sessions: p.logins.MergeChecks(req.GetSessions())}, nil
}
