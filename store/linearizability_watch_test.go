package store

import (
	"context"
	"errors"
	"math/rand/v2"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/store/state"
)

// roamingWatcher is a watcher that moves between servers. On each server, the state must never regress and
// every difference must be reported. After a move, applying the new server's later revisions to the watcher's
// old state must produce the new server's state.
type roamingWatcher struct {
	*simulation
	random *rand.Rand
	slow   bool

	mu   sync.Mutex // guards the fields below
	on   *Store     // the watched server, or nil while moving
	seen *state.State
}

func (w *simulation) newWatcher(id int) *roamingWatcher {
	return &roamingWatcher{simulation: w, random: rand.New(rand.NewPCG(w.seed, uint64(2000+id))), slow: id%2 == 1, seen: state.New()}
}

// run watches servers until ctx is done. Once settled is closed, it stays on its server.
func (w *roamingWatcher) run(ctx context.Context, settled <-chan struct{}) {
	for ctx.Err() == nil {
		all := w.running()
		if len(all) == 0 {
			time.Sleep(time.Second)
			continue
		}
		w.watch(ctx, all[w.random.IntN(len(all))], settled)
		time.Sleep(within(w.random, time.Second))
	}
}

// watch watches one server for a while.
func (w *roamingWatcher) watch(ctx context.Context, s *Store, settled <-chan struct{}) {
	ctx, cancel := context.WithCancel(ctx)
	defer cancel()
	ended := make(chan struct{})
	defer close(ended)
	stay := within(w.random, 20*time.Second)
	go func() {
		select {
		case <-time.After(stay):
		case <-ended:
			return
		}
		select {
		case <-settled: // stay on this server
		default:
			cancel()
		}
	}()
	w.mu.Lock()
	w.on = s
	w.mu.Unlock()
	first, before := true, w.seen
	err := s.Watch(ctx, func(now *state.State, reported state.Changes) error {
		w.delivered(s, now.Index(), first)
		if first {
			w.resume(s, before, now)
			before = state.New()
		} else if now.Index() <= before.Index() {
			w.violation("watch on %s: state %d after %d", s.cfg.ID, now.Index(), before.Index())
		}
		if differs := state.Diff(before, now); !sameChanges(reported.Union(differs), reported.Union()) {
			w.violation("watch on %s: from %d to %d %+v differs, but %+v is reported",
				s.cfg.ID, before.Index(), now.Index(), differs, reported)
		}
		first, before = false, now
		w.mu.Lock()
		w.seen = now
		w.mu.Unlock()
		if w.slow {
			time.Sleep(within(w.random, 2*time.Second))
		}
		return nil
	})
	if !errors.Is(err, context.Canceled) && !errors.Is(err, ErrClosed) {
		w.violation("watch on %s: %v", s.cfg.ID, err)
	}
	w.mu.Lock()
	w.on = nil
	w.mu.Unlock()
}

func sameChanges(a, b state.Changes) bool {
	return slices.Equal(a.Keys, b.Keys) && slices.Equal(a.InstanceIDs, b.InstanceIDs) && slices.Equal(a.Proposals, b.Proposals) &&
		a.Trust == b.Trust && a.Tokens == b.Tokens && a.Admins == b.Admins && a.Servers == b.Servers
}

// resume checks that applying another server's later revisions to the state from produces that server's newer
// state.
func (w *roamingWatcher) resume(s *Store, from, now *state.State) {
	changes, complete := now.RevisionsAfter(from.Revision())
	if now.Revision() < from.Revision() {
		return // the new server is behind the old one
	}
	if !complete && from.Revision() == 0 {
		return // Older revisions may have been dropped from the history.
	}
	if !complete {
		w.violation("watch on %s: the revisions from %d to %d are missing",
			s.cfg.ID, from.Revision(), now.Revision())
		return
	}
	docs := map[state.Key]string{}
	for d := range from.Documents("", "") {
		docs[d.Key] = string(d.Bytes)
	}
	for r := range changes {
		for _, c := range r.GetChanges() {
			k := state.Key{Kind: c.GetKey().GetKind(), Namespace: c.GetKey().GetNamespace(), Name: c.GetKey().GetName()}
			if docs[k] != string(c.GetBefore()) {
				w.violation("watch on %s: revision %d says that %s was %q, but it was %q",
					s.cfg.ID, r.GetRevision(), k, c.GetBefore(), docs[k])
			}
			docs[k] = string(c.GetAfter())
		}
	}
	for d := range now.Documents("", "") {
		if docs[d.Key] != string(d.Bytes) {
			w.violation("watch on %s: the revisions lead to another content of %s at %d",
				s.cfg.ID, d.Key, now.Revision())
		}
	}
}

// hasLast reports whether the watcher has received the last state of its server.
func (w *roamingWatcher) hasLast() bool {
	w.mu.Lock()
	defer w.mu.Unlock()
	return w.on != nil && state.Diff(w.seen, w.on.State()).Empty()
}

// delivered records a state that a watcher received. The first state after a restart must not be older than
// any state from before the restart.
func (w *roamingWatcher) delivered(s *Store, index uint64, first bool) {
	w.record.mu.Lock()
	starts := w.newestDelivered[s.cfg.ID]
	if starts == nil {
		starts = map[*Store]uint64{}
		w.newestDelivered[s.cfg.ID] = starts
	}
	before := uint64(0)
	for start, i := range starts {
		if start != s {
			before = max(before, i)
		}
	}
	starts[s] = max(starts[s], index)
	w.record.mu.Unlock()
	if first && index < before {
		w.violation("watch on %s: state %d after a restart, but %d before it", s.cfg.ID, index, before)
	}
}
