package apply

import (
	"context"
	"errors"
	"time"

	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A change is validated against a snapshot of the newest proposed state. Two locks determine which other
// changes can be submitted in the meantime.
var (
	// queueLock must be held to access the queue or to submit an entry. It is the only lock that "ztctl block"
	// needs, so it is never held while files are being validated.
	queueLock = claim{resource{kind: "queue"}, 1}
	// turnLock puts ordinary requests in arrival order. While a request holds the turn, only urgent requests
	// can be submitted before it. Those requests change only Blocks, so they do not invalidate its plan.
	turnLock = claim{resource{kind: "turn"}, 1}
)

const (
	// turnLength is how long a validation may hold the turn. A slower validation continues without the turn, so
	// that it does not delay other namespaces, and is repeated if another change is submitted in the meantime.
	// A repetition is quick, because it compiles only the workloads that the other change affects.
	turnLength = 100 * time.Millisecond
	// maxRepeats is how often a validation is repeated. The last repetition keeps the turn until it finishes,
	// so that a steady stream of small changes cannot starve a large change.
	maxRepeats = 2
)

// errNotUrgent reports that a request that seemed to add only Blocks would also change other documents,
// because the stored documents have changed since the request arrived.
var errNotUrgent = errors.New("the request is not urgent")

// submission is the state of one call to Applier.submit.
type submission struct {
	*Applier
	by      Author
	r       Request
	prior   *plan // the plan from the previous validation, if any
	repeats int   // how often another change has invalidated the plan
}

// attempt is the result of one attempt to submit a request. If no field is set, the attempt must be repeated.
type attempt struct {
	proposal *pendingProposal // the submitted change
	outcome  outcome          // the outcome of a request that needs no log entry
	after    *pendingProposal // a proposal that must complete before the outcome is used or the attempt is repeated
}

// submit validates a request and submits its entry to the log. If the request needs no log entry, submit
// returns the request's outcome instead. That outcome may have been computed from earlier proposals that are
// still pending, so submit waits for those proposals before it returns.
func (a *Applier) submit(ctx context.Context, by Author, r Request) (*pendingProposal, outcome, error) {
	leave := func() {}
	if !r.urgent {
		// Each namespace validates one change at a time. This keeps the namespace's changes in order, and lets
		// only one of them compete with other namespaces for the turn and for the CPUs.
		var err error
		if leave, err = a.slots.take(ctx, r.claimNamespaces("validation", 1)...); err != nil {
			return nil, outcome{}, err
		}
		defer leave()
	}
	s := &submission{Applier: a, by: by, r: r}
	for {
		got, err := s.submitNext(ctx)
		if err != nil {
			return nil, outcome{}, err
		}
		done := got.proposal != nil || got.outcome.on != nil
		if done {
			leave()
		}
		if got.after != nil {
			if err := got.after.wait(ctx); err != nil {
				return nil, outcome{}, err
			}
		}
		if done {
			return got.proposal, got.outcome, nil
		}
	}
}

// submitNext makes one attempt to validate and submit the request.
func (s *submission) submitNext(ctx context.Context) (attempt, error) {
	final := s.repeats >= maxRepeats
	endTurn := func() {}
	defer func() { endTurn() }()
	takeTurn := func() error {
		release, err := s.slots.take(ctx, turnLock)
		if err == nil {
			endTurn = release
		}
		return err
	}
	if !s.r.urgent || final {
		if err := takeTurn(); err != nil {
			return attempt{}, err
		}
	}
	st, ahead, err := s.snapshot(ctx)
	if err != nil {
		return attempt{}, err
	}
	if after := lastThatChanges(ahead, s.r.bases); after != nil {
		return attempt{after: after}, nil // the pending proposal's revision number is unknown until it commits
	}

	keptTurn := func() bool { return true }
	if !s.r.urgent && !final {
		keptTurn = time.AfterFunc(turnLength, endTurn).Stop
	}
	o := s.evaluate(ctx, st, s.by, s.r, s.prior)
	switch kept := keptTurn(); {
	case o.on == nil:
		return attempt{}, o.err
	case o.plan == nil:
		return attempt{outcome: o, after: last(ahead)}, nil
	case s.r.urgent && !s.r.byOperator && !addsOnlyBlocks(o.plan.old, o.plan.changed):
		return attempt{}, errNotUrgent
	case !kept:
		if err := takeTurn(); err != nil {
			return attempt{}, err
		}
	}
	s.prior = o.plan
	return s.propose(ctx, o.plan)
}

// snapshot returns the newest proposed state and the proposals that are pending. If too many proposals are
// pending, an ordinary request first waits for the oldest one to finish.
func (s *submission) snapshot(ctx context.Context) (*state.State, []*pendingProposal, error) {
	for mayWait := !s.r.urgent; ; mayWait = false {
		unlock, err := s.slots.take(ctx, queueLock)
		if err != nil {
			return nil, nil, err
		}
		st, ahead := func() (*state.State, []*pendingProposal) {
			defer unlock()
			return s.queue.newest(s.cfg.Log)
		}()
		if !mayWait || len(ahead) < maxPending {
			return st, ahead, nil
		}
		if err := ahead[0].wait(ctx); err != nil {
			return nil, nil, err
		}
	}
}

// propose submits a validated plan on top of the newest proposed state, unless a change that was submitted
// during the validation has invalidated the plan.
func (s *submission) propose(ctx context.Context, validated *plan) (attempt, error) {
	unlock, err := s.slots.take(ctx, queueLock)
	if err != nil {
		return attempt{}, err
	}
	defer unlock()
	st, ahead := s.queue.newest(s.cfg.Log)
	// A change can normally be submitted while earlier proposals are still pending. It must wait for those
	// proposals in two cases:
	//   - Some cluster members run an older version, which accepts only changes that were validated against a
	//     committed state.
	//   - The change is a shadow proposal. Its log entry does not record the state that it was validated
	//     against, so the state machine could not reject the entry if an earlier proposal failed.
	// Holding the lock in the meantime hardly delays a Block, which would follow the same proposals in the log.
	alone := s.cfg.Readable(state.Ahead) != nil
	for (alone || validated.proposal != nil) && len(ahead) > 0 {
		if err := last(ahead).wait(ctx); err != nil {
			return attempt{}, err
		}
		st, ahead = s.queue.newest(s.cfg.Log)
	}
	o := s.rebase(st, validated)
	switch {
	case o.on == nil:
		s.repeats++
		return attempt{}, nil
	case o.plan == nil:
		return attempt{outcome: o, after: last(ahead)}, nil
	}
	failpoint.Hit("apply.planned")
	o.plan.checks = s.credentialChecks(o.plan, st)
	p := &pendingProposal{plan: o.plan, entry: s.r.entry(st, o.plan), namespaces: o.plan.namespaces(), byOperator: s.r.byOperator}
	s.recordRights(st, s.by.Admin(validated.on), p.entry, alone)
	s.assignAddresses(st, p)
	s.by.Sign(p.entry)
	_, result := state.Apply(st, st.Index()+1, p.entry)
	if result.Err == nil && len(result.Changed.Keys) > 0 {
		s.cfg.Views.Add(result.After, p.plan.next)
		s.cfg.Views.SetCompiled(p.plan.configs)
	}
	p.plan.configs, validated.configs = nil, nil // pending proposals must not keep the configurations in memory
	select {
	case <-ctx.Done(): // the caller no longer expects the change to take effect
		return attempt{}, ctx.Err()
	default:
	}
	if p.submitted, err = s.cfg.Log.Submit(ctx, p.entry); err != nil {
		return attempt{}, err
	}
	s.queue.add(p, result)
	return attempt{proposal: p}, nil
}

// recordRights stores in a log entry the admin record that the request was validated with, so that the state
// machine can reject the entry if the admin's permissions have changed in the meantime. Every server must be
// able to read the entry, so the permissions go in a field that the oldest server version in the cluster
// understands. If that version has no such field, the entry records only the revision that it builds on.
func (s *submission) recordRights(st *state.State, admin *logv1.Admin, e *logv1.Entry, alone bool) {
	_, cluster := s.by.(ClusterAuthor)
	switch apply := e.GetApply(); {
	case cluster: // a Kubernetes cluster's permissions are in the Mesh, and the state machine already detects document changes
	case s.r.forAccess && admin == nil: // an approver's permissions are in the documents too
	case s.cfg.Readable(state.JudgedAgain) == nil:
		e.Judged = state.Judged(admin)
	case apply != nil && alone:
		apply.Lineage, apply.ValidatedAt = nil, st.Revision()
	case apply != nil:
		apply.Judged = admin
	}
}
