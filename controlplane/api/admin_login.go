package api

import (
	"context"
	"crypto/sha256"
	"encoding/hex"
	"encoding/json"
	"errors"
	"regexp"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/logins"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/tokens"
	"github.com/ztmesh/ztmesh/internal/wire/errinfo"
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
			return nil, errAttestation("the name %s belongs to another admin", admin.Name)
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
		return nil, 0, errAttestation("%s", err)
	}
	subject := v.Index.SubjectOf(t.Token)
	login := t.Provider + "/" + subject
	if subject == "" {
		return nil, 0, errAttestation("the JWT from provider %s has no sub claim", t.Provider)
	}
	nonce, _ := t.Claims["nonce"].(string)
	allowed := s.cfg.Issuer.NonceAllows(nonce, key)
	// A gateway never accepts a token that is bound to an admin's key, so such a token works even with a gateway's client.
	if bound := allowed && !s.cfg.Issuer.NonceAllows(nonce, nil); !bound {
		if gateway := logins.GatewayOf(st, v, t.Token); gateway != "" {
			return nil, 0, errAttestation("the JWT for %s was issued to the client of %s; use separate clients for gateways and admins", login, gateway)
		}
	}
	if !allowed {
		return nil, 0, errAttestation("the JWT for %s was issued for a different key", login)
	}
	rights, why := v.Index.LoginRights(t.Token, s.cfg.Now())
	if rights.Role == "" {
		return nil, 0, errAttestation("%s does not match any entry in Mesh.adminLogins: %s", login, strings.Join(why, "; "))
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

// Logout implements AdminService.Logout. It revokes the caller's key, and everything that the user has created
// with any login. Revoking only what was created with the caller's key would not be enough, because "ztctl
// login" discards the previous key, and the user could then never log out with that key.
func (s *Server) Logout(ctx context.Context, _ *ztv1.LogoutRequest) (*ztv1.LogoutResponse, error) {
	c := callOf(ctx)
	if c.admin.GetExpires() == nil {
		return nil, apierr.Errorf(codes.FailedPrecondition, "%s uses a long-lived certificate rather than a login, so it cannot log out; run \"ztctl admin remove\" to revoke its access", c.principal)
	}
	rights := s.currentRights(s.cfg.Log.State(), c.admin)
	// The key is revoked afterward, so that the caller can repeat a logout that fails halfway.
	if err := s.revokeCreated(ctx, rights); err != nil {
		return nil, err
	}
	rest := proto.CloneOf(c.admin)
	rest.KeyHashes = slices.DeleteFunc(rest.KeyHashes, func(k []byte) bool { return slices.Equal(k, c.key) })
	e := &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: rest, ReplaceKeys: true}}}
	if len(rest.KeyHashes) == 0 {
		e = deleteAdmin(rest.Name)
	}
	if _, err := s.propose(ctx, e); err != nil {
		return nil, err
	}
	// Revoke anything that was created in the meantime. The caller's record has just changed, so these log
	// entries must not depend on it.
	c.admin = nil
	return &ztv1.LogoutResponse{}, s.revokeCreated(context.WithValue(ctx, callKey{}, c), rights)
}

// revokeCreated deletes the join tokens and the admins that the calling user has created.
//
// A user has several admin names if its logins matched different entries of Mesh.adminLogins. Whatever was
// created under another name is deleted only if the caller's role permits the deletion, because a read-only
// pipeline can have the same subject as a pipeline that deploys.
func (s *Server) revokeCreated(ctx context.Context, caller *logv1.Admin) error {
	st := s.cfg.Log.State()
	mayRevoke := func(creator, namespace string) bool {
		if creator == callOf(ctx).principal.Name {
			return true
		}
		a, _ := st.Admin(creator)
		return roleCovers(caller, namespace) && caller.AddedByLogin == "" && a.GetLogin() == caller.Login
	}
	var entries []*logv1.Entry
	for t := range st.Tokens() {
		if creator, ok := strings.CutPrefix(t.CreatedBy, "admin/"); ok && mayRevoke(creator, namespaceOf(t.Workload)) {
			entries = append(entries, &logv1.Entry{Op: &logv1.Entry_DeleteToken{DeleteToken: &logv1.DeleteToken{Id: t.Id}}})
		}
	}
	for a := range st.Logins() {
		if a.AddedByLogin != "" && mayRevoke(a.AddedBy, wholeMesh) {
			entries = append(entries, deleteAdmin(a.Name))
		}
	}
	for _, e := range entries {
		if _, err := s.propose(ctx, e); err != nil && !errors.Is(err, state.ErrNotFound) {
			return err
		}
	}
	return nil
}

// The functions below keep a login from turning its temporary permissions into greater or lasting ones.

// adminOf returns the permissions that an admin has in a state. The result is not always the stored record;
// see currentRights.
func (s *Server) adminOf(st *state.State, name string) (*logv1.Admin, bool) {
	a, _ := st.Admin(name)
	a = s.currentRights(st, a)
	return a, a != nil
}

// currentRights returns an admin record with the permissions that the spec in the given state still grants, or
// nil if none are left. Only the permissions of logins depend on the spec.
//
// EndLogins stores the same result, but only after a delay. A blocked login could use that delay to lift its
// own Block, so each call must be checked against the spec.
func (s *Server) currentRights(st *state.State, a *logv1.Admin) *logv1.Admin {
	if len(a.GetLoginRules()) == 0 {
		return a
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil
	}
	switch rights := v.Index.RemainingRights(a.Login, a.LoginRules, s.cfg.Now()); {
	case rights.Role == "", a.AddedByLogin != "" && rights.Role != "admin": // the login may no longer add admins
		return nil
	case a.AddedByLogin == "" && (rights.Role != a.Role || !slices.Equal(rights.Namespaces, a.Namespaces)):
		a = proto.CloneOf(a)
		a.Role, a.Namespaces = rights.Role, rights.Namespaces
	}
	return a
}

// loginEnd returns the time at which the caller's login expires. It returns false if the caller uses a
// long-lived certificate. The admin record alone is not sufficient, because every later login of the same
// user extends the record.
func (c call) loginEnd() (time.Time, bool) {
	if c.admin.GetExpires() == nil {
		return time.Time{}, false
	}
	end := c.admin.Expires.AsTime()
	if !c.notAfter.IsZero() && c.notAfter.Before(end) {
		end = c.notAfter
	}
	return end, true
}

// setOrigin records the caller as the origin of an admin record that it adds or changes. It returns the
// lifetime for the admin's certificate, where 0 selects the default. The withKey parameter specifies whether
// the admin receives a credential.
//
// An admin that a login adds is temporary. It shares the login's identity and adminLogins entries, so it ends
// with the login in every way. A login may change any other admin only by reducing its permissions.
func (s *Server) setOrigin(st *state.State, c call, admin *logv1.Admin, withKey bool) (time.Duration, error) {
	old, exists := st.Admin(admin.Name)
	readable := s.cfg.Cluster.Readable(state.AdminOrigins)
	end, isLogin := c.loginEnd()
	longLived := exists && old.Expires == nil
	switch {
	case longLived && (!isLogin || !withKey && isWithin(admin, old)):
		admin.AddedBy = old.AddedBy
		return 0, nil
	case !isLogin:
		if readable == nil {
			admin.AddedBy = c.principal.Name
		}
		return 0, nil
	case exists && (old.AddedBy != c.principal.Name || old.AddedByLogin != c.admin.Login):
		return 0, apierr.Errorf(codes.PermissionDenied, "%s uses a login, which cannot give the existing admin %s another credential or more permissions, "+
			"because they would outlast the login; use a long-lived admin credential, or choose another name to add a temporary admin", c.principal, admin.Name)
	case readable != nil: // an older leader would give the new admin all of the login's permissions
		return 0, readable
	case !exists && !withKey:
		return 0, apierr.Errorf(codes.InvalidArgument, "admin %s does not exist; to add it, request a credential too (ztctl admin add --out FILE)", admin.Name)
	}
	life := end.Sub(s.cfg.Now())
	if life <= 0 {
		return 0, errLoginExpired(c.principal)
	}
	admin.AddedBy, admin.AddedByLogin, admin.Login, admin.LoginRules = c.principal.Name, c.admin.Login, c.admin.Login, c.admin.LoginRules
	admin.Expires = timestamppb.New(end)
	if !withKey {
		admin.KeyHashes, admin.Expires = old.KeyHashes, old.Expires
	}
	return life, nil
}

// isWithin reports whether an admin has no permission that another admin lacks. A viewer's permissions are
// not within an editor's, because a viewer may read the traffic data of all namespaces.
func isWithin(a, other *logv1.Admin) bool {
	return other.Role == "admin" ||
		a.Role == other.Role && !slices.ContainsFunc(a.Namespaces, func(ns string) bool { return !slices.Contains(other.Namespaces, ns) })
}

func errLoginExpired(p Principal) error {
	return errinfo.LoginExpired.Errorf("the login of %s has expired", p)
}
