package api

import (
	"bytes"
	"context"
	"time"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// LeaderSilence is how long a server continues to renew certificates after losing contact with the leader. A
// server without a leader does not learn of revocations, so this time also bounds how long a revoked instance
// can still renew its certificates there.
const LeaderSilence = 5 * time.Minute

// Renew implements NodeService.Renew.
func (s *Server) Renew(ctx context.Context, req *ztv1.RenewRequest) (*ztv1.RenewResponse, error) {
	if err := s.hearsLeader(); err != nil {
		return nil, err
	}
	i, ok := s.cfg.Log.State().Instance(callOf(ctx).principal.Name)
	if !ok {
		return nil, s.notEnrolled(callOf(ctx))
	}
	for _, csr := range [][]byte{req.NodeCsr, req.SvidCsr} {
		if len(csr) == 0 {
			continue
		}
		if _, err := s.cfg.Issuer.KeyHash(csr); err != nil {
			return nil, errRequest
		}
	}
	if len(req.SvidCsr) > 0 && !i.Agent {
		return nil, apierr.Errorf(codes.PermissionDenied, "this instance has no agent and cannot request a workload certificate directly; "+
			"its proxy receives the certificate over the xDS stream (SDS)")
	}
	if err := s.stillRuns(ctx, i, req.Pod); err != nil {
		return nil, err
	}
	if len(req.NodeCsr) > 0 {
		if answer, err := s.renewKey(ctx, i, req); answer != nil || err != nil {
			return answer, err
		}
	}
	issued, err := s.issue(ctx, i, req.NodeCsr, req.SvidCsr)
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.renew.issued")
	servers, near := s.serversFor(i)
	return &ztv1.RenewResponse{Certificates: issued, Servers: servers, Near: near, Gateways: s.gatewaysFor(i)}, nil
}

// hearsLeader returns an error if this server has been out of contact with the leader for longer than
// LeaderSilence. The server must not issue credentials in that case, because it may have missed the
// revocation of an instance.
func (s *Server) hearsLeader() error {
	if silence := s.cfg.Now().Sub(s.cfg.Log.LastContact()); silence > LeaderSilence {
		return apierr.Errorf(codes.Unavailable, "this server has had no contact with a leader for %v and has stopped issuing credentials; try another server", silence.Round(time.Second))
	}
	return nil
}

// renewKey records a certificate renewal in the Raft log if the renewal changes an instance's key or root.
// The instance may request a certificate for a different key than the one that authenticated the call.
//
// Only the leader can record the renewal. On any other server, renewKey forwards the whole call to the leader
// and returns the leader's response. The response is nil if the call was not forwarded.
func (s *Server) renewKey(ctx context.Context, i *logv1.Instance, req *ztv1.RenewRequest) (answer *ztv1.RenewResponse, err error) {
	to, err := s.cfg.Issuer.KeyHash(req.NodeCsr)
	if err != nil {
		return nil, errRequest
	}
	bound := i.Agent || len(i.RenewedKeyHash) > 0
	root := s.cfg.Log.State().SigningRoot()
	// An agent that renewed just after a new root was activated may still have a workload certificate from the old root.
	// The replacement of that certificate must be recorded, or else the old root could not be revoked for hours.
	replacesOld := len(req.SvidCsr) > 0 && i.OtherRootsUntil != nil && i.OtherRootsUntil.AsTime().After(s.cfg.Now())
	if bound && state.AcceptsInstanceKey(i, to) && bytes.Equal(i.Root, root) && !replacesOld || s.cfg.Cluster.Readable(state.InstanceKeys) != nil {
		return nil, nil
	}
	c := callOf(ctx)
	if !s.cfg.Log.IsLeader() {
		if c.forwarded {
			return nil, apierr.ErrNoLeader
		}
		reply, err := s.forward(ctx, c, methods[ztv1.NodeService_Renew_FullMethodName], ztv1.NodeService_Renew_FullMethodName, req)
		if err != nil {
			return nil, err
		}
		return reply.(*ztv1.RenewResponse), nil
	}
	return nil, s.recordRenewal(ctx, i, c.key, to, len(req.SvidCsr) > 0)
}

// recordRenewal records that an instance is receiving a new node certificate. The "from" parameter is the
// hash of the key that authenticated the call. The "to" parameter is the hash of the key in the new
// certificate, and equals "from" if the instance keeps its key.
func (s *Server) recordRenewal(ctx context.Context, i *logv1.Instance, from, to []byte, svid bool) (err error) {
	if err := s.mayChange(ctx, i, i); err != nil {
		return err
	}
	op := &logv1.RenewKey{Instance: i.Id, From: from, To: to, Root: s.cfg.Log.State().SigningRoot()}
	if op.OtherRootsUntil, err = s.otherRootsUntil(ctx, i, op.Root, svid); err != nil {
		return err
	}
	_, err = s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_RenewKey{RenewKey: op}})
	return err
}
