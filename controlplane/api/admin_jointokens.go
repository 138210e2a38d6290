package api

import (
	"bytes"
	"context"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The default and maximum lifetimes of join tokens.
const (
	defaultTokenTTL = time.Hour
	maxTokenTTL     = 24 * time.Hour
)

// CreateToken implements AdminService.CreateToken.
func (s *Server) CreateToken(ctx context.Context, req *ztv1.CreateTokenRequest) (*ztv1.CreateTokenResponse, error) {
	if req.Server == (req.Workload != "") {
		return nil, apierr.Errorf(codes.InvalidArgument, "a join token must be for either a workload (namespace/name) or a server; specify exactly one")
	}
	ttl := defaultTokenTTL
	if req.Ttl != nil {
		ttl = req.Ttl.AsDuration()
	}
	if ttl <= 0 || ttl > maxTokenTTL {
		return nil, apierr.Errorf(codes.InvalidArgument, "ttl is %v, but it must be greater than 0 and at most %v", ttl, maxTokenTTL)
	}
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	if err := s.mayMakeToken(ctx, st, req); err != nil {
		return nil, err
	}
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	seed := ""
	if w.key != "" { // so that a retry produces the same join token
		seed = callOf(ctx).principal.String() + "\x00" + w.key
	}
	token, id, hash, err := s.cfg.Issuer.NewToken(seed)
	if err != nil {
		return nil, err
	}
	expires := s.cfg.Now().Add(ttl)
	if end, isLogin := callOf(ctx).loginEnd(); isLogin && req.Server && end.Before(expires) {
		expires = end // a server receives the cluster's keys, so its join token must not outlast the login
	}
	t := &logv1.Token{
		Id: id, SecretHash: hash, Workload: req.Workload, Server: req.Server, Root: st.SigningRoot(),
		Expires: timestamppb.New(expires), CreatedBy: callOf(ctx).principal.String(),
	}
	result, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_PutToken{PutToken: &logv1.PutToken{Token: t}}})
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.token.created")
	if result.Replayed {
		made, ok := s.cfg.Log.State().Token(id)
		if !ok || !bytes.Equal(made.SecretHash, hash) {
			return nil, apierr.Errorf(codes.FailedPrecondition, "this idempotency key already created a join token, which has since been used or "+
				"has expired; request a new token with a different idempotency key")
		}
		t = made
	}
	return &ztv1.CreateTokenResponse{Token: token, Info: tokenInfo(t)}, nil
}

func (s *Server) mayMakeToken(ctx context.Context, st *state.State, req *ztv1.CreateTokenRequest) error {
	if req.Server {
		if a, ok := s.adminOf(st, callOf(ctx).principal.Name); !ok || a.Role != "admin" {
			return apierr.Errorf(codes.PermissionDenied, "creating a server join token requires the admin role")
		}
		return nil
	}
	ref, err := spec.ParseRef(req.Workload, "")
	if err != nil || ref.Namespace == "" {
		return apierr.Errorf(codes.InvalidArgument, "workload %q must have the form namespace/name", req.Workload)
	}
	if err := s.may(ctx, st, ref.Namespace); err != nil {
		return err
	}
	w, err := s.workload(ref.String())
	if err != nil {
		return err
	}
	if w == nil {
		return apierr.Errorf(codes.NotFound, "the Workload %s does not exist; apply it first", ref)
	}
	return checkJoinTokensAllowed(ref.String(), w)
}

func tokenInfo(t *logv1.Token) *ztv1.TokenInfo {
	return &ztv1.TokenInfo{Id: t.Id, Workload: t.Workload, Server: t.Server, Expires: t.Expires, CreatedBy: t.CreatedBy}
}

// ListTokens implements AdminService.ListTokens.
func (s *Server) ListTokens(ctx context.Context, req *ztv1.ListTokensRequest) (*ztv1.ListTokensResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	sees, err := s.sees(ctx, st)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.ListTokensResponse{Staleness: stale}
	for t := range st.Tokens() {
		if t.Expires.AsTime().After(s.cfg.Now()) && sees(namespaceOf(t.Workload)) {
			resp.Tokens = append(resp.Tokens, tokenInfo(t))
		}
	}
	return resp, nil
}

// DeleteToken implements AdminService.DeleteToken.
func (s *Server) DeleteToken(ctx context.Context, req *ztv1.DeleteTokenRequest) (*ztv1.DeleteTokenResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	if done, err := s.replayed(ctx, w); done || err != nil {
		return &ztv1.DeleteTokenResponse{}, err
	}
	t, ok := st.Token(req.Id)
	if !ok {
		return nil, apierr.Errorf(codes.NotFound, "join token %q not found", req.Id)
	}
	if err := s.may(ctx, st, namespaceOf(t.Workload)); err != nil {
		return nil, err
	}
	_, err = s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_DeleteToken{DeleteToken: &logv1.DeleteToken{Id: req.Id}}})
	return &ztv1.DeleteTokenResponse{}, err
}
