package api

import (
	"context"
	"slices"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// retireAfter is how long an instance must be away before its successor on a rebuilt machine retires it.
const retireAfter = 30 * time.Second

// A machineKey holds what a rebuilt machine has in common with its predecessor. No single address identifies a machine: the hosts
// behind a NAT share their proven address, the other two are only claimed, and each can occur in several networks.
type machineKey struct{ workload, name, network, proven, address, dial string }

func machineKeyOf(i *logv1.Instance) machineKey {
	return machineKey{i.Workload, i.Name, i.Network, i.ProvenAddress, i.Address, i.DialAddress}
}

// succeeds reports whether an instance replaces an older one that is disconnected. A pod has no claimed name, so it
// never does. A blocked instance is never replaced, because its Block covers its addresses only while it is registered.
func (s *Server) succeeds(next, old *logv1.Instance) bool {
	if old.Name == "" || old.ProvenAddress == "" || machineKeyOf(next) != machineKeyOf(old) ||
		!next.Enrolled.AsTime().After(old.Enrolled.AsTime()) {
		return false
	}
	h, _ := s.cfg.Proxies.Status(old.Id)
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	return h == nil && s.cfg.Claims.Holders(old) == nil && err == nil && !v.Index.IsBlocked(view.Instance(old).Workload) &&
		s.checkInstanceBlock(old) == nil && s.checkInstanceBlock(next) == nil
}

// awaySince returns the result of Config.AwaySince, and whether it is known.
func (s *Server) awaySince(i *logv1.Instance) (since time.Time, known bool) {
	if s.cfg.AwaySince != nil {
		since = s.cfg.AwaySince(i)
	}
	return since, !since.IsZero()
}

func (s *Server) isAwayLongEnough(i *logv1.Instance) bool {
	since, known := s.awaySince(i)
	return known && s.cfg.Now().Sub(since) >= retireAfter
}

// retireReplaced deregisters each instance that has been away for retireAfter, if its replacement is running.
func (s *Server) retireReplaced(ctx context.Context) {
	st, away := s.cfg.Log.State(), map[machineKey][]*logv1.Instance{}
	for i := range st.Instances() {
		if s.isAwayLongEnough(i) {
			away[machineKeyOf(i)] = append(away[machineKeyOf(i)], i)
		}
	}
	for next := range st.Instances() {
		// A host that only makes calls may have registered the address of its NAT. Its agent then reports no address.
		hasAddress := func(h *ztv1.Claimant) bool { return h.Address == next.Address }
		for _, old := range away[machineKeyOf(next)] {
			if !slices.ContainsFunc(s.cfg.Claims.Holders(next), hasAddress) || !s.succeeds(next, old) {
				continue
			}
			if err := s.retire(ctx, next, old); err != nil && ctx.Err() == nil {
				s.cfg.Logger.Warn("a replaced instance was not retired; the server will try again", "instance", old.Id, "error", err)
			}
		}
	}
}

// retireAttested makes room for a rebuilt machine whose attested identity still belongs to an old instance, which may be nil. It
// returns the given refusal if the enrolling instance is not the successor.
func (s *Server) retireAttested(ctx context.Context, req *ztv1.EnrolRequest, in, old *logv1.Instance, refusal error) error {
	next := proto.CloneOf(in)
	if warning, err := s.enrollAt(ctx, next, req); old == nil || err != nil || warning != "" || !s.succeeds(next, old) {
		return refusal
	}
	if !s.isAwayLongEnough(old) {
		return apierr.Errorf(codes.Unavailable, "this machine replaces instance %s once all servers have confirmed that it has been away for %v", old.Id, retireAfter)
	}
	return s.retire(ctx, next, old)
}

// retire deregisters an instance on behalf of its successor, so that the audit record names both.
func (s *Server) retire(ctx context.Context, next, old *logv1.Instance) error {
	until, err := s.certificateEnd(s.cfg.Log.State(), old)
	if err != nil {
		return err
	}
	by := call{principal: Principal{Role: RoleNode, Name: next.Id}, address: next.ProvenAddress, method: "replacement"}
	ctx, cancel := context.WithTimeout(context.WithValue(ctx, callKey{}, by), s.cfg.Deadline)
	defer cancel()
	return s.deregister(ctx, idempotency{}, &logv1.Deregister{Instance: old.Id, CertificateUntil: until})
}
