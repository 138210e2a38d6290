package leases

import (
	"context"
	"errors"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
	edgev1 "github.com/ztmesh/ztmesh/proto/zt/edge/v1"
)

// No proxy sees the token of an extension, so the server also makes the checks that it otherwise leaves to Envoy. A second
// CONNECT request would pass those checks too, but the application would receive a connection for it.

// A presented token is the verified token of a lease, with the outcome for that lease.
type presented struct {
	provider, subject string
	gateway, host     string // empty for a bearer token
	expires           time.Time
	outcome
}

// AuthorizeExtension implements LeaseService.AuthorizeExtension for an instance of a gateway.
func (s *Server) AuthorizeExtension(ctx context.Context, gateway spec.Ref, req *edgev1.AuthorizeExtensionRequest) (*edgev1.AuthorizeExtensionResponse, error) {
	if req.GetLease().GetKind() != leasecall.Tunnel {
		return nil, apierr.Errorf(codes.InvalidArgument, "only the lease of a tunnel can be extended")
	}
	_ = s.catchUp(ctx) // without a leader, the local state is the best that there is
	t, now := newTable(s.cfg, gateway), s.cfg.Now()
	if err := t.advance(s.cfg.Log.State()); err != nil {
		return nil, err
	}
	next := proto.CloneOf(req.GetLease())
	if next.Started = timestamppb.New(now); next.LoginToken != "" { // conditions such as maxAge apply as to a new request
		next.LoginToken = req.GetToken()
	} else {
		next.BearerToken, next.BearerUnverified = req.GetToken(), false
	}
	old, oldErr := t.present(ctx, req.GetLease(), now)
	newer, err := t.present(ctx, next, now)
	resp := &edgev1.AuthorizeExtensionResponse{}
	switch {
	case errors.Is(oldErr, tokens.ErrNoKeys) || errors.Is(err, tokens.ErrNoKeys):
		return nil, apierr.Errorf(codes.Unavailable, "this server cannot fetch the keys of the token's identity provider; try another server")
	case oldErr != nil || old.denied():
		resp.Refusal = "the tunnel has already lost its access"
	case err != nil || !now.Before(newer.expires):
		resp.Refusal = "the new token is invalid or has expired, or its login has ended"
	case newer.provider != old.provider || newer.subject != old.subject || old.subject == "":
		resp.Refusal = "the new token does not have the issuer and the subject of the tunnel's user"
	case newer.gateway != old.gateway || newer.host != old.host:
		resp.Refusal = "the new token is for another service"
	case !newer.expires.After(old.expires):
		resp.Refusal = "the new token does not outlast the tunnel's token"
	case newer.denied():
		resp.Refusal = "the new token is denied: " + newer.reason
	case earlier(newer.until, old.until) && earlier(newer.until, old.expires):
		resp.Refusal = "the new token's access ends sooner than the tunnel's"
	default:
		resp.Lease, resp.Verdict, resp.Expires = next, newer.verdict(next.GetId()), timestamppb.New(newer.expires)
	}
	return resp, nil
}

// present verifies the token of a lease completely, and evaluates the lease.
func (t *table) present(ctx context.Context, m *edgev1.Lease, now time.Time) (presented, error) {
	var p presented
	l, tok := newLease(m), &token{current: true}
	if m.GetLoginToken() != "" {
		login, err := logins.Verify(t.state, m.GetLoginToken(), now)
		if err != nil {
			return p, err
		}
		l.login, tok.value, p.gateway, p.host = tok, login.Policy(), login.Gateway, login.Host
		if m.GetBearerToken() != "" { // only Blocks read it
			l.bearer = &token{tokenKey: tokenKey{text: m.GetBearerToken()}}
		}
	} else {
		bearer, err := t.cfg.Tokens.Verify(ctx, t.index, m.GetBearerToken())
		if err != nil {
			return p, err
		}
		l.bearer, tok.text, tok.value, tok.expires = tok, m.GetBearerToken(), bearer.Token, bearer.Expires
	}
	p.provider, p.subject, p.expires = tok.value.Provider, t.index.SubjectOf(tok.value), expiration(tok.value)
	p.outcome = t.decide(l, now)
	return p, nil
}
