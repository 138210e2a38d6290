package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"regexp"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ListLogins implements AdminService.ListLogins.
func (s *Server) ListLogins(context.Context, *ztv1.ListLoginsRequest) (*ztv1.ListLoginsResponse, error) {
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.ListLoginsResponse{TrustDomain: s.cfg.Issuer.TrustDomain()}
	for _, name := range v.Index.LoginProviders() {
		d, ok := st.Document(state.Key{Kind: spec.KindIdentityProvider, Namespace: spec.MeshNamespace, Name: name})
		if !ok {
			continue
		}
		doc, err := stored(d)
		if err != nil {
			return nil, err
		}
		p := doc.GetDocument().GetIdentityProvider()
		resp.Providers = append(resp.Providers, &ztv1.LoginProvider{
			Name: name, Issuer: p.GetIssuer(), Audiences: p.GetAudiences(), LoginClient: p.GetLoginClient(), LoginRedirect: p.GetLoginRedirect(),
			LoginClientSecret: p.GetLoginClientSecret(),
		})
	}
	return resp, nil
}

// Login implements AdminService.Login. The caller receives the same error for every rejected login. The
// reason appears only in the log of rejected calls.
func (s *Server) Login(ctx context.Context, req *ztv1.LoginRequest) (*ztv1.LoginResponse, error) {
	if err := s.cfg.Cluster.Readable(state.Logins); err != nil {
		return nil, err
	}
	key, err := s.cfg.Issuer.KeyHash(req.Csr)
	if err != nil {
		return nil, errRequest
	}
	var admin *logv1.Admin
	var lifetime time.Duration
	if err := s.onNewest(ctx, func(st *state.State) (err error) {
		admin, lifetime, err = s.validateLogin(ctx, st, req.Token, key)
		return err
	}); err != nil {
		return nil, err
	}
	if err := s.limits.Login(admin.Name); err != nil {
		return nil, err
	}
	c := callOf(ctx)
	c.principal = Principal{Role: RoleAdmin, Name: admin.Name} // so that the audit log records the admin's name
	if _, err := s.propose(context.WithValue(ctx, callKey{}, c), &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: admin}}}); err != nil {
		if errors.Is(err, state.ErrExists) {
			return nil, errEvidence("the name %s belongs to another admin", admin.Name)
		}
		return nil, err
	}
	chain, notAfter, err := s.cfg.Issuer.Admin(ctx, req.Csr, admin.Name, lifetime)
	if err != nil {
		return nil, err
	}
	return &ztv1.LoginResponse{
		Name: admin.Name, Role: admin.Role, Namespaces: admin.Namespaces, Chain: chain, Roots: s.cfg.Issuer.Roots(), NotAfter: timestamppb.New(notAfter),
	}, nil
}

// validateLogin checks a login JWT and key, and returns the admin record and the lifetime of the login.
func (s *Server) validateLogin(ctx context.Context, st *state.State, token string, key []byte) (*logv1.Admin, time.Duration, error) {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, 0, err
	}
	t, err := s.cfg.Tokens.Verify(ctx, v.Index, token)
	switch {
	case errors.Is(err, tokens.ErrNoKeys):
		s.cfg.Logger.Warn("login not possible", "error", err)
		return nil, 0, apierr.Errorf(codes.Unavailable, "%s; see the leader's log for the cause, and try again in a minute", tokens.ErrNoKeys)
	case err != nil:
		return nil, 0, errEvidence("%s", err)
	}
	subject := v.Index.SubjectOf(t.Token)
	login := t.Provider + "/" + subject
	if subject == "" {
		return nil, 0, errEvidence("the JWT from provider %s has no sub claim", t.Provider)
	}
	nonce, _ := t.Claims["nonce"].(string)
	allowed := s.cfg.Issuer.NonceAllows(nonce, key)
	// A gateway never accepts a token that is bound to an admin's key, so such a token works even with a gateway's client.
	if bound := allowed && !s.cfg.Issuer.NonceAllows(nonce, nil); !bound {
		if gateway := logins.GatewayOf(st, v, t.Token); gateway != "" {
			return nil, 0, errEvidence("the JWT for %s was issued to the client of %s; use separate clients for gateways and admins", login, gateway)
		}
	}
	if !allowed {
		return nil, 0, errEvidence("the JWT for %s was issued for a different key", login)
	}
	rights, why := v.Index.LoginRights(t.Token, s.cfg.Now())
	if rights.Role == "" {
		return nil, 0, errEvidence("%s does not match any entry in Mesh.adminLogins: %s", login, strings.Join(why, "; "))
	}
	return &logv1.Admin{
		Name: loginName(t.Claims, append(rights.Rules, login)), Role: rights.Role, Namespaces: rights.Namespaces, Bound: true, KeyHashes: [][]byte{key},
		Expires: timestamppb.New(s.cfg.Now().Add(rights.Lifetime)), Login: login, LoginRules: rights.Rules,
		Root: st.SigningRoot(), RenewedKeys: [][]byte{key},
	}, rights.Lifetime, nil
}

// namingClaims lists the JWT claims that may contain a readable name for a person or CI pipeline, in order of
// preference.
var namingClaims = []string{"preferred_username", "email", "repository", "project_path", "sub"}

var notInLabel = regexp.MustCompile(`[^a-z0-9]+`)

// loginName returns the admin name for a login. The name is a DNS label with two parts: a readable name, and
// a hash of the values that identify the login.
//
// The hashed values include the Mesh.adminLogins entries that the login matched, so logins with different
// permissions get different names. Hashing only the JWT's subject would be unsafe, because all keys under one
// admin name have the same permissions. Two CI pipelines with the same subject would then share a name, and a
// read-only pipeline could gain the other pipeline's permissions.
func loginName(claims map[string]any, unique []string) string {
	readable := ""
	for _, name := range namingClaims {
		text, _ := claims[name].(string)
		text, _, _ = strings.Cut(strings.ToLower(text), "@")
		if readable = strings.Trim(notInLabel.ReplaceAllString(text, "-"), "-"); readable != "" {
			break
		}
	}
	text, err := json.Marshal(unique)
	if err != nil {
		panic(err) // marshaling strings cannot fail
	}
	h := sha256.Sum256(text)
	return strings.Trim(readable[:min(len(readable), 40)]+"-"+hex.EncodeToString(h[:5]), "-")
}

// checkLoginsEvery is the interval at which the stored records of logins are compared with the spec. It bounds
// how long a login's join tokens stay valid after the spec revokes the login's permissions.
const checkLoginsEvery = time.Second

// EndLogins updates or revokes the permissions of existing logins whenever the spec changes. It runs until
// ctx is done, and acts only while this server is the leader.
func (s *Server) EndLogins(ctx context.Context) error {
	ctx = context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.AdminService_Login_FullMethodName,
	})
	tick := time.NewTicker(checkLoginsEvery)
	defer tick.Stop()
	var checked *state.State
	for {
		select {
		case <-ctx.Done():
			return ctx.Err()
		case <-tick.C:
		}
		st := s.cfg.Log.State()
		if st == checked || !s.cfg.Log.IsLeader() {
			continue
		}
		if err := s.checkLogins(ctx, st); err != nil {
			s.cfg.Logger.Warn("the rights of logins were not checked; the server tries again", "error", err)
			continue
		}
		checked = st
	}
}

// checkLogins compares each active admin login with the spec in the given state, and removes the permissions
// that the spec no longer grants. A login that has no permissions left is deleted. When a login loses a
// permission, the join tokens created with that permission are revoked too.
func (s *Server) checkLogins(ctx context.Context, st *state.State) error {
	if _, err := s.cfg.Views.At(st); err != nil {
		return err
	}
	for a := range st.Logins() {
		e := deleteAdmin(a.GetName())
		switch next := s.currentRights(st, a); {
		case next == a:
			continue
		case next != nil:
			e.Op = &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: next}}
		}
		e.Judged = state.Judged(a)
		// ErrRevalidate means that the record has changed, and the next round then checks the newer state.
		if _, err := s.propose(ctx, e); err != nil && !errors.Is(err, state.ErrNotFound) && !errors.Is(err, state.ErrRevalidate) {
			return err
		}
	}
	return nil
}
