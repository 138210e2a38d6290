package reconcile

import (
	"fmt"
	"maps"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
)

// This file builds the configurations of an update while proxies keep connecting and disconnecting.

// A rebuilding replaces the configuration of one workload.
type rebuilding struct {
	ref  spec.Ref
	old  *configuration // only identifies the configuration, which connecting proxies may modify
	base configuration  // a copy of the old configuration's prepared map, whose values are immutable

	next    *configuration
	failure error // the resources cannot be built
	err     error // the workload does not compile
}

// unlockedRounds limits how often an update releases the lock to build configurations, so that a steady flow of connecting
// proxies cannot keep the update from ending.
const unlockedRounds = 3

// rebuildAll builds the next configuration of each affected workload that still exists and has a connected proxy. r.mu must be
// held, but is released during the builds. Workloads that get a configuration in the meantime are built in a further round,
// so the result is exact for the proxies that are connected when rebuildAll returns.
func (r *Reconciler) rebuildAll(next *servedState, l lookups, affected func() []spec.Ref) ([]*rebuilding, error) {
	var all []*rebuilding
	for round := 0; ; round++ {
		done := make(map[*configuration]*rebuilding, len(all))
		for _, b := range all {
			done[b.old] = b
		}
		all = nil
		var open []*rebuilding
		for _, ref := range affected() {
			old := r.configs[ref]
			if _, exists := next.index.Workload(ref); old == nil || !exists {
				continue // the workload has no connected proxies, or they are about to be removed
			}
			b := done[old]
			if b == nil {
				b = &rebuilding{ref: ref, old: old, base: configuration{prepared: maps.Clone(old.prepared)}}
				open = append(open, b)
			}
			all = append(all, b)
		}
		changes := r.connectionChanges
		build := func() { // a goroutine for each workload would have to grow a new stack
			parallel.Each(len(open), func(n int) { open[n].build(next, l, r.pool) })
		}
		if len(open) > 0 && round < unlockedRounds {
			r.unlocked(build)
		} else {
			build()
		}
		for _, b := range open {
			if b.err != nil {
				return nil, fmt.Errorf("compile %s: %w", b.ref, b.err)
			}
		}
		if r.connectionChanges == changes {
			return all, nil
		}
	}
}

func (b *rebuilding) build(s *servedState, l lookups, pool *pool) {
	compiled, err := s.compileWith(l, b.ref)
	if b.err = err; err != nil {
		return
	}
	if b.next, b.failure = b.base.rebuild(compiled); b.failure == nil {
		b.next.intern(pool)
	}
}
