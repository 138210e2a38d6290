package api

import (
	"context"
	"regexp"
	"slices"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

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
