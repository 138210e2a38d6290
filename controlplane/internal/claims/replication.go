package claims

import (
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Feed collects the changes that one other server has not received yet. A nil Feed has no changes.
type Feed struct {
	registry *Registry
	changed  map[string]struct{} // instance IDs; guarded by Registry.mu
}

// Subscribe returns a Feed that starts with all current claims. It returns nil if r is nil.
func (r *Registry) Subscribe() *Feed {
	if r == nil {
		return nil
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	f := &Feed{r, map[string]struct{}{}}
	for id, e := range r.entries {
		if len(e.local) > 0 || e.conflict != nil {
			f.changed[id] = struct{}{}
		}
	}
	r.feeds[f] = struct{}{}
	return f
}

// Take returns the claims that have changed since the previous call.
func (f *Feed) Take() (out []*ztv1.InstanceClaims) {
	if f == nil {
		return nil
	}
	f.registry.mu.Lock()
	defer f.registry.mu.Unlock()
	for id := range f.changed {
		m := &ztv1.InstanceClaims{Instance: id}
		if e := f.registry.entries[id]; e != nil {
			m.Conflict = e.conflict
			for _, h := range e.local {
				m.Holders = append(m.Holders, h.claimant)
			}
		}
		out = append(out, m)
	}
	clear(f.changed)
	return out
}

// Close ends the subscription.
func (f *Feed) Close() {
	if f == nil {
		return
	}
	f.registry.mu.Lock()
	defer f.registry.mu.Unlock()
	delete(f.registry.feeds, f)
}

// publish adds an instance to every Feed. r.mu must be held.
func (r *Registry) publish(id string) {
	for f := range r.feeds {
		f.changed[id] = struct{}{}
	}
	if len(r.feeds) > 0 {
		r.cfg.Changed()
	}
}

// Receive applies the claims that another server has taken from its Feed.
func (r *Registry) Receive(peer string, claims []*ztv1.InstanceClaims) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, m := range claims {
		e := r.entry(m.Instance)
		if c := m.Conflict; c.GetHolder() != nil && c.GetRejected() != nil && c.Last.AsTime().After(e.conflict.GetLast().AsTime()) {
			e.conflict = c
		}
		r.setRemote(m.Instance, peer, m.Holders)
	}
}

// Lost forgets the holders of a server that has become unreachable.
func (r *Registry) Lost(peer string) {
	r.mu.Lock()
	defer r.mu.Unlock()
	r.disturbed = r.cfg.Now()
	for id, e := range r.entries {
		if e.remote[peer] != nil {
			r.setRemote(id, peer, nil)
		}
	}
}

// setRemote replaces the holders of an instance on another server. r.mu must be held.
func (r *Registry) setRemote(id, peer string, holders []*ztv1.Claimant) {
	e := r.entry(id)
	if len(holders) < len(e.remote[peer]) {
		r.noteRelease(e)
	}
	delete(e.remote, peer)
	if len(holders) > 0 {
		if e.remote == nil {
			e.remote = map[string][]*ztv1.Claimant{}
		}
		e.remote[peer] = holders
	}
	r.settle(id)
}
