package api

import (
	"bytes"
	"context"
	"encoding/hex"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/warnings"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// CA is the cluster's certificate authority.
type CA interface {
	// NewRoot creates a root that is not yet used for signing. The signer parameter specifies who holds the
	// root's key, as in ChangeCARequest, or is identity.AutomaticSigner.
	NewRoot(ctx context.Context, signer string) (*logv1.Root, error)
	// Trust returns the version of the trust bundle that contains the given state's roots. A proxy reports
	// this version once it trusts those roots. Trust returns "" if this server is not serving the bundle yet.
	Trust(*state.State) string
	// Intermediate returns this server's intermediate certificate. If the renew parameter is true, the method
	// first replaces the intermediate and asks the connected proxies to renew their certificates.
	Intermediate(ctx context.Context, renew bool) (*ztv1.GetIntermediateResponse, error)
	// Intermediates calls the Intermediate method on the named server, or on all servers if the name is
	// empty. If the call fails on a server, the Intermediate.Error field of that server's response describes
	// the failure.
	Intermediates(ctx context.Context, server string, renew bool) []*ztv1.GetIntermediateResponse
}

// RenewAdmin implements AdminService.RenewAdmin.
func (s *Server) RenewAdmin(ctx context.Context, req *ztv1.RenewAdminRequest) (*ztv1.RenewAdminResponse, error) {
	c := callOf(ctx)
	key, err := s.cfg.Issuer.KeyHash(req.Csr)
	switch {
	case err != nil:
		return nil, errRequest
	case c.key != nil && !bytes.Equal(key, c.key):
		return nil, apierr.Errorf(codes.InvalidArgument, "the certificate request must use the same key as your current certificate")
	case c.admin.GetExpires() != nil:
		return nil, apierr.Errorf(codes.FailedPrecondition, "%s uses a login certificate, which expires at %s and cannot be renewed; run \"ztctl login\" to log in again",
			c.principal, c.admin.Expires.AsTime().UTC().Format(time.RFC3339))
	}
	chain, notAfter, err := s.cfg.Issuer.Admin(ctx, req.Csr, c.principal.Name, 0)
	if err != nil {
		return nil, err
	}
	if err := s.recordAdminRoot(ctx, key); err != nil {
		return nil, err
	}
	return &ztv1.RenewAdminResponse{Chain: chain, Roots: s.cfg.Issuer.Roots(), NotAfter: timestamppb.New(notAfter)}, nil
}

// recordAdminRoot records that the signing root has issued a certificate for one of the calling admin's keys.
func (s *Server) recordAdminRoot(ctx context.Context, key []byte) error {
	st := s.cfg.Log.State()
	root := st.SigningRoot()
	a, ok := st.Admin(callOf(ctx).principal.Name)
	if !ok || certifiedBy(a, key, root) {
		return nil
	}
	a = proto.CloneOf(a)
	a.Root, a.RenewedKeys, a.KeyHashes = root, [][]byte{key}, nil // the state machine adds these to the admin's existing keys
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_PutAdmin{PutAdmin: &logv1.PutAdmin{Admin: a}}})
	return err
}

// certifiedBy reports whether the given root has issued a certificate for the given key, according to an
// admin's record.
//
// Callers pass a nil root if the cluster has never rotated its root. In that case, certifiedBy returns true,
// because only one root has ever issued certificates.
func certifiedBy(a *logv1.Admin, key, root []byte) bool {
	return root == nil || bytes.Equal(a.Root, root) && slices.ContainsFunc(a.RenewedKeys, func(k []byte) bool { return bytes.Equal(k, key) })
}

// GetIntermediate implements PeerService.GetIntermediate.
func (s *Server) GetIntermediate(ctx context.Context, req *ztv1.GetIntermediateRequest) (*ztv1.GetIntermediateResponse, error) {
	resp, err := s.cfg.CA.Intermediate(ctx, req.Renew)
	if err != nil {
		resp = &ztv1.GetIntermediateResponse{Intermediate: &ztv1.Intermediate{Server: s.cfg.ServerID, Error: "renewal failed: " + err.Error()}}
	}
	return resp, nil
}

// RenewIntermediate implements AdminService.RenewIntermediate.
func (s *Server) RenewIntermediate(ctx context.Context, req *ztv1.RenewIntermediateRequest) (*ztv1.RenewIntermediateResponse, error) {
	if _, ok := s.cfg.Log.State().Server(req.Server); !ok && req.Server != "" {
		return nil, apierr.Errorf(codes.NotFound, "server %s not found; run \"ztctl members\" to list the servers", req.Server)
	}
	resp := &ztv1.RenewIntermediateResponse{}
	for _, a := range s.cfg.CA.Intermediates(ctx, req.Server, true) {
		resp.Intermediates = append(resp.Intermediates, a.Intermediate)
	}
	return resp, nil
}

// GetCA implements AdminService.GetCA.
func (s *Server) GetCA(ctx context.Context, _ *ztv1.GetCARequest) (*ztv1.GetCAResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.GetCAResponse{TrustDomain: st.TrustDomain(), Warnings: warnings.ListCA(s.snapshot(st, v))}
	intermediates := s.cfg.CA.Intermediates(ctx, "", false)
	for _, a := range intermediates {
		resp.Intermediates = append(resp.Intermediates, a.Intermediate)
	}
	resp.Roots, err = s.rootsOf(st, intermediates)
	return resp, err
}

// The states of a root.
const (
	rootPrepared = "prepared"
	rootSigning  = "signing"
	rootOld      = "old"
)

// rootsOf returns a description of each root in the given state. The description of a prepared root lists the
// clients that would fail if the root started signing. The description of an old root lists the clients that
// would fail if the root were revoked.
func (s *Server) rootsOf(st *state.State, intermediates []*ztv1.GetIntermediateResponse) (out []*ztv1.Root, err error) {
	for i, r := range st.RootList() {
		root := &ztv1.Root{
			Id: hex.EncodeToString(state.RootID(r)), State: rootOld, NotAfter: timestamppb.New(state.RootEnd(r)), Since: r.Since, Tainted: r.Tainted,
			Signer: "ztmesh", Certificate: r.Certificate,
		}
		if r.Upstream != "" {
			root.Signer = r.Upstream
		}
		switch {
		case i == 0:
			root.State = rootSigning
		case r.Prepared:
			root.State = rootPrepared
			root.Affected, err = s.brokenByActivation(st, r)
		default:
			root.Affected = s.brokenByRevocation(st, r, intermediates)
		}
		if err != nil {
			return nil, err
		}
		out = append(out, root)
	}
	return out, nil
}
