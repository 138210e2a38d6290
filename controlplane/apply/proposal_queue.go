package apply

import (
	"context"
	"slices"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// queue holds the proposals whose outcome is not yet known. It may be accessed only while holding queueLock.
//
// A change is submitted without waiting for earlier proposals to commit. Not waiting is safe because each
// change records a lineage, which identifies the sequence of changes that it builds on. If an earlier
// proposal fails, the recorded lineage does not match the committed state's lineage, and the state machine
// rejects the change.
//
// The queue does not batch several changes into one log entry. Batching would be faster, but one rejected
// change would fail the entire batch.
type queue struct {
	pending []*pendingProposal // oldest first; some may have completed since they were added
	// The predicted state is the result of applying the pending proposals to the committed state.
	committed, predicted *state.State
}

// pendingProposal is a change that was submitted to the log.
type pendingProposal struct {
	submitted  Submitted
	entry      *logv1.Entry
	plan       *plan
	namespaces map[string]bool // the namespaces whose documents the proposal changes
	byOperator bool            // same as in Request
}

// isPending reports whether the outcome is still unknown.
func (p *pendingProposal) isPending() bool {
	select {
	case <-p.submitted.Done():
		return false
	default:
		return true
	}
}

// wait blocks until the outcome is known or ctx is done.
func (p *pendingProposal) wait(ctx context.Context) error {
	select {
	case <-p.submitted.Done():
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// newest returns the state that the next change builds on. It computes that state by applying the pending
// proposals to the committed state, and it also returns those proposals.
func (q *queue) newest(log Log) (st *state.State, ahead []*pendingProposal) {
	// Drop completed proposals before reading the state, so that the state includes their outcomes.
	before := len(q.pending)
	q.pending = slices.DeleteFunc(q.pending, func(p *pendingProposal) bool { return !p.isPending() })
	if st = log.State(); st != q.committed || len(q.pending) != before {
		q.committed = st
		index := st.Index()
		for _, p := range q.pending {
			index++
			// Skip a proposal that the state machine would not apply at this point. Either the committed state
			// already includes the proposal, or the proposal builds on an earlier proposal that failed.
			if next, r := state.Apply(st, index, p.entry); r.Err == nil && !r.Replayed {
				st = next
			}
		}
		q.predicted = st
	}
	return q.predicted, slices.Clone(q.pending)
}

// add appends a proposal. The result parameter is the predicted result of the proposal's entry.
func (q *queue) add(p *pendingProposal, result state.Result) {
	q.pending = append(q.pending, p)
	if result.Err == nil && !result.Replayed {
		q.predicted = result.After
	}
}

// lastThatChanges returns the last proposal that changes any of the namespaces, or nil if there is none. It
// ignores "ztctl block" and "ztctl unblock" (see Request.basesAt).
func lastThatChanges(pending []*pendingProposal, namespaces map[string]uint64) *pendingProposal {
	for _, p := range slices.Backward(pending) {
		for ns := range namespaces {
			if p.namespaces[ns] && !p.byOperator {
				return p
			}
		}
	}
	return nil
}

func last(pending []*pendingProposal) *pendingProposal {
	if len(pending) == 0 {
		return nil
	}
	return pending[len(pending)-1]
}
