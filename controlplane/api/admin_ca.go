package api

import (
	"bytes"
	"cmp"
	"context"
	"encoding/hex"
	"fmt"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/wait"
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
	resp := &ztv1.GetCAResponse{TrustDomain: st.TrustDomain(), Warnings: s.rootWarnings(st, v)}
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

// revocationDelay is the time allowed for the last replaced certificates to take effect. A certificate counts as
// replaced once it is issued, but it must still reach the proxy, and handshakes with the old one must finish.
const revocationDelay = time.Second

// ChangeCA implements AdminService.ChangeCA.
func (s *Server) ChangeCA(ctx context.Context, req *ztv1.ChangeCARequest) (*ztv1.ChangeCAResponse, error) {
	if req.Step == "revoke" && !req.DryRun && !req.Force {
		check := proto.CloneOf(req)
		check.DryRun = true
		// Errors are left to the call below, which recognizes the retry of a revocation that has succeeded.
		if resp, err := s.changeCA(ctx, check); err == nil && len(resp.Affected) > 0 {
			return resp, nil
		} else if err == nil {
			if err := wait.Sleep(ctx, revocationDelay); err != nil {
				return nil, err
			}
		}
	}
	return s.changeCA(ctx, req)
}

func (s *Server) changeCA(ctx context.Context, req *ztv1.ChangeCARequest) (*ztv1.ChangeCAResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	w := idempotency{}
	if !req.DryRun {
		w = idempotencyOf(ctx, req, req.IdempotencyKey)
		if done, err := s.replayed(ctx, w); err != nil {
			return nil, err
		} else if done {
			roots, err := s.rootsOf(st, nil)
			return &ztv1.ChangeCAResponse{Done: true, Roots: roots}, err
		}
	}
	if err := s.cfg.Cluster.Readable(state.Roots); err != nil {
		return nil, err
	}
	if req.Step == "cancel" {
		if err := s.mayCancel(st); err != nil {
			return nil, err
		}
	}
	var intermediates []*ztv1.GetIntermediateResponse
	if req.Step == "revoke" {
		intermediates = s.cfg.CA.Intermediates(ctx, "", false)
	}
	roots, err := s.rootsOf(st, intermediates)
	if err != nil {
		return nil, err
	}
	next, changes, err := s.changeRoots(st, roots, req)
	if err != nil {
		return nil, err
	}
	resp := &ztv1.ChangeCAResponse{Roots: roots}
	if changes >= 0 && (req.Step == "activate" || req.Step == "revoke") {
		resp.Affected = roots[changes].Affected
	}
	if req.DryRun || len(resp.Affected) > 0 && !req.Force {
		return resp, nil
	}
	if err := s.commitRoots(ctx, w, st, next, req); err != nil {
		return nil, err
	}
	resp.Done = true
	resp.Roots, err = s.rootsOf(s.cfg.Log.State(), intermediates)
	return resp, err
}

// commitRoots replaces the roots of the given state with the result of changeRoots. For the "prepare" step, it
// also creates the new root.
func (s *Server) commitRoots(ctx context.Context, w idempotency, st *state.State, next []*logv1.Root, req *ztv1.ChangeCARequest) error {
	// Hold the lock to prevent a concurrent rotation of the key-encryption key. That rotation stores
	// re-encrypted root keys in the list of roots, and this call replaces the same list, so the two changes
	// would conflict.
	s.membership.Lock()
	defer s.membership.Unlock()
	if req.Step == "prepare" {
		root, err := s.cfg.CA.NewRoot(ctx, req.Signer)
		if err != nil {
			return err
		}
		root.Prepared, root.Since = true, timestamppb.New(s.cfg.Now())
		next = append(next, root)
	}
	op := &logv1.ChangeRoots{Roots: next, Replaces: st.RootsHash()}
	_, err := s.proposeOnce(ctx, w, &logv1.Entry{Op: &logv1.Entry_ChangeRoots{ChangeRoots: op}})
	return err
}

// changeRoots returns the list of roots that results from a rotation step. It also returns the index, in the
// current list, of the root that the step affects.
//
// The "prepare" step affects no existing root, so its index is -1. For that step, the caller must create the
// new root and append it to the returned list.
func (s *Server) changeRoots(st *state.State, roots []*ztv1.Root, req *ztv1.ChangeCARequest) (next []*logv1.Root, about int, err error) {
	now := timestamppb.New(s.cfg.Now())
	for _, r := range st.RootList() {
		r = proto.CloneOf(r)
		if r.Since == nil {
			r.Since = now
		}
		next = append(next, r)
	}
	with := func(wanted string) int {
		return slices.IndexFunc(roots, func(r *ztv1.Root) bool { return r.State == wanted && strings.HasPrefix(r.Id, req.Root) })
	}
	switch prepared, old := with(rootPrepared), with(rootOld); req.Step {
	case "prepare":
		if len(roots) > 1 {
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "root %.16s is still in state %s; run \"ztctl ca rotate\" to finish the current rotation first", roots[1].Id, roots[1].State)
		}
		return next, -1, nil
	case "activate", "cancel":
		if prepared < 0 {
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "no root is prepared; run \"ztctl ca rotate\" to prepare one")
		}
		root := next[prepared]
		next = slices.Delete(next, prepared, prepared+1)
		if req.Step == "activate" {
			root.Prepared, root.Since, next[0].Since = false, now, now
			next = slices.Insert(next, 0, root)
		}
		return next, prepared, nil
	default: // taint, revoke
		switch signing := with(rootSigning); {
		case old < 0 && signing >= 0:
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "root %.16s is the signing root; run \"ztctl ca rotate\" to replace it first", roots[signing].Id)
		case old < 0 && prepared >= 0:
			return nil, 0, apierr.Errorf(codes.FailedPrecondition, "root %.16s has not signed anything yet; run \"ztctl ca rotate --cancel\" to remove it", roots[prepared].Id)
		case old < 0:
			return nil, 0, apierr.Errorf(codes.NotFound, "no root has an ID that starts with %q; run \"ztctl ca status\" to list the roots", req.Root)
		}
		if req.Step == "revoke" {
			return slices.Delete(next, old, old+1), old, nil
		}
		next[old].Tainted = true
		return next, old, nil
	}
}

const (
	// The lifetimes of node and admin certificates. See package identity.
	nodeLife, adminLife = 30 * 24 * time.Hour, 365 * 24 * time.Hour
	loginLife           = 24 * time.Hour // the maximum lifetime allowed in Mesh.adminLogins
	// bundleRefresh is the time allowed for federation partners to download a published bundle. The value is
	// three times the bundle's refresh hint.
	bundleRefresh = 15 * time.Minute
	// trustRefresh is the time allowed for a proxyless application's agent to download the trust bundle. The
	// value is twice the agent's polling interval.
	trustRefresh = time.Minute
)

// brokenByActivation returns the instances and federation partners that would fail if a prepared root started
// signing, because they do not trust that root yet. It omits an instance that has been disconnected long
// enough for all of its workload certificates to expire.
func (s *Server) brokenByActivation(st *state.State, r *logv1.Root) (out []*ztv1.Affected, err error) {
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	now, since := s.cfg.Now(), r.GetSince().AsTime()
	trust, life := s.cfg.CA.Trust(st), apply.LongestRecentLifetime(st, now)
	for i := range st.Instances() {
		h, _ := s.cfg.Proxies.Status(i.Id)
		fetched := i.Proxyless && !now.Before(since.Add(trustRefresh))
		if h != nil && (fetched || trust != "" && h.Trust == trust) {
			continue
		}
		a := &ztv1.Affected{Kind: "instance", Name: i.Id, Workload: i.Workload, Reason: "its proxy has not accepted the new root yet"}
		if i.Proxyless {
			a.Reason, a.Until = "its application may not have fetched the new root yet", timestamppb.New(since.Add(trustRefresh))
		}
		if h == nil {
			ref, err := spec.ParseRef(i.Workload, "")
			if err != nil {
				return nil, err
			}
			end := apply.CertificatesEnd(v.Index, ref, life, since)
			if !now.Before(end) {
				continue
			}
			a.Reason, a.Until = "the instance is not connected", timestamppb.New(end)
		}
		for _, n := range h.GetProxy().GetNacks() {
			if strings.HasSuffix(n.TypeUrl, ".Secret") {
				a.Reason = "its proxy rejected the new root: " + n.Message
			}
		}
		out = append(out, a)
	}
	if end := since.Add(bundleRefresh); (s.cfg.Publishes || len(v.Index.Trust().Bundles) > 0) && now.Before(end) {
		out = append(out, &ztv1.Affected{Kind: "federation", Name: "partners", Reason: "federation partners may not have fetched the new root yet", Until: timestamppb.New(end)})
	}
	return out, nil
}

// brokenByRevocation returns the servers, instances, admins and join tokens that would stop working if an old
// root were revoked. They depend on the old root either because it signed their certificate or because they
// trust no other root.
func (s *Server) brokenByRevocation(st *state.State, r *logv1.Root, intermediates []*ztv1.GetIntermediateResponse) (out []*ztv1.Affected) {
	now, since := s.cfg.Now(), r.GetSince().AsTime()
	signing := st.SigningRoot()
	add := func(kind, name, workload, reason string, until time.Time) {
		if now.Before(until) || until.IsZero() {
			a := &ztv1.Affected{Kind: kind, Name: name, Workload: workload, Reason: reason}
			if !until.IsZero() {
				a.Until = timestamppb.New(until)
			}
			out = append(out, a)
		}
	}
	byOldRoot := map[string]bool{} // instances without an agent
	for _, answer := range intermediates {
		switch i := answer.Intermediate; {
		case i.Error != "":
			add("server", i.Server, "", i.Error+"; if this server does not receive the new root, it will have to rejoin the cluster", time.Time{})
		case i.Root != fmt.Sprintf("%x", signing):
			add("server", i.Server, "", "its intermediate certificate has not been renewed yet", i.NotAfter.AsTime())
		}
		for _, id := range answer.ByOtherRoots {
			byOldRoot[id] = true
		}
	}
	for i := range st.Instances() {
		h, _ := s.cfg.Proxies.Status(i.Id)
		switch {
		case !bytes.Equal(i.Root, signing):
			reason := "its agent has not renewed its certificate yet"
			switch {
			case !i.Agent:
				reason = "its certificate was issued by the old root; run \"ztctl bootstrap --renew\" on its host"
			case h == nil:
				reason = "the instance is not connected, and its certificate was issued by the old root"
			}
			add("instance", i.Id, i.Workload, reason, since.Add(nodeLife))
		case byOldRoot[i.Id] || !i.Agent && h != nil && h.Trust == "":
			add("instance", i.Id, i.Workload, "its proxy has not received a new workload certificate yet", time.Time{})
		case i.OtherRootsUntil != nil:
			add("instance", i.Id, i.Workload, "it may still have a workload certificate issued by the old root", i.OtherRootsUntil.AsTime())
		}
	}
	for a := range st.Admins() {
		renewed := 0
		for _, k := range a.KeyHashes {
			if certifiedBy(a, k, signing) {
				renewed++
			}
		}
		if renewed == 0 || renewed < len(a.KeyHashes) {
			until, command := since.Add(adminLife), "any ztctl command"
			if a.Expires != nil { // a new login extends the admin record, but not the certificates from earlier logins
				until, command = since.Add(loginLife), "\"ztctl login\""
				if end := a.Expires.AsTime(); end.Before(until) {
					until = end
				}
			}
			add("admin", a.Name, "", fmt.Sprintf("%d of this admin's %d keys have a new certificate; the admin can renew the others by running %s with each key", renewed, max(1, len(a.KeyHashes)), command), until)
		}
	}
	for t := range st.Tokens() {
		if !bytes.Equal(t.Root, signing) {
			add("token", t.Id, cmp.Or(t.Workload, "a server"), "the join token pins the old root; run \"ztctl token delete\" or wait for the "+
				"token to expire. Create a new token if you still need one", t.Expires.AsTime())
		}
	}
	return out
}
