package apply

import (
	"context"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/internal/failpoint"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// How much may be under way.
const (
	maxRequests = 256 // that are validated, wait for that, or wait for their outcome
	maxDryRuns  = 2   // at the same time, because a large one takes much memory
	maxPending  = 32  // proposals without an outcome
)

// queue makes changes follow one another. Each is validated on top of the proposals before it, in the
// order in which they came, and given to the log before the next one is validated. It does not wait for
// any of them to be committed.
//
// This is safe because a change names the lineage of the documents that it was validated on, and the state
// machine accepts it only on documents of that lineage, whatever has become of the proposals before it.
// Several changes in one entry would be faster still, but one that is refused would take the others with it.
type queue struct {
	requests chan struct{}      // holds a token for each request under way
	dryRuns  chan struct{}      // holds a token for each dry run under way
	turn     chan struct{}      // holds one token: its owner may validate, propose, and use pending
	pending  []*pendingProposal // the oldest first; some may have an outcome since
}

func newQueue() *queue {
	q := &queue{requests: make(chan struct{}, maxRequests), dryRuns: make(chan struct{}, maxDryRuns), turn: make(chan struct{}, 1)}
	q.turn <- struct{}{}
	return q
}

// enter makes room for a request; leave gives it back. A dry run waits for room, and a change is refused
// if there are too many.
func (q *queue) enter(ctx context.Context, dryRun bool) (leave func(), err error) {
	if dryRun {
		select {
		case q.dryRuns <- struct{}{}:
			return func() { <-q.dryRuns }, nil
		case <-ctx.Done():
			return nil, ctx.Err()
		}
	}
	select {
	case q.requests <- struct{}{}:
		return func() { <-q.requests }, nil
	default:
		return nil, apierr.Errorf(codes.ResourceExhausted, "%d changes are under way already; nothing was changed, try again", maxRequests)
	}
}

// pendingProposal is a change that was given to the log.
type pendingProposal struct {
	submitted  Submitted
	entry      *logv1.Entry
	plan       *plan
	namespaces map[string]bool // whose documents it changes
}

// isPending reports whether the outcome is not known yet.
func (p *pendingProposal) isPending() bool {
	select {
	case <-p.submitted.Done():
		return false
	default:
		return true
	}
}

// wait returns when the outcome is known.
func (p *pendingProposal) wait(ctx context.Context) error {
	select {
	case <-p.submitted.Done():
		return nil
	case <-ctx.Done():
		return ctx.Err()
	}
}

// submit validates a request when its turn comes and gives the entry to the log. If there is nothing to
// propose, it returns the outcome instead, once everything that it was worked out on is committed or not.
func (a *Applier) submit(ctx context.Context, by Author, r Request) (*pendingProposal, outcome, error) {
	for {
		p, o, after, err := a.submitNext(ctx, by, r)
		if err != nil || p != nil || after == nil {
			return p, o, err
		}
		if err := after.wait(ctx); err != nil {
			return nil, outcome{}, err
		}
		if o.on != nil {
			return nil, o, nil
		}
	}
}

// submitNext is one turn. If something has to be waited for before the request can be validated, or its
// outcome be returned, that is returned as after.
func (a *Applier) submitNext(ctx context.Context, by Author, r Request) (p *pendingProposal, o outcome, after *pendingProposal, err error) {
	select {
	case <-a.queue.turn:
		defer func() { a.queue.turn <- struct{}{} }()
	case <-ctx.Done():
		return nil, o, nil, ctx.Err()
	}
	st, ahead, err := a.queue.newest(ctx, a.cfg.Log)
	if err != nil {
		return nil, o, nil, err
	}
	if after := lastThatChanges(ahead, r.bases); after != nil {
		return nil, o, after, nil // the revision that it makes is not known before it is committed
	}
	o = a.evaluate(st, by, r)
	if o.plan == nil {
		return nil, o, last(ahead), nil
	}
	// A member of an older version accepts only what was validated on a committed state, and a proposal
	// names no state that it was validated on.
	alone := a.cfg.Readable(state.Ahead) != nil
	if (alone || o.plan.proposal != nil) && len(ahead) > 0 {
		return nil, outcome{}, last(ahead), nil
	}
	failpoint.Hit("apply.planned")
	p = &pendingProposal{plan: o.plan, entry: r.entry(st, o.plan), namespaces: o.plan.namespaces()}
	a.recordRights(st, by, p.entry, alone)
	a.assignAddresses(st, p)
	by.Sign(p.entry)
	a.keepView(st, p)
	if p.submitted, err = a.cfg.Log.Submit(ctx, p.entry); err != nil {
		return nil, o, nil, err
	}
	a.queue.pending = append(a.queue.pending, p)
	return p, o, nil, nil
}

// recordRights notes the rights by which a request was judged, so that the state machine refuses it if they
// have changed. Members of older versions read them elsewhere, or not at all.
func (a *Applier) recordRights(st *state.State, by Author, e *logv1.Entry, alone bool) {
	admin := by.Admin(st)
	_, cluster := by.(ClusterAuthor)
	switch apply := e.GetApply(); {
	case cluster: // the lineage covers the Mesh
	case a.cfg.Readable(state.JudgedAgain) == nil:
		e.Judged = state.Judged(admin)
	case apply != nil && alone:
		apply.Lineage, apply.ValidatedAt = nil, st.Revision()
	case apply != nil:
		apply.Judged = admin
	}
}

// newest returns the state that the next request is validated on: what is committed, and on top of it the
// proposals that may still be. ahead are those without an outcome. It waits for the oldest if there are
// too many.
func (q *queue) newest(ctx context.Context, log Log) (st *state.State, ahead []*pendingProposal, err error) {
	if len(q.pending) >= maxPending {
		if err := q.pending[0].wait(ctx); err != nil {
			return nil, nil, err
		}
	}
	// First, because the outcome of the others is in a state that is read afterwards.
	q.pending = slices.DeleteFunc(q.pending, func(p *pendingProposal) bool { return !p.isPending() })
	st = log.State()
	index := st.Index()
	for _, p := range q.pending {
		index++
		// One that is in st already, or whose predecessor failed, is refused here as the state machine
		// will refuse it.
		if next, r := state.Apply(st, index, p.entry); r.Err == nil && !r.Replayed {
			st = next
		}
	}
	return st, q.pending, nil
}

// keepView caches the view of the state that a proposal leads to.
func (a *Applier) keepView(st *state.State, p *pendingProposal) {
	next, r := state.Apply(st, st.Index()+1, p.entry)
	if r.Err != nil || len(r.Changed.Keys) == 0 {
		return
	}
	a.cfg.Views.Add(next, p.plan.next)
}

// lastThatChanges returns the last proposal that changes one of the namespaces; nil if there is none.
func lastThatChanges(pending []*pendingProposal, namespaces map[string]uint64) *pendingProposal {
	for _, p := range slices.Backward(pending) {
		for ns := range namespaces {
			if p.namespaces[ns] {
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
