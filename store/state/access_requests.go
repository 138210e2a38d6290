package state

import (
	"bytes"
	"crypto/sha256"
	"fmt"
	"iter"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

const (
	accessPending  = logv1.AccessState_ACCESS_STATE_PENDING
	accessApproved = logv1.AccessState_ACCESS_STATE_APPROVED
	accessDenied   = logv1.AccessState_ACCESS_STATE_DENIED
	accessRevoked  = logv1.AccessState_ACCESS_STATE_REVOKED
	accessExpired  = logv1.AccessState_ACCESS_STATE_EXPIRED
)

// AccessRequest returns the request with the given ID, or nil if there is none. See AccessStateAt for its state.
func (s *State) AccessRequest(id string) *logv1.AccessRequest {
	r, _ := s.requests.Get([]byte(id))
	return r
}

// AccessRequests returns the requests for the Grants of a namespace, sorted by ID. An empty namespace matches every
// namespace.
func (s *State) AccessRequests(namespace string) iter.Seq[*logv1.AccessRequest] {
	if namespace == "" {
		return values(s.requests)
	}
	index := s.requestsIn
	return func(yield func(*logv1.AccessRequest) bool) {
		index.Root().WalkPrefix(memberKey(namespace, ""), func(_ []byte, r *logv1.AccessRequest) bool { return !yield(r) })
	}
}

// AccessStateAt returns the state of a request at the given time. The stored state can be out of date, because a
// request expires in the log only when the next entry is applied.
func AccessStateAt(r *logv1.AccessRequest, now time.Time) logv1.AccessState {
	if r != nil && r.GetFinished() == nil && !r.GetUntil().AsTime().After(now) {
		return accessExpired
	}
	return r.GetState()
}

// AccessStateName returns "pending", "approved", "denied", "revoked" or "expired".
func AccessStateName(state logv1.AccessState) string {
	if state < accessPending || state > accessExpired {
		return "unknown"
	}
	return strings.ToLower(strings.TrimPrefix(state.String(), "ACCESS_STATE_"))
}

// GrantHash returns the value of AccessRequest.GrantHash for a Grant ("namespace/name"), or nil if it does not exist.
func (s *State) GrantHash(grant string) []byte {
	d, ok := s.Document(refKey(grantKind, grant))
	if !ok {
		return nil
	}
	h := sha256.Sum256(d.Bytes)
	return h[:]
}

func (s *State) applyRequestAccess(r *logv1.AccessRequest) Result {
	switch old, hash := s.AccessRequest(r.GetId()), s.GrantHash(r.GetGrant()); {
	case !validRequest(r) || !validGateway(r.GetGateway()) || r.GetReason() == "" || r.GetDuration().AsDuration() <= 0 || !r.GetUntil().IsValid():
		return Result{Err: fmt.Errorf("%w: an access request requires an ID, a grant, a gateway, a requester, a reason, a duration and an expiration time", ErrInvalid)}
	case len(r.GetReason()) > MaxAccessText || proto.Size(r) > maxAccessBytes:
		return Result{Err: fmt.Errorf("%w: the access request is too large", ErrInvalid)}
	case old != nil && old.GetGrant() == r.GetGrant() && SamePerson(old.GetRequester(), r.GetRequester()):
		return Result{Replayed: true}
	case old != nil:
		return Result{Err: fmt.Errorf("access request %s: %w", r.GetId(), ErrExists)}
	case hash == nil:
		return Result{Err: fmt.Errorf("grant %s: %w", r.GetGrant(), ErrNotFound)}
	case !bytes.Equal(hash, r.GetGrantHash()):
		return Result{Err: fmt.Errorf("%w: grant %s has changed", ErrRevalidate, r.GetGrant())}
	}
	changed, err := s.makeRoom(namespaceOf(r.GetGrant()), r.GetRequester())
	if err != nil {
		return Result{Err: err}
	}
	s.putRequest(&logv1.AccessRequest{
		Id: r.GetId(), Grant: r.GetGrant(), GrantHash: r.GetGrantHash(), Gateway: r.GetGateway(), Requester: r.GetRequester(), NameVerified: r.GetNameVerified(),
		Reason: r.GetReason(), Duration: r.GetDuration(), Until: r.GetUntil(), Requested: timestamppb.New(s.when), State: accessPending,
	})
	return Result{Changed: Changes{AccessRequests: sortedSet(append(changed, r.GetId()))}}
}

// expireRequests marks the requests whose time has passed as expired, and removes the requests that finished
// AccessRequestAge ago. It returns their IDs.
func (s *State) expireRequests() (ids []string) {
	for len(ids) < maxDropped {
		_, r, ok := s.requestsEnd.Root().Minimum()
		if !ok || dueAt(r).After(s.when) {
			break
		}
		if ids = append(ids, r.GetId()); r.GetFinished() == nil {
			s.putRequest(finished(r, accessExpired, endOf(r)))
		} else {
			s.removeRequest(r)
		}
	}
	return ids
}

// finished returns a copy of a request in a final state.
func finished(r *logv1.AccessRequest, state logv1.AccessState, at time.Time) *logv1.AccessRequest {
	r = proto.CloneOf(r)
	r.State, r.Finished = state, timestamppb.New(at)
	return r
}

// endOf returns the time at which a request finished, or will expire.
func endOf(r *logv1.AccessRequest) time.Time {
	if r.GetFinished() != nil {
		return r.GetFinished().AsTime()
	}
	return r.GetUntil().AsTime()
}

// dueAt returns the time at which expireRequests must next handle a request.
func dueAt(r *logv1.AccessRequest) time.Time {
	if r.GetFinished() != nil {
		return endOf(r).Add(AccessRequestAge)
	}
	return endOf(r)
}

func dueKey(r *logv1.AccessRequest) []byte { return timeKey(timestamppb.New(dueAt(r)), r.GetId()) }

// putRequest adds or replaces a request. A request never changes its Grant.
func (s *State) putRequest(r *logv1.AccessRequest) {
	if old := s.AccessRequest(r.GetId()); old != nil {
		s.requestsEnd, _, _ = s.requestsEnd.Delete(dueKey(old))
	}
	s.requests, _, _ = s.requests.Insert([]byte(r.GetId()), r)
	s.requestsIn, _, _ = s.requestsIn.Insert(memberKey(namespaceOf(r.GetGrant()), r.GetId()), r)
	s.requestsEnd, _, _ = s.requestsEnd.Insert(dueKey(r), r)
}

func (s *State) removeRequest(r *logv1.AccessRequest) {
	s.requests, _, _ = s.requests.Delete([]byte(r.GetId()))
	s.requestsIn, _, _ = s.requestsIn.Delete(memberKey(namespaceOf(r.GetGrant()), r.GetId()))
	s.requestsEnd, _, _ = s.requestsEnd.Delete(dueKey(r))
}

// approvalSlack is how much longer than the requested duration an approval may last. It allows for the difference
// between the clocks of the server that computes the expiration and the leader.
const approvalSlack = time.Minute

// applyDecideAccess denies or revokes a pending request. All other decisions change a Grant copy, so they must be part
// of an Apply.
func (s *State) applyDecideAccess(who string, d *logv1.AccessDecision) Result {
	if d.GetFrom() != accessPending || d.GetTo() != accessDenied && d.GetTo() != accessRevoked {
		return Result{Err: fmt.Errorf("%w: without a change to the documents, only a pending request can be denied or revoked", ErrInvalid)}
	}
	r, err := s.decided(who, d)
	if err != nil {
		return Result{Err: err}
	}
	s.putRequest(r)
	return Result{Changed: Changes{AccessRequests: []string{r.GetId()}}}
}

// decided returns a copy of a request with the decision applied, or an error if the request is in another state.
func (s *State) decided(who string, d *logv1.AccessDecision) (*logv1.AccessRequest, error) {
	r := s.AccessRequest(d.GetId())
	switch state := AccessStateAt(r, s.when); {
	case d.GetBy() != nil && !validPerson(d.GetBy()) || len(d.GetComment()) > MaxAccessText || proto.Size(d) > maxAccessBytes:
		return nil, fmt.Errorf("%w: the decision is too large, or its person is incomplete", ErrInvalid)
	case r == nil:
		return nil, fmt.Errorf("access request %s: %w", d.GetId(), ErrNotFound)
	case state != d.GetFrom():
		return nil, fmt.Errorf("%w: request %s is %s, not %s", ErrRequestChanged, r.GetId(), AccessStateName(state), AccessStateName(d.GetFrom()))
	}
	r = proto.CloneOf(r)
	r.State, r.DecidedBy, r.Decided, r.Comment = d.GetTo(), deciderOf(who, d), timestamppb.New(s.when), d.GetComment()
	if d.GetTo() == accessApproved {
		r.Approver, r.Copy, r.Until = d.GetBy(), d.GetCopy(), d.GetUntil()
	} else {
		r.Finished = r.Decided
	}
	return r, nil
}

// deciderOf returns the name of a decision's person. If it has none, the entry's author decided.
func deciderOf(who string, d *logv1.AccessDecision) string {
	if d.GetBy() != nil {
		return Who(d.GetBy())
	}
	return who
}

// changeRequests applies the decision of an Apply, which may be nil, and finishes the requests that the Apply's changes
// invalidate. It returns the IDs of the changed requests. The documents must have been changed already.
func (s *State) changeRequests(who string, d *logv1.AccessDecision, changes []*logv1.Change) (ids []string, err error) {
	if d != nil {
		r, err := s.decided(who, d)
		if err != nil {
			return nil, err
		}
		if err := s.checkCopy(r, d, changes); err != nil {
			return nil, err
		}
		s.putRequest(r)
		ids = append(ids, r.GetId())
	}
	return sortedSet(append(ids, s.followGrants(who, changes)...)), nil
}

func copyKey(r *logv1.AccessRequest) Key {
	return Key{Kind: grantKind, Namespace: namespaceOf(r.GetGrant()), Name: r.GetCopy()}
}

// checkCopy returns an error unless the changes carry out the decision that produced r.
func (s *State) checkCopy(r *logv1.AccessRequest, d *logv1.AccessDecision, changes []*logv1.Change) error {
	if d.GetFrom() == accessApproved && d.GetTo() == accessRevoked {
		if _, exists := s.Document(copyKey(r)); exists {
			return fmt.Errorf("%w: revoking request %s must delete %s", ErrInvalid, r.GetId(), copyKey(r))
		}
		return nil
	}
	creates := func(c *logv1.Change) bool { return keyOf(c.GetKey()) == copyKey(r) && len(c.GetBefore()) == 0 }
	switch {
	case d.GetFrom() != accessPending || d.GetTo() != accessApproved:
		return fmt.Errorf("%w: a change to the documents can only approve a pending request or revoke an approved one", ErrInvalid)
	case r.GetApprover() == nil || SamePerson(r.GetApprover(), r.GetRequester()):
		return fmt.Errorf("%w: an approval requires an approver other than the requester", ErrInvalid)
	case !slices.ContainsFunc(changes, creates):
		return fmt.Errorf("%w: approving request %s must create a copy of its grant", ErrInvalid, r.GetId())
	case !r.GetUntil().IsValid() || laterThan(r.GetUntil(), s.when.Add(r.GetDuration().AsDuration()).Add(approvalSlack)):
		return fmt.Errorf("%w: an approval must expire within the requested duration", ErrInvalid)
	case !bytes.Equal(s.GrantHash(r.GetGrant()), r.GetGrantHash()):
		return fmt.Errorf("%w: grant %s has changed since request %s was made", ErrRequestChanged, r.GetGrant(), r.GetId())
	}
	return nil
}

// followGrants finishes the requests that depend on changed Grants, and returns their IDs:
//   - A pending request expires if its Grant changes or is deleted, because the requester asked for something else.
//   - An approved request whose copy is deleted expires if its Grant changes too. Otherwise, the author of the change has
//     revoked the request.
//
// The state machine derives these results itself, so they also cover a request that was created after the change was
// validated. Requests whose time has passed are left to expireRequests.
func (s *State) followGrants(who string, changes []*logv1.Change) (ids []string) {
	if s.requests.Len() == 0 {
		return nil
	}
	changed := map[Key]*logv1.Change{}
	var namespaces []string
	for _, c := range changes {
		if k := keyOf(c.GetKey()); k.Kind == grantKind && k.Namespace != "" {
			changed[k], namespaces = c, append(namespaces, k.Namespace)
		}
	}
	for _, namespace := range sortedSet(namespaces) {
		for r := range s.AccessRequests(namespace) {
			state, ofCopy := AccessStateAt(r, s.when), changed[copyKey(r)]
			lostCopy := state == accessApproved && ofCopy != nil && len(ofCopy.GetAfter()) == 0
			switch {
			case (state == accessPending || lostCopy) && changed[refKey(grantKind, r.GetGrant())] != nil:
				r = finished(r, accessExpired, s.when)
			case lostCopy:
				r = finished(r, accessRevoked, s.when)
				r.DecidedBy, r.Decided, r.Comment = who, r.Finished, ""
			default:
				continue
			}
			s.putRequest(r)
			ids = append(ids, r.GetId())
		}
	}
	return ids
}
