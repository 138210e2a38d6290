package state

import (
	"bytes"
	"cmp"
	"crypto/sha256"
	"crypto/subtle"
	"fmt"
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// applyPutToken adds a join token and removes expired join tokens. The token's workload does not have to
// exist yet.
func (s *State) applyPutToken(t *logv1.Token) Result {
	if t.GetId() == "" || len(t.GetSecretHash()) != sha256.Size || t.GetServer() == (t.GetWorkload() != "") || !laterThan(t.GetExpires(), s.when) {
		return Result{Err: fmt.Errorf("%w: a join token requires an ID, a secret hash and a future expiration time, and must be for either a workload or a server", ErrInvalid)}
	}
	tokens := s.tokens.Txn()
	for old := range values(s.tokens) {
		if s.expired(old) {
			tokens.Delete([]byte(old.GetId()))
		}
	}
	if _, taken := tokens.Insert([]byte(t.GetId()), t); taken {
		return Result{Err: ErrExists}
	}
	s.tokens = tokens.Commit()
	return Result{Changed: Changes{Tokens: true}}
}

func (s *State) applyDeleteToken(id string) Result {
	tokens, _, had := s.tokens.Delete([]byte(id))
	if !had {
		return Result{Err: ErrNotFound}
	}
	s.tokens = tokens
	return Result{Changed: Changes{Tokens: true}}
}

// applyRedeem redeems a join token to enroll an instance or add a server.
func (s *State) applyRedeem(op *logv1.Redeem) Result {
	in, server := op.GetInstance(), op.GetServer()
	switch {
	case (in == nil) == (server == nil):
		return Result{Err: fmt.Errorf("%w: a join token must be redeemed for either an instance or a server", ErrInvalid)}
	case in != nil && (in.GetId() == "" || in.GetWorkload() == "" || len(in.GetKeyHash()) == 0):
		return Result{Err: fmt.Errorf("%w: an instance requires an ID, a workload and a key", ErrInvalid)}
	case server != nil && server.GetId() == "":
		return Result{Err: fmt.Errorf("%w: a server requires an ID", ErrInvalid)}
	}
	t, ok := s.Token(op.GetId())
	if !ok {
		if in != nil && s.enrolled(in) && s.enrolledBy(op) {
			return Result{Replayed: true}
		}
		return Result{Err: ErrTokenInvalid}
	}
	if !redeems(t, op) {
		return Result{Err: ErrTokenInvalid}
	}
	c := Changes{Tokens: true}
	if in != nil {
		if old, taken := s.instances.Get([]byte(in.GetId())); taken && !sameHolder(old, in) {
			return Result{Err: ErrTokenInvalid}
		}
		if !s.workloadExists(in.GetWorkload()) {
			return Result{Err: fmt.Errorf("workload %s: %w", in.GetWorkload(), ErrNotFound)}
		}
		in = proto.CloneOf(in)
		in.Enrolled, in.Withdrawn = timestamppb.New(s.when), false
		in.State, in.SuspendedUntil = logv1.InstanceState_INSTANCE_STATE_SERVING, nil
		in.Redeemed = &logv1.Redeemed{Id: t.GetId(), SecretHash: t.GetSecretHash(), Expires: t.GetExpires()}
		s.putInstance(in)
		c.InstanceIDs = []string{in.GetId()}
	} else {
		if _, taken := s.Server(server.GetId()); taken {
			return Result{Err: ErrTokenInvalid}
		}
		s.servers, _, _ = s.servers.Insert([]byte(server.GetId()), server)
		c.Servers = true
	}
	s.tokens, _, _ = s.tokens.Delete([]byte(op.GetId()))
	return Result{Changed: c}
}

// The redeems function reports whether a valid join token authorizes the operation. It compares the secret
// hashes in constant time.
func redeems(t *logv1.Token, op *logv1.Redeem) bool {
	same := subtle.ConstantTimeCompare(t.GetSecretHash(), op.GetSecretHash()) == 1
	if op.GetServer() != nil {
		return same && t.GetServer()
	}
	return same && !t.GetServer() && t.GetWorkload() == op.GetInstance().GetWorkload()
}

// The enrolled method reports whether the instance already exists with the same workload and key. The method
// recognizes retried enrollments. An agent that misses the enrollment response sends the request again,
// although the first attempt has already consumed its join token. Accepting the retry is safe, because the
// issued certificate is useless without the instance's private key.
func (s *State) enrolled(in *logv1.Instance) bool {
	old, ok := s.Instance(in.GetId())
	return ok && sameHolder(old, in)
}

func sameHolder(a, b *logv1.Instance) bool {
	return a.GetWorkload() == b.GetWorkload() && bytes.Equal(a.GetKeyHash(), b.GetKeyHash())
}

// enrolledBy reports whether a retried enrollment presents the same join token that the instance originally
// enrolled with. It returns false if that token has expired. A retry receives a certificate just as the first
// attempt does. Retries must therefore present the token, or anyone who has the instance's key could obtain a
// certificate by posing as a retry.
func (s *State) enrolledBy(op *logv1.Redeem) bool {
	old, ok := s.Instance(op.GetInstance().GetId())
	by := old.GetRedeemed()
	return ok && by.GetId() == op.GetId() &&
		subtle.ConstantTimeCompare(by.GetSecretHash(), op.GetSecretHash()) == 1 &&
		laterThan(by.GetExpires(), s.when)
}

func (s *State) workloadExists(workload string) bool {
	ns, name, _ := bytes.Cut([]byte(workload), []byte("/"))
	_, isWorkload := s.Document(Key{Kind: workloadKind, Namespace: string(ns), Name: string(name)})
	_, isGateway := s.Document(Key{Kind: gatewayKind, Namespace: string(ns), Name: string(name)})
	return isWorkload || isGateway
}

func (s *State) putInstance(in *logv1.Instance) {
	instances, old, had := s.instances.Insert([]byte(in.GetId()), in)
	s.instances = instances
	s.members, _, _ = s.members.Insert(memberKey(in.GetWorkload(), in.GetId()), struct{}{})
	if had && !bytes.Equal(old.GetEvidence(), in.GetEvidence()) {
		s.forgetEvidenceOf(old)
	}
	if had && suspended(old) {
		s.suspendedEnd, _, _ = s.suspendedEnd.Delete(timeKey(old.GetSuspendedUntil(), old.GetId()))
	}
	if suspended(in) {
		s.suspendedEnd, _, _ = s.suspendedEnd.Insert(timeKey(in.GetSuspendedUntil(), in.GetId()), in.GetId())
	}
}

func (s *State) removeInstance(id string) {
	instances, in, had := s.instances.Delete([]byte(id))
	if had {
		s.instances = instances
		s.forgetEvidenceOf(in)
		s.members, _, _ = s.members.Delete(memberKey(in.GetWorkload(), id))
		if suspended(in) {
			s.suspendedEnd, _, _ = s.suspendedEnd.Delete(timeKey(in.GetSuspendedUntil(), id))
		}
	}
}

// applyEndpoints updates which instances take part in load balancing. It first removes the instances in the
// operation's Withdraw list, and then adds back the instances in its Restore list. It skips instances that do
// not exist or are already in the requested state.
func (s *State) applyEndpoints(op *logv1.Endpoints) Result {
	var c Changes
	set := func(ids []string, withdrawn bool) {
		for _, id := range ids {
			in, ok := s.Instance(id)
			if !ok || in.GetWithdrawn() == withdrawn {
				continue
			}
			in = proto.CloneOf(in)
			in.Withdrawn = withdrawn
			s.putInstance(in)
			c.InstanceIDs = append(c.InstanceIDs, id)
		}
	}
	set(op.GetWithdraw(), true)
	set(op.GetRestore(), false)
	slices.Sort(c.InstanceIDs)
	c.InstanceIDs = slices.Compact(c.InstanceIDs)
	return Result{Changed: c}
}

func (s *State) applyPlace(op *logv1.Place) Result {
	in, ok := s.Instance(op.GetInstance())
	if !ok {
		return Result{Err: ErrNotFound}
	}
	next := proto.CloneOf(in)
	next.Zone, next.Weight = op.GetZone(), op.GetWeight()
	if op.GetAddress() != "" {
		next.Address, next.DialAddress = op.GetAddress(), op.GetDialAddress()
	}
	if op.Intercepts != nil {
		next.Intercepts = op.GetIntercepts()
	}
	if op.Proxyless != nil {
		next.Proxyless = op.GetProxyless()
	}
	next.ProvenAddress = cmp.Or(op.GetProvenAddress(), in.GetProvenAddress())
	next.EgressAddress = cmp.Or(op.GetEgressAddress(), in.GetEgressAddress())
	if proto.Equal(in, next) {
		return Result{}
	}
	s.putInstance(next)
	return Result{Changed: Changes{InstanceIDs: []string{next.GetId()}}}
}

// applySetInstanceState marks an instance as leaving or serving. It cannot resume a suspended instance. A
// suspended instance resumes only when its workload is recreated.
func (s *State) applySetInstanceState(op *logv1.SetInstanceState) Result {
	in, ok := s.instances.Get([]byte(op.GetInstance()))
	switch to := op.GetState(); {
	case to != logv1.InstanceState_INSTANCE_STATE_SERVING && to != logv1.InstanceState_INSTANCE_STATE_LEAVING:
		return Result{Err: fmt.Errorf("%w: the instance state must be serving or leaving", ErrInvalid)}
	case !ok:
		return Result{Err: fmt.Errorf("instance %s: %w", op.GetInstance(), ErrNotFound)}
	case in.GetState() == logv1.InstanceState_INSTANCE_STATE_SUSPENDED:
		return Result{Err: fmt.Errorf("%w: instance %s is suspended", ErrInvalid, in.GetId())}
	case in.GetState() == to:
		return Result{}
	}
	in = proto.CloneOf(in)
	in.State = op.GetState()
	s.putInstance(in)
	return Result{Changed: Changes{InstanceIDs: []string{in.GetId()}}}
}

// AcceptsInstanceKey reports whether an instance may authenticate with a certificate that has the given key.
// keyHash is the SHA-256 of the certificate's SubjectPublicKeyInfo.
func AcceptsInstanceKey(in *logv1.Instance, keyHash []byte) bool {
	if len(in.GetRenewedKeyHash()) == 0 && !in.GetAgent() {
		return true // The instance enrolled before format 4, when each renewal used a new key.
	}
	return len(keyHash) > 0 && (bytes.Equal(in.GetKeyHash(), keyHash) || bytes.Equal(in.GetRenewedKeyHash(), keyHash))
}

// applyRenewKey records that an instance is renewing its certificate with a new key. Afterward, the instance
// may authenticate with only two keys: the key that authenticated the renewal request, and the new key.
func (s *State) applyRenewKey(op *logv1.RenewKey) Result {
	in, ok := s.Instance(op.GetInstance())
	switch {
	case len(op.GetFrom()) != sha256.Size || len(op.GetTo()) != sha256.Size:
		return Result{Err: fmt.Errorf("%w: instance keys must be SHA-256 hashes", ErrInvalid)}
	case !ok || !AcceptsInstanceKey(in, op.GetFrom()):
		return Result{Err: fmt.Errorf("instance %s with the given key: %w", op.GetInstance(), ErrNotFound)}
	}
	in = proto.CloneOf(in)
	in.KeyHash, in.RenewedKeyHash = op.GetFrom(), op.GetTo()
	if len(op.GetRoot()) > 0 {
		in.Root, in.OtherRootsUntil = op.GetRoot(), op.GetOtherRootsUntil()
	}
	s.putInstance(in)
	return Result{Changed: Changes{InstanceIDs: []string{in.GetId()}}}
}

func (s *State) applyPutServer(v *logv1.Server) Result {
	if v.GetId() == "" {
		return Result{Err: fmt.Errorf("%w: a server requires an ID", ErrInvalid)}
	}
	if old, ok := s.Server(v.GetId()); ok && proto.Equal(old, v) {
		return Result{}
	}
	s.servers, _, _ = s.servers.Insert([]byte(v.GetId()), v)
	return Result{Changed: Changes{Servers: true}}
}

func (s *State) applyDeleteServer(id string) Result {
	servers, _, had := s.servers.Delete([]byte(id))
	if !had {
		return Result{Err: ErrNotFound}
	}
	anchors, _, anchored := s.anchors.Delete([]byte(id))
	jwtKeys, _, signed := s.jwtKeys.Delete([]byte(id))
	s.servers, s.anchors, s.jwtKeys = servers, anchors, jwtKeys
	return Result{Changed: Changes{Servers: true, Journals: anchored, Bundles: signed}}
}
