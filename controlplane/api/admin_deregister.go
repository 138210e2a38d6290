package api

import (
	"context"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/apply"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// DeregisterInstance implements AdminService.DeregisterInstance.
func (s *Server) DeregisterInstance(ctx context.Context, req *ztv1.DeregisterInstanceRequest) (*ztv1.DeregisterInstanceResponse, error) {
	st, err := s.read(ctx, false)
	if err != nil {
		return nil, err
	}
	w := idempotencyOf(ctx, req, req.IdempotencyKey)
	if done, err := s.replayed(ctx, w); err != nil {
		return nil, err
	} else if done {
		return s.repeatDeregistration(req.Instance)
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
	if err := s.deregister(ctx, w, op); err != nil {
		return nil, err
	}
	change := &ztv1.LogChange{Index: s.cfg.Log.State().Index(), Workload: i.Workload, Withdrawn: !enrolled || i.Withdrawn && i.Standby == nil}
	return &ztv1.DeregisterInstanceResponse{Change: change}, nil
}

// repeatDeregistration returns the response to a retry. Only a tombstone still links the instance to its workload. Without
// one, the receipt must cover every proxy.
func (s *Server) repeatDeregistration(instance string) (*ztv1.DeregisterInstanceResponse, error) {
	st := s.cfg.Log.State()
	v, err := s.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	change := &ztv1.LogChange{Index: st.Index(), Everywhere: true}
	v.Index.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if r, _ := st.Retired(w.Ref.String()); r.GetInstance() == instance {
			change.Workload, change.Everywhere = w.Ref.String(), false
		}
		return change.Everywhere
	})
	return &ztv1.DeregisterInstanceResponse{Change: change}, nil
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
