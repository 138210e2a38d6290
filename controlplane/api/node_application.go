package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"net/netip"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// application describes the application on whose behalf an agent is calling.
type application struct {
	instance *logv1.Instance
	workload spec.Ref
	state    *state.State
	view     *view.View
}

// application returns the application of the calling instance.
func (s *Server) application(ctx context.Context) (*application, error) {
	a := &application{state: s.cfg.Log.State()}
	var ok bool
	if a.instance, ok = a.state.Instance(callOf(ctx).principal.Name); !ok {
		return nil, s.notEnrolled(callOf(ctx))
	}
	var err error
	if a.workload, err = spec.ParseRef(a.instance.Workload, ""); err != nil {
		return nil, err
	}
	if a.view, err = s.cfg.Views.At(a.state); err != nil {
		return nil, err
	}
	return a, nil
}

// checkBlocks returns an error if a Block denies all of the workload's calls at the given time.
func (a *application) checkBlocks(now time.Time) error {
	if by, blocked := a.view.Index.BlockOf(a.workload, now); blocked {
		return apierr.Errorf(codes.PermissionDenied, "%s is blocked by %s", a.workload, by)
	}
	return nil
}

// hearsLeader returns an error if this server has been out of contact with the leader for longer than
// LeaderSilence. The server must not issue credentials in that case, because it may have missed the
// revocation of an instance.
func (s *Server) hearsLeader() error {
	if silence := s.cfg.Now().Sub(s.cfg.Log.LastContact()); silence > LeaderSilence {
		return apierr.Errorf(codes.Unavailable, "this server has had no contact with a leader for %v and has stopped issuing credentials; try another server", silence.Round(time.Second))
	}
	return nil
}

// Authorize implements NodeService.Authorize.
func (s *Server) Authorize(ctx context.Context, req *ztv1.AuthorizeRequest) (*ztv1.AuthorizeResponse, error) {
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if a.state.Revision() < req.Revision {
		return nil, apierr.Errorf(codes.Unavailable, "this server is at revision %d, but the instance has already seen revision %d; try another server", a.state.Revision(), req.Revision)
	}
	resp := &ztv1.AuthorizeResponse{Reason: policy.ReasonDefault, Revision: a.state.Revision()}
	w, ok := a.view.Index.Workload(a.workload)
	if !ok {
		return resp, nil
	}
	port := slices.IndexFunc(w.Ports, func(p policy.Port) bool { return p.Number == req.Port })
	if port < 0 {
		return resp, nil
	}
	r, err := requestOf(req)
	if err != nil {
		return nil, err
	}
	r.Service, r.Port, r.Time = a.workload, w.Ports[port].Name, s.cfg.Now()
	if token, ok := strings.CutPrefix(req.Headers["authorization"], "Bearer "); ok {
		r.Token.State, resp.Timed = policy.TokenInvalid, true
		if t, err := s.cfg.Tokens.Verify(ctx, a.view.Index, token); err == nil {
			r.Token = t.Token
		}
	}
	d := a.view.Index.Decide(r)
	resp.Allowed, resp.Reason, resp.Headers = d.Allowed, d.Reason, a.view.Index.HeadersRead(a.workload, r.Port)
	if _, isGateway := a.view.Index.GatewayCaller(r.CallerID); isGateway {
		if resp.Headers = append(resp.Headers, logintoken.Header); d.Allowed && d.Reason != policy.ReasonHealth && !hasOnlyBearerToken(req, r) {
			resp.Allowed, resp.Reason = false, policy.ReasonToken
		}
	}
	resp.Timed = resp.Timed || a.view.Index.DependsOnTime(a.workload, r.Port)
	return resp, nil
}

// hasOnlyBearerToken reports whether a gateway's request has a verified bearer token and no login token. A proxyless
// application can serve no other request from a gateway, because only a proxy verifies logins and terminates tunnels.
func hasOnlyBearerToken(req *ztv1.AuthorizeRequest, r policy.Request) bool {
	_, hasLogin := req.Headers[logintoken.Header]
	return !r.TCP && !hasLogin && r.Token.State == policy.TokenValid
}

// requestOf converts an AuthorizeRequest from a proxyless application to a policy request. The policy request
// treats every external authorization check as denied, because only a proxy can call an external authorizer.
func requestOf(req *ztv1.AuthorizeRequest) (policy.Request, error) {
	r := policy.Request{
		CallerID: req.Caller, TCP: req.Method == "", Method: req.Method, Path: req.Path, Authority: req.Authority, Upgrade: req.Upgrade,
		Source: netip.IPv6Unspecified(), Denied: true,
	}
	if req.Source != "" {
		var err error
		if r.Source, err = netip.ParseAddr(req.Source); err != nil {
			return r, apierr.Errorf(codes.InvalidArgument, "source %q is not an IP address", req.Source)
		}
	}
	for name, value := range req.Headers {
		if name != "authorization" {
			r.Headers = append(r.Headers, policy.Header{Name: name, Value: value})
		}
	}
	slices.SortFunc(r.Headers, func(a, b policy.Header) int { return strings.Compare(a.Name, b.Name) })
	return r, nil
}

// IssueJWT implements NodeService.IssueJWT.
func (s *Server) IssueJWT(ctx context.Context, req *ztv1.IssueJWTRequest) (*ztv1.IssueJWTResponse, error) {
	if err := s.hearsLeader(); err != nil {
		return nil, err
	}
	if err := s.cfg.Cluster.Readable(state.JWTKeys); err != nil {
		return nil, err
	}
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if err := a.checkBlocks(s.cfg.Now()); err != nil {
		return nil, err
	}
	if a.instance.Pod.GetUnwatched() {
		return nil, apierr.Errorf(codes.PermissionDenied, "JWT-SVIDs are not issued to this pod, because the servers do not watch "+
			"its cluster and would not notice if the pod were deleted")
	}
	settings := a.view.Index.JWTSettings()
	token, notAfter, err := s.cfg.Issuer.JWT(ctx, a.workload.Namespace, a.workload.Name, req.Audiences, settings.Issuer, settings.TTL)
	if err != nil {
		return nil, err
	}
	return &ztv1.IssueJWTResponse{Token: token, NotAfter: timestamppb.New(notAfter)}, nil
}

// PublishJWTKeys implements PeerService.PublishJWTKeys.
func (s *Server) PublishJWTKeys(ctx context.Context, req *ztv1.PublishJWTKeysRequest) (*ztv1.PublishJWTKeysResponse, error) {
	if err := s.cfg.Cluster.Readable(state.JWTKeys); err != nil {
		return nil, err
	}
	op := &logv1.PutJWTKeys{Server: callOf(ctx).principal.Name}
	for _, k := range req.Keys {
		op.Keys = append(op.Keys, &logv1.JWTKey{Id: k.Id, PublicKey: k.PublicKey, Until: k.Until})
	}
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutJwtKeys{PutJwtKeys: op}})
	return &ztv1.PublishJWTKeysResponse{}, err
}

// PublishOwnJWTKeys publishes the public keys that verify this server's JWT-SVIDs to the cluster.
func (s *Server) PublishOwnJWTKeys(ctx context.Context, req *ztv1.PublishJWTKeysRequest) error {
	if s.cfg.Log.IsLeader() {
		_, err := s.PublishJWTKeys(context.WithValue(ctx, callKey{}, call{
			principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.PeerService_PublishJWTKeys_FullMethodName,
		}), req)
		return err
	}
	conn, err := s.cfg.Cluster.LeaderConn()
	if err != nil {
		return err
	}
	_, err = ztv1.NewPeerServiceClient(conn).PublishJWTKeys(ctx, req)
	return err
}

// GetTrust implements NodeService.GetTrust.
func (s *Server) GetTrust(ctx context.Context, req *ztv1.GetTrustRequest) (*ztv1.GetTrustResponse, error) {
	a, err := s.application(ctx)
	if err != nil {
		return nil, err
	}
	if err := a.checkBlocks(s.cfg.Now()); err != nil {
		return nil, err
	}
	resp := &ztv1.GetTrustResponse{}
	domains, _ := view.UsableTrust(a.state, a.view.Index) // GetStatus reports the problems
	for _, d := range domains {
		resp.Domains = append(resp.Domains, &ztv1.TrustedDomain{
			TrustDomain: d.Name, X509Authorities: d.X509Authorities, JwtAuthorities: d.JWTAuthorities,
		})
	}
	raw, err := proto.MarshalOptions{Deterministic: true}.Marshal(resp)
	if err != nil {
		return nil, err
	}
	version := sha256.Sum256(raw)
	if resp.Version = hex.EncodeToString(version[:]); resp.Version == req.Version {
		resp.Domains = nil
	}
	return resp, nil
}
