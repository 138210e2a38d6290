package api

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// loginService implements LoginService. Package logins limits the rate of these calls for each gateway.
type loginService struct {
	edgev1.UnimplementedLoginServiceServer
	server *Server
}

func isLoginCall(method string) bool {
	return strings.HasPrefix(method, "/"+edgev1.LoginService_ServiceDesc.ServiceName+"/") ||
		strings.HasPrefix(method, "/"+edgev1.AccessService_ServiceDesc.ServiceName+"/")
}

// forGateway handles a call on behalf of the calling instance's gateway. It rejects the instances of other workloads.
func forGateway[Request, Response any](ctx context.Context, s *Server, handle func(context.Context, spec.Ref, Request) *Response, req Request) (*Response, error) {
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if !a.view.Index.IsGateway(a.workload) {
		return nil, cmp.Or(s.limits.Node(s.rateKey(callOf(ctx))),
			apierr.Errorf(codes.PermissionDenied, "%s is not an EdgeGateway, so its instances cannot log people in", a.workload))
	}
	return handle(ctx, a.workload, req), nil
}

// BeginLogin implements LoginService.BeginLogin.
func (l loginService) BeginLogin(ctx context.Context, req *edgev1.BeginLoginRequest) (*edgev1.BeginLoginResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.Begin, req)
}

// RelayCode implements LoginService.RelayCode.
func (l loginService) RelayCode(ctx context.Context, req *edgev1.RelayCodeRequest) (*edgev1.RelayCodeResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.Relay, req)
}

// RedeemTicket implements LoginService.RedeemTicket.
func (l loginService) RedeemTicket(ctx context.Context, req *edgev1.RedeemTicketRequest) (*edgev1.RedeemTicketResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.Redeem, req)
}

// DescribeLogin implements LoginService.DescribeLogin.
func (l loginService) DescribeLogin(ctx context.Context, req *edgev1.DescribeLoginRequest) (*edgev1.DescribeLoginResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.Describe, req)
}

// ExchangeToken implements LoginService.ExchangeToken.
func (l loginService) ExchangeToken(ctx context.Context, req *edgev1.ExchangeTokenRequest) (*edgev1.ExchangeTokenResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.Exchange, req)
}

// EndLogin implements LoginService.EndLogin.
func (l loginService) EndLogin(ctx context.Context, req *edgev1.EndLoginRequest) (*edgev1.EndLoginResponse, error) {
	s := l.server
	return forGateway(ctx, s, func(ctx context.Context, gateway spec.Ref, req *edgev1.EndLoginRequest) *edgev1.EndLoginResponse {
		resp, ended := s.cfg.Logins.Logout(ctx, gateway, req)
		if ended && req.GetWaitMillis() > 0 {
			change := &ztv1.LogChange{Index: s.cfg.Log.State().Index(), Gateways: []string{gateway.String()}}
			resp.UnconfirmedProxies = s.awaitReceipt(ctx, &ztv1.WatchReceiptRequest{Change: change}, time.Duration(req.GetWaitMillis())*time.Millisecond)
		}
		return resp
	}, req)
}

// SignOut implements LoginService.SignOut.
func (l loginService) SignOut(ctx context.Context, req *edgev1.SignOutRequest) (*edgev1.SignOutResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.SignOut, req)
}

// ReceiveLogout implements LoginService.ReceiveLogout.
func (l loginService) ReceiveLogout(ctx context.Context, req *edgev1.ReceiveLogoutRequest) (*edgev1.ReceiveLogoutResponse, error) {
	return forGateway(ctx, l.server, l.server.cfg.Logins.ReceiveLogout, req)
}

// CommitLoginEntry commits an entry for package logins. It works on every server.
func (s *Server) CommitLoginEntry(ctx context.Context, component string, e *logv1.Entry) error {
	_, err := s.commitEdge(ctx, edgeActor{component: component}, e)
	return err
}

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

// HoldValues implements SessionPeerService.HoldValues.
func (p sessionPeerService) HoldValues(_ context.Context, req *edgev1.HoldValuesRequest) (*edgev1.HoldValuesResponse, error) {
	return p.logins.HoldValues(req), nil
}

// ShareChecks implements SessionPeerService.ShareChecks.
func (p sessionPeerService) ShareChecks(_ context.Context, req *edgev1.ShareChecksRequest) (*edgev1.ShareChecksResponse, error) {
	return &edgev1.ShareChecksResponse{Sessions: p.logins.MergeChecks(req.GetSessions())}, nil
}

// PushSessions implements SessionPeerService.PushSessions.
func (p sessionPeerService) PushSessions(_ context.Context, req *edgev1.PushSessionsRequest) (*edgev1.PushSessionsResponse, error) {
	return p.logins.Push(req)
}

// PullSessions implements SessionPeerService.PullSessions.
func (p sessionPeerService) PullSessions(_ context.Context, req *edgev1.PullSessionsRequest) (*edgev1.PullSessionsResponse, error) {
	return p.logins.Pull(req)
}
