package api

import (
	"cmp"
	"context"
	"slices"
	"strings"
	"time"

	"google.golang.org/grpc/codes"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Enrol implements NodeService.Enrol. It signs a certificate only after the join token or attestation data
// has been consumed. The caller cannot tell from the error why a join token or attestation data was rejected.
func (s *Server) Enrol(ctx context.Context, req *ztv1.EnrolRequest) (*ztv1.EnrolResponse, error) {
	if req.Token != "" && req.Evidence != nil {
		return nil, apierr.Errorf(codes.InvalidArgument, "the request has both a join token and attestation data (evidence); send only one")
	}
	if req.Evidence.GetKubernetes() != nil && len(req.SvidCsr) == 0 { // without an agent, the pod would receive certificates over SDS without ever requesting them
		return nil, apierr.Errorf(codes.InvalidArgument, "svid_csr is required, because a pod must enroll with an agent")
	}
	workload, err := spec.ParseRef(req.Workload, "")
	if err != nil || workload.Namespace == "" {
		return nil, apierr.Errorf(codes.InvalidArgument, "workload %q must have the form namespace/name", req.Workload)
	}
	if req.Instance == "" {
		return nil, apierr.Errorf(codes.InvalidArgument, "the instance field is required")
	}
	egress, err := egressAddress(req.EgressAddress)
	if err != nil {
		return nil, err
	}
	keyHash, err := s.cfg.Issuer.KeyHash(req.NodeCsr)
	if err == nil && len(req.SvidCsr) > 0 {
		_, err = s.cfg.Issuer.KeyHash(req.SvidCsr)
	}
	if err != nil {
		return nil, errRequest
	}
	// Wait until this server knows the addresses of the cluster's servers. The response includes those
	// addresses, and an agent that received an empty list would not request the list again for a long time.
	if err := s.waitForPeers(ctx); err != nil {
		return nil, err
	}
	instance := &logv1.Instance{
		Id: req.Instance, Workload: workload.String(), EgressAddress: egress,
		Agent: len(req.SvidCsr) > 0, KeyHash: keyHash, Enrolled: timestamppb.New(s.cfg.Now()),
		Zone: req.Zone, Weight: req.Weight, Subset: req.Subset, Root: s.cfg.Log.State().SigningRoot(),
	}
	if !instance.Agent && s.cfg.Cluster.Readable(state.InstanceKeys) == nil {
		instance.RenewedKeyHash = keyHash // from now on, only this key is accepted
	}
	if instance.OtherRootsUntil, err = s.otherRootsUntil(ctx, instance, instance.Root, true); err != nil {
		return nil, err
	}
	// Omit the interception setting if any member is too old to read it from the Raft log. The omission is
	// temporary, because the agent requests interception again later.
	instance.Intercepts = req.Intercepts && s.cfg.Cluster.Readable(state.Interception) == nil
	if req.Evidence.GetKubernetes() == nil && s.cfg.Cluster.Readable(state.InstanceNames) == nil {
		instance.Name = req.Name
	}
	if req.Zone != "" || req.Weight != 0 {
		if err := s.cfg.Cluster.Readable(state.Places); err != nil {
			return nil, err
		}
	}
	if req.Subset != "" { // without its subset, the instance would receive the requests for the other instances
		if err := s.cfg.Cluster.Readable(state.Subsets); err != nil {
			return nil, err
		}
	}
	entry, err := s.registration(ctx, req, instance)
	if err != nil {
		return nil, err
	}
	if err := cmp.Or(s.checkInstanceBlock(instance), s.checkGatewayInstance(instance)); err != nil {
		return nil, err
	}
	// Check the addresses only after verifying the join token or attestation data. Otherwise, an
	// unauthenticated caller could use the errors to find out which addresses are in use.
	var warning string
	if isWatched(instance) {
		instance.Address = req.Address // the Kubernetes cluster has confirmed this address
	} else if warning, err = s.enrollAt(ctx, instance, req); err != nil {
		return nil, err
	}
	instance.Joining = req.Joining && s.mayJoin(instance, workload)
	if had, ok := s.cfg.Log.State().Instance(instance.Id); ok && !sameAddresses(had, instance) { // a copy has the same ID and key
		if err := s.mayChange(ctx, had, instance); err != nil {
			return nil, err
		}
	}
	// If several callers use the same join token or attestation data concurrently, the state machine accepts
	// only one.
	result, err := s.propose(ctx, entry)
	if err == nil && result.Replayed {
		// This request is a retry, because an earlier request with the same node key has already consumed the
		// join token or attestation data.
		instance, err = s.resumeEnrollment(ctx, instance)
	}
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.enrol.redeemed")
	issued, err := s.issue(ctx, instance, req.NodeCsr, req.SvidCsr)
	if err != nil {
		return nil, err
	}
	failpoint.Hit("api.enrol.issued")
	servers, near := s.serversFor(instance)
	return &ztv1.EnrolResponse{
		Instance: instance.Id, TrustDomain: s.cfg.Issuer.TrustDomain(), Certificates: issued,
		Address: instance.Address, EgressAddress: instance.EgressAddress, Servers: servers, Near: near, Intercepts: instance.Intercepts,
		Joining: instance.Joining, Warning: warning, Gateways: s.gatewaysFor(instance), Subset: instance.Subset,
	}, nil
}

// mayJoin reports whether a new instance may be registered as joining. That state has an effect only under an Exception.
func (s *Server) mayJoin(i *logv1.Instance, workload spec.Ref) bool {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	if err != nil || i.Pod != nil || i.Intercepts || s.cfg.Cluster.Readable(state.JoiningInstances) != nil {
		return false
	}
	w, ok := v.Index.Workload(workload)
	return ok && v.Index.HasPlaintextPort(w)
}

// resumeEnrollment returns the existing registration for a retried enrollment. If the machine's addresses or
// subset have changed since the attempt whose response was lost, resumeEnrollment registers the new values.
func (s *Server) resumeEnrollment(ctx context.Context, retried *logv1.Instance) (*logv1.Instance, error) {
	had, ok := s.cfg.Log.State().Instance(retried.Id)
	if !ok || had.Agent != retried.Agent || isWatched(had) && had.Address != retried.Address {
		return nil, state.ErrTokenInvalid
	}
	next := proto.CloneOf(had)
	next.Subset = retried.Subset
	if !sameAddresses(had, retried) {
		next.Address, next.DialAddress, next.ProvenAddress, next.Network = retried.Address, retried.DialAddress, retried.ProvenAddress, retried.Network
	}
	return next, s.move(ctx, had, next)
}

// registration returns the log entry that registers an instance. The instance authenticates with a join token
// or attestation data. Before returning the entry, registration checks that the state machine would accept
// it.
func (s *Server) registration(ctx context.Context, req *ztv1.EnrolRequest, in *logv1.Instance) (*logv1.Entry, error) {
	if req.Evidence != nil {
		return s.attestation(ctx, req, in)
	}
	id, hash, err := s.cfg.Issuer.ParseToken(req.Token)
	if err != nil {
		return nil, state.ErrTokenInvalid
	}
	op := &logv1.Redeem{Id: id, SecretHash: hash, Instance: in}
	if err := s.redeemable(ctx, op); err != nil {
		return nil, err
	}
	w, err := s.workload(in.Workload)
	if err != nil {
		return nil, err
	}
	return &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: op}}, checkJoinTokensAllowed(in.Workload, w)
}

// checkJoinTokensAllowed returns an error if a workload does not accept join tokens.
func checkJoinTokensAllowed(name string, w *ztv1.Workload) error {
	if !w.GetAttest().GetNoJoinTokens() {
		return nil
	}
	return apierr.Errorf(codes.PermissionDenied, "the Workload %s sets attest.noJoinTokens and does not accept join tokens; "+
		"enroll its instances with one of its attestation methods", name)
}

// instanceIssuer is an Issuer whose workload certificates can name their instance. A server that has none must not have
// Config.Marks either.
type instanceIssuer interface {
	Instance(csr []byte, namespace, name, instance string, ttl time.Duration) (chain [][]byte, notAfter time.Time, err error)
}

// issueWorkload signs an instance's workload certificate.
func (s *Server) issueWorkload(csr []byte, workload spec.Ref, instance string, ttl time.Duration) ([][]byte, time.Time, error) {
	if issuer, ok := s.cfg.Issuer.(instanceIssuer); ok {
		return issuer.Instance(csr, workload.Namespace, workload.Name, instance, ttl)
	}
	return s.cfg.Issuer.Workload(csr, workload.Namespace, workload.Name, ttl)
}

// issue signs the certificate requests of an instance.
func (s *Server) issue(ctx context.Context, i *logv1.Instance, nodeCSR, svidCSR []byte) (*ztv1.Issued, error) {
	out := &ztv1.Issued{Roots: s.cfg.Issuer.Roots()}
	if len(nodeCSR) > 0 {
		chain, notAfter, err := s.cfg.Issuer.Node(ctx, nodeCSR, i.Id)
		if err != nil {
			return nil, err
		}
		out.NodeChain, out.NodeNotAfter = chain, timestamppb.New(notAfter)
	}
	if len(svidCSR) > 0 {
		v, err := s.cfg.Views.At(s.cfg.Log.State())
		if err != nil {
			return nil, err
		}
		ref, err := spec.ParseRef(i.Workload, "")
		if err != nil {
			return nil, err
		}
		ttl := v.Index.Settings(ref).SVIDTTL
		if i.Pod.GetUnwatched() {
			ttl = min(ttl, attest.UnwatchedPodLife)
		}
		chain, notAfter, err := s.issueWorkload(svidCSR, ref, i.Id, ttl)
		if err != nil {
			return nil, err
		}
		out.SvidChain, out.SvidNotAfter = chain, timestamppb.New(notAfter)
	}
	return out, nil
}

// nodeAddresses returns the node port addresses that the servers have announced. The list has two groups:
// first the servers in the given zone, and then all other servers. The local server comes first within its
// group. The "near" result is the size of the first group.
func (s *Server) nodeAddresses(zone string) (addresses []string, near uint32) {
	var inside, outside []string
	for m := range s.cfg.Log.State().Servers() {
		if m.NodeAddress == "" {
			continue
		}
		to := &outside
		if zone != "" && m.Zone == zone {
			to = &inside
		}
		if *to = append(*to, m.NodeAddress); m.Id == s.cfg.ServerID {
			slices.Reverse(*to)
		}
	}
	return append(inside, outside...), uint32(len(inside))
}

// Leave implements NodeService.Leave.
func (s *Server) Leave(ctx context.Context, req *ztv1.LeaveRequest) (*ztv1.LeaveResponse, error) {
	id := callOf(ctx).principal.Name
	i, ok := s.cfg.Log.State().Instance(id)
	if !ok {
		return nil, s.notEnrolled(callOf(ctx))
	}
	if req.GetAnnounceDrain() {
		return &ztv1.LeaveResponse{}, s.announceDrain(ctx, i)
	}
	if i.State == logv1.InstanceState_INSTANCE_STATE_LEAVING {
		return &ztv1.LeaveResponse{OtherGateways: s.hasOtherGateways(i)}, nil
	}
	if err := s.cfg.Cluster.Readable(state.InstanceStates); err != nil {
		return nil, err
	}
	if err := s.mayChange(ctx, i, i); err != nil {
		return nil, err
	}
	if err := s.limits.Move(id); err != nil {
		return nil, err
	}
	_, err := s.propose(ctx, &logv1.Entry{Op: &logv1.Entry_SetInstanceState{SetInstanceState: &logv1.SetInstanceState{
		Instance: id, State: logv1.InstanceState_INSTANCE_STATE_LEAVING,
	}}})
	return &ztv1.LeaveResponse{OtherGateways: s.hasOtherGateways(i)}, err
}

// Deregister implements NodeService.Deregister.
func (s *Server) Deregister(ctx context.Context, _ *ztv1.DeregisterRequest) (*ztv1.DeregisterResponse, error) {
	id := callOf(ctx).principal.Name
	if i, ok := s.cfg.Log.State().Instance(id); ok {
		if err := s.mayChange(ctx, i, i); err != nil {
			return nil, err
		}
	}
	return &ztv1.DeregisterResponse{}, s.deregister(ctx, idempotency{}, &logv1.Deregister{Instance: id})
}

// checkGatewayInstance returns an error if an instance of a gateway has no agent or no proxy.
func (s *Server) checkGatewayInstance(i *logv1.Instance) error {
	if i.Agent && !i.Proxyless || !s.isGateway(i) {
		return nil
	}
	kind := "an EdgeGateway"
	if strings.HasPrefix(i.Workload, spec.MeshNamespace+"/") {
		kind = "a network gateway"
	}
	return apierr.Errorf(codes.FailedPrecondition, "%s is %s, whose instances need both an agent and a proxy; start this instance with \"ztagent run\"", i.Workload, kind)
}

// isGateway reports whether an instance belongs to an EdgeGateway or a network gateway. It also returns true if the documents
// cannot be read.
func (s *Server) isGateway(i *logv1.Instance) bool {
	v, err := s.cfg.Views.At(s.cfg.Log.State())
	ref, _ := spec.ParseRef(i.Workload, "") // an invalid name is not a gateway
	return err != nil || v.Index.IsGateway(ref)
}

// redeemable returns the error with which the state machine would reject a join token, or nil if the token is
// valid. It does not propose an entry, so guessed tokens never reach the Raft log. An unknown token ID and a
// wrong secret are rejected by the same code path, so that a caller cannot discover which token IDs exist.
func (s *Server) redeemable(ctx context.Context, op *logv1.Redeem) error {
	return s.onNewest(ctx, func(st *state.State) error { return s.try(st, &logv1.Entry{Op: &logv1.Entry_Redeem{Redeem: op}}) })
}

// The "try" method checks whether the given state would accept a log entry at the current time. It returns
// the error that the entry would cause, or nil.
func (s *Server) try(st *state.State, e *logv1.Entry) error {
	return st.Try(&logv1.Entry{When: timestamppb.New(s.cfg.Now()), Op: e.Op})
}

// onNewest runs a check on the current state. If the check fails, the state may be missing a recent commit,
// such as a new join token or spec. onNewest then waits for this server to catch up, runs the check again,
// and returns the second result.
func (s *Server) onNewest(ctx context.Context, check func(*state.State) error) error {
	if check(s.cfg.Log.State()) == nil {
		return nil
	}
	if err := s.barrier(ctx); err != nil {
		return err
	}
	return check(s.cfg.Log.State())
}

// The "barrier" method waits until the leader has applied all committed entries. It fails on other servers.
func (s *Server) barrier(ctx context.Context) error {
	// Other callers wait for the same Raft barrier, so canceling this call must not cancel the barrier.
	return s.barriers.Wait(ctx, func() error {
		ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), s.cfg.Deadline)
		defer cancel()
		return s.cfg.Log.Barrier(ctx)
	})
}
