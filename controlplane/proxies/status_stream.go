package proxies

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/cluster"
	"github.com/ztmesh/ztmesh/controlplane/internal/claims"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// watchPause is the pause between two status messages to another server. Changes during the pause are
// batched.
const watchPause = 20 * time.Millisecond

// watcher represents a peer that subscribes to the status of the local server's proxies. Its fields are
// guarded by Tracker.mu.
type watcher struct {
	changed map[string]struct{} // instances whose proxies have changed since the last message
	cuts    map[cluster.CutKey]struct{}
	claims  *claims.Feed // safe for concurrent use
}

// WatchLocal implements api.Proxies.
func (t *Tracker) WatchLocal(ctx context.Context, send func(*ztv1.WatchProxiesResponse) error) error {
	w := &watcher{changed: map[string]struct{}{}, cuts: map[cluster.CutKey]struct{}{}, claims: t.cfg.Claims.Subscribe()}
	defer w.claims.Close()
	t.mu.Lock()
	t.watchers[w] = struct{}{}
	t.mu.Unlock()
	defer func() {
		t.mu.Lock()
		delete(t.watchers, w)
		t.mu.Unlock()
	}()
	var last *ztv1.WatchProxiesResponse
	for {
		next := t.Changed() // subscribe before reading, so that no change is missed
		if m := t.nextMessage(w, last); m != nil {
			m.State, m.HashKind = t.cfg.Cluster.NewestHash(), state.HashKind
			if err := send(m); err != nil {
				return err
			}
			last = m
			if err := wait.Sleep(ctx, watchPause); err != nil {
				return err
			}
		}
		if err := wait.For(ctx, next); err != nil {
			return err
		}
	}
}

// nextMessage returns a message with the changes since the previous message. If there is no previous message,
// the result contains the full state. nextMessage returns nil if nothing has changed.
func (t *Tracker) nextMessage(w *watcher, last *ztv1.WatchProxiesResponse) *ztv1.WatchProxiesResponse {
	m := &ztv1.WatchProxiesResponse{DiskFull: t.cfg.Cluster.DiskFull(), Delta: last != nil, Claims: w.claims.Take()}
	instances, changed := t.takeChanges(w, last, m)
	if !changed {
		return nil
	}
	for _, i := range instances {
		if h := t.localStatus(i); h != nil {
			m.Held = append(m.Held, h)
		} else if m.Delta {
			m.Gone = append(m.Gone, i)
		}
	}
	return m
}

// takeChanges fills in the revision and the terminated connections in the next message for a watcher. It
// returns the instances whose proxy status the message must also include. The "changed" result is false if
// there is nothing to report.
func (t *Tracker) takeChanges(w *watcher, last, m *ztv1.WatchProxiesResponse) (instances []string, changed bool) {
	t.mu.Lock()
	defer t.mu.Unlock()
	m.Revision = t.revision
	if last != nil && len(w.changed)+len(w.cuts)+len(m.Claims) == 0 && m.Revision == last.Revision && m.DiskFull == last.DiskFull {
		return nil, false
	}
	if m.Delta {
		instances = slices.Collect(maps.Keys(w.changed))
		for k := range w.cuts {
			if c := t.cuts[k]; c != nil {
				m.Cuts = append(m.Cuts, c)
			}
		}
	} else {
		instances = slices.Sorted(maps.Keys(t.local))
		m.Cuts = slices.Collect(maps.Values(t.cuts))
	}
	clear(w.changed)
	clear(w.cuts)
	return instances, true
}
