package api

import (
	"bytes"
	"context"
	"errors"
	"regexp"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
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

// errDone is returned by a callback to stop a watch or scan that has found its target.
var errDone = errors.New("done")

func ignoreDone(err error) error {
	if errors.Is(err, errDone) {
		return nil
	}
	return err
}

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

// namespaceOf returns the namespace part of a "namespace/name" workload reference. It returns "" for any
// other input. The empty result is safe to use in a permission check, because only a caller with the admin
// role passes a check on the empty namespace.
func namespaceOf(workload string) string {
	ref, err := spec.ParseRef(workload, "")
	if err != nil {
		return ""
	}
	return ref.Namespace
}

// DeregisterInstance implements AdminService.DeregisterInstance.
func (s *Server) DeregisterInstance(ctx context.Context, req *ztv1.DeregisterInstanceRequest) (*ztv1.DeregisterInstanceResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	if done, err := s.replayed(ctx, w); done || err != nil {
		return &ztv1.DeregisterInstanceResponse{}, err
	}
	i, enrolled := st.Instance(req.Instance)
	if !enrolled {
		var ok bool
		if i, ok = st.Suspended(req.Instance); !ok {
			// An attacker who stole the instance's key may have deregistered the instance, and would still
			// hold a valid certificate. The state then has no record of the instance or of the workload that
			// it belonged to, so the server cannot act on this request. Instead, the error explains how to
			// block the whole workload.
			return nil, apierr.Errorf(codes.NotFound, "instance %q not found. The instance may have deregistered itself and still have a "+
				"valid certificate. If you suspect that its key was stolen, run \"ztctl block "+
				"NAMESPACE/NAME\" to block the workload before you remove the workload", req.Instance)
		}
	}
	if err := s.may(ctx, st, namespaceOf(i.Workload)); err != nil {
		return nil, err
	}
	op := &logv1.Deregister{Instance: req.Instance}
	if s.cfg.Cluster.Readable(state.InstanceStates) == nil {
		if op.CertificateUntil, err = s.certificateEnd(st, i); err != nil {
			return nil, err
		}
	}
	return &ztv1.DeregisterInstanceResponse{}, s.deregister(ctx, w, op)
}

// certificateEnd returns the latest possible expiration time of the workload certificates issued to an
// instance.
func (s *Server) certificateEnd(st *state.State, i *logv1.Instance) (*timestamppb.Timestamp, error) {
	if i.SuspendedUntil != nil {
		return i.SuspendedUntil, nil
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	ref, err := spec.ParseRef(i.Workload, "")
	if err != nil {
		return nil, err
	}
	now := s.cfg.Now()
	return timestamppb.New(apply.CertificatesEnd(v.Index, ref, s.lifetimes.Longest(st, now), now)), nil
}

func (s *Server) deregister(ctx context.Context, w idempotency, op *logv1.Deregister) error {
	_, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: op}})
	failpoint.Hit("api.deregister.done")
	return err
}

// ListAdmins implements AdminService.ListAdmins.
func (s *Server) ListAdmins(ctx context.Context, req *ztv1.ListAdminsRequest) (*ztv1.ListAdminsResponse, error) {
	st, stale, err := s.readWithAge(ctx, req.Stale)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.ListAdminsResponse{Staleness: stale}
	for a := range st.Admins() {
		resp.Admins = append(resp.Admins, adminInfo(a))
	}
	return resp, nil
}

var label = regexp.MustCompile(`^[a-z0-9]([-a-z0-9]{0,61}[a-z0-9])?$`)

// AddAdmin implements AdminService.AddAdmin. It signs the admin's certificate before it commits the admin's
// role to the Raft log. If the commit fails, the signed certificate is harmless, because a certificate grants
// no access without a role.
func (s *Server) AddAdmin(ctx context.Context, req *ztv1.AddAdminRequest) (*ztv1.AddAdminResponse, error) {
	if (req.Role == "editor") != (len(req.Namespaces) > 0) {
		return nil, apierr.Errorf(codes.InvalidArgument, "the editor role requires at least one namespace; for any other role, omit the namespaces")
	}
	for _, ns := range req.Namespaces {
		if !label.MatchString(ns) {
			return nil, apierr.Errorf(codes.InvalidArgument, "namespace %q is not a DNS label", ns)
		}
	}
	s.admins.Lock()
	defer s.admins.Unlock()
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	admin := &logv1.Admin{Name: req.Name, Role: req.Role, Namespaces: slices.Compact(slices.Sorted(slices.Values(req.Namespaces)))}
	life, err := s.setOrigin(st, callOf(ctx), admin, len(req.Csr) > 0)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.AddAdminResponse{Roots: s.cfg.Issuer.Roots()}
	if len(req.Csr) > 0 {
		chain, notAfter, err := s.cfg.Issuer.Admin(ctx, req.Csr, req.Name, life)
		if err != nil {
			return nil, err
		}
		resp.Chain, resp.NotAfter = chain, timestamppb.New(notAfter)
	}
	if len(req.Csr) > 0 && s.cfg.Cluster.Readable(state.AdminKeys) == nil {
		key, err := s.cfg.Issuer.KeyHash(req.Csr)
		if err != nil {
			return nil, errRequest
		}
		admin.KeyHashes = [][]byte{key}
		if root := s.cfg.Log.State().SigningRoot(); root != nil {
			admin.Root, admin.RenewedKeys = root, admin.KeyHashes
		}
	}
	asked := proto.CloneOf(req)
	asked.Csr = nil // a retry may use a different key
	w := idempotencyOf(ctx, asked, req.IdempotencyKey)
	result, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: admin}}})
	if err == nil && result.Replayed {
		err = s.addKeys(ctx, admin)
	}
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.admin.added")
	return resp, nil
}

// AddAdminLocally adds an admin on behalf of this server. It must be called on the leader.
func (s *Server) AddAdminLocally(ctx context.Context, req *ztv1.AddAdminRequest) (*ztv1.AddAdminResponse, error) {
	ctx, cancel := context.WithTimeout(ctx, s.cfg.Deadline)
	defer cancel()
	return s.AddAdmin(context.WithValue(ctx, callKey{}, call{
		principal: Principal{Role: RoleServer, Name: s.cfg.ServerID}, method: ztv1.AdminService_AddAdmin_FullMethodName,
	}), req)
}

// addKeys stores the public key hash from a retried AddAdmin request. It returns an error if the admin has
// been removed since the first attempt. The caller must hold s.admins so that the admin cannot be removed
// concurrently.
func (s *Server) addKeys(ctx context.Context, brought *logv1.Admin) error {
	a, ok := s.cfg.Log.State().Admin(brought.Name)
	switch {
	case len(brought.KeyHashes) == 0, ok && state.KnowsKey(a, brought.KeyHashes[0]):
		return nil
	case !ok:
		return apierr.Errorf(codes.FailedPrecondition, "admin/%s was added with this idempotency key but has since been removed", brought.Name)
	}
	a = proto.CloneOf(a)
	a.KeyHashes, a.Root, a.RenewedKeys = brought.KeyHashes, brought.Root, brought.RenewedKeys
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: a}}})
	return err
}

// RemoveAdmin implements AdminService.RemoveAdmin.
func (s *Server) RemoveAdmin(ctx context.Context, req *ztv1.RemoveAdminRequest) (*ztv1.RemoveAdminResponse, error) {
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	s.admins.Lock()
	defer s.admins.Unlock()
	_, err := s.proposeOnce(ctx, w, deleteAdmin(req.Name))
	return &ztv1.RemoveAdminResponse{}, err
}

func deleteAdmin(name string) *logv1.Entry {
	return &logv1.Entry{Op: &logv1.Entry_DeleteAdmin{DeleteAdmin: &logv1.DeleteAdmin{Name: name}}}
}
