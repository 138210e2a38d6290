package state

import (
	"fmt"
	"time"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// These limits determine the result of applying an entry, so they must never change. The numbers of requests are
// counted for each namespace, so that one namespace cannot use up the limits of another.
const (
	// MaxPendingPerRequester and MaxPendingRequests limit the pending requests of one person and of all persons.
	MaxPendingPerRequester = 10
	MaxPendingRequests     = 500
	// MaxAccessRequests limits the requests in all states. At the limit, a new request replaces the oldest finished one.
	MaxAccessRequests = 2000
	// MaxAccessText limits a request's reason and a decision's comment, in bytes.
	MaxAccessText = 1024
	// AccessRequestAge is how long a finished request is retained.
	AccessRequestAge = 7 * 24 * time.Hour
	// maxAccessBytes limits the encoded size of a new request or a decision.
	maxAccessBytes = 4096
)

func validRequest(r *logv1.AccessRequest) bool {
	return isIdentifier(r.GetId()) && refKey(grantKind, r.GetGrant()).valid() && namespaceOf(r.GetGrant()) != "" && validPerson(r.GetRequester())
}

// makeRoom checks the limits for a new request. It returns the ID of the finished request that it removed, if any.
func (s *State) makeRoom(namespace string, requester *logv1.Person) (removed []string, err error) {
	var total, pending, own int
	var oldest *logv1.AccessRequest
	for r := range s.AccessRequests(namespace) {
		total++
		switch state := AccessStateAt(r, s.when); {
		case state == accessPending:
			pending++
			if SamePerson(r.GetRequester(), requester) {
				own++
			}
		case state != accessApproved && (oldest == nil || endOf(r).Before(endOf(oldest))):
			oldest = r
		}
	}
	switch {
	case own >= MaxPendingPerRequester:
		return nil, fmt.Errorf("%w: you have %d pending requests in namespace %s; wait until one of them is decided or expires", ErrTooManyRequests, own, namespace)
	case pending >= MaxPendingRequests:
		return nil, fmt.Errorf("%w: namespace %s has %d pending requests; ask an approver to approve or deny some of them", ErrTooManyRequests, namespace, pending)
	case total < MaxAccessRequests:
		return nil, nil
	case oldest == nil:
		return nil, fmt.Errorf("%w: namespace %s has %d pending or approved requests; ask its editor to revoke some of them", ErrTooManyRequests, namespace, total)
	}
	s.removeRequest(oldest)
	return []string{oldest.GetId()}, nil
}
