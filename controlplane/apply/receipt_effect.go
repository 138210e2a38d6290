package apply

import (
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Effect describes how a past revision affected running proxies: whose configuration changed, and which
// callers lost access.
type Effect struct {
	Revision *logv1.Revision
	Affected []*ztv1.InstanceRef // instances whose configuration or endpoints the revision changed
	// ClosedSets lists the callers whose access the revision revoked, or whose access expired before the next revision.
	// It is sorted by workload.
	ClosedSets []policy.PairSet
	// Closed lists the members of ClosedSets, sorted. Only EffectOf and EffectBetween set it, because removing a wide
	// grant can close millions of pairs.
	Closed []policy.Pair
	// NoneOpenAfter is the time by which all connections from the callers in ClosedSets have ended. It is the zero
	// time if no caller lost access.
	NoneOpenAfter time.Time
	// BlockedInstances lists the single instances in the Blocks that the revision wrote, sorted.
	BlockedInstances []policy.BlockedInstance

	scope *scope
	lost  func() []lostStreams // computed once, on demand
}

// maxAgeGrace is the extra time for which a connection may stay open after it reaches its maximum age.
const maxAgeGrace = 5 * time.Minute

// ClosedCount returns the number of caller-port pairs in ClosedSets.
func (e *Effect) ClosedCount() (n int) {
	for _, s := range e.ClosedSets {
		n += len(s.SourceIDs)
	}
	return n
}

// ClosedAt returns the ClosedSets of one workload.
func (e *Effect) ClosedAt(workload spec.Ref) []policy.PairSet {
	from, _ := slices.BinarySearchFunc(e.ClosedSets, workload, func(s policy.PairSet, ref spec.Ref) int { return s.Service.Compare(ref) })
	to := from
	for to < len(e.ClosedSets) && e.ClosedSets[to].Service == workload {
		to++
	}
	return e.ClosedSets[from:to]
}

func withPairs(e *Effect, err error) (*Effect, error) {
	if err == nil {
		e.Closed = policy.PairsOf(e.ClosedSets)
	}
	return e, err
}

// EffectOf is like CompactEffectOf, but also sets Effect.Closed.
//
// Deprecated: Use [Applier.CompactEffectOf], which does not list every pair.
func (a *Applier) EffectOf(st *state.State, revision uint64) (*Effect, error) {
	return withPairs(a.CompactEffectOf(st, revision))
}

// EffectBetween is like CompactEffectBetween, but also sets Effect.Closed.
//
// Deprecated: Use [CompactEffectBetween], which does not list every pair.
func EffectBetween(st *state.State, before, at *view.View, r *logv1.Revision) (*Effect, error) {
	return withPairs(CompactEffectBetween(st, before, at, r))
}

// CompactEffectOf returns the effect of a past revision. It reconstructs that revision's documents by undoing all
// later revisions.
func (a *Applier) CompactEffectOf(st *state.State, revision uint64) (*Effect, error) {
	r, at, err := a.revisionWithView(st, revision)
	if err != nil {
		return nil, err
	}
	before, err := at.Undo(r)
	if err != nil {
		return nil, err
	}
	e, err := CompactEffectBetween(st, before, at, r)
	if err != nil {
		return nil, err
	}
	e.lapse(at.Index, a.until(st, revision))
	return e, nil
}

// revisionWithView returns a retained revision and the view of the documents at that revision.
func (a *Applier) revisionWithView(st *state.State, revision uint64) (*logv1.Revision, *view.View, error) {
	r, kept := revisionAt(st, revision)
	if !kept {
		return nil, nil, noRevision(st, revision)
	}
	at, err := a.ViewAt(st, revision)
	return r, at, err
}

// The until method returns the time at which a revision was superseded, or the current time for the latest
// revision.
func (a *Applier) until(st *state.State, revision uint64) time.Time {
	later, _ := st.RevisionsAfter(revision)
	for next := range later {
		return next.When.AsTime()
	}
	return a.cfg.Now()
}

// The lapse method adds to e.ClosedSets the callers that lost access because their grants expired between this
// revision and the given time. It considers only calls to the workloads whose instances are in e.Affected.
func (e *Effect) lapse(ix *policy.Index, until time.Time) {
	when := e.Revision.When.AsTime()
	affected := map[string]bool{}
	for _, i := range e.Affected {
		affected[i.Workload] = true
	}
	lapsed := slices.DeleteFunc(ix.ClosedSets(ix, nil, when, until), func(p policy.PairSet) bool { return !affected[p.Service.String()] })
	if len(lapsed) == 0 {
		return
	}
	e.ClosedSets = append(e.ClosedSets, lapsed...)
	slices.SortStableFunc(e.ClosedSets, func(a, b policy.PairSet) int { return a.Service.Compare(b.Service) })
	e.bound(lastChange(ix, when, until), lapsed, ix)
}

// lastChange returns the latest time in the given interval at which a grant, Block, or Exception becomes
// active or inactive. The interval excludes its start and includes its end. If there is no such time,
// lastChange returns the start. It searches backward in growing steps, because the interval may span years.
func lastChange(ix *policy.Index, from, until time.Time) time.Time {
	for back := time.Minute; ; back *= 2 {
		start := until.Add(-back)
		if start.Before(from) {
			start = from
		}
		last := start
		for at, ok := ix.NextChange(last); ok && !at.After(until); at, ok = ix.NextChange(last) {
			last = at
		}
		if last.After(start) || start.Equal(from) {
			return last
		}
	}
}

// The bound method moves e.NoneOpenAfter later, if necessary, to a time by which the connections of the given
// port-caller pairs have ended. The "closed" parameter is the time at which the pairs lost access.
//
// A connection that cannot be terminated stays open until it reaches the maximum connection age. The method
// therefore allows for the drain time plus the longest maximum connection age in any of the given indexes.
// The resulting time does not apply to a proxy that has not received the change, because such a proxy keeps
// its connections open.
func (e *Effect) bound(closed time.Time, pairs []policy.PairSet, by ...*policy.Index) {
	for _, p := range pairs {
		for _, ix := range by {
			if over := closed.Add(ix.Settings(p.Service).MaxConnectionAge + maxAgeGrace); over.After(e.NoneOpenAfter) {
				e.NoneOpenAfter = over
			}
		}
	}
}

// CompactEffectBetween is like CompactEffectOf, but the caller supplies the views before and after the revision, so they
// do not have to be reconstructed. It does not report callers that lost access later because their grants expired.
func CompactEffectBetween(st *state.State, before, at *view.View, r *logv1.Revision) (*Effect, error) {
	changed := make([]spec.Key, 0, len(r.Changes))
	for _, c := range r.Changes {
		changed = append(changed, view.KeyOf(c.Key))
	}
	when := r.When.AsTime()
	old, next := withoutExpired(before, when), withoutExpired(at, when)
	refs, err := reconfigured(old, next, changed, hasInstances(st))
	if err != nil {
		return nil, err
	}
	e := &Effect{Revision: r, Affected: instancesOf(st, refs), ClosedSets: at.Index.ClosedSets(before.Index, changed, when, when)}
	e.addInstanceBlocks(st, old, next, changed)
	e.scope = newScope(st, old.Index, next.Index, at.Mesh(), changed)
	e.lost = sync.OnceValue(e.findLostStreams)
	e.bound(when, e.ClosedSets, before.Index, at.Index)
	e.addRerouted(changed)
	return e, nil
}

// reconfigured returns the workloads whose configuration differs between two views, sorted. It considers only
// the workloads for which the "ask" callback returns true.
func reconfigured(old, next *view.View, changed []spec.Key, ask func(spec.Ref) bool) ([]spec.Ref, error) {
	if onlyBlocks(changed) {
		return next.Index.TouchedByBlocks(old.Index, changed, ask), nil
	}
	refs := slices.DeleteFunc(next.Index.Touched(old.Index, changed), func(ref spec.Ref) bool { return !ask(ref) })
	return view.Affected(old, next, refs, ask)
}
