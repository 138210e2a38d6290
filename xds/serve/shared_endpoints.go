package serve

import (
	"slices"
	"sync"
	"weak"

	"github.com/ztmesh/ztmesh/xds"
)

// Under a wide grant, each stream has ACKed thousands of endpoint lists, and most streams have the same ones. An entry for each
// list and stream would take half of the server's heap, and the garbage collector's work on it would delay Blocks. Such streams
// therefore refer to one snapshot of the lists, and store only their differences from it.

// An endpointSnapshot holds the endpoints that one stream had ACKed at some time. It is immutable.
type endpointSnapshot struct{ byName map[string]*xds.Resource }

// endpointSnapshots finds recent snapshots, but does not keep them in memory. The zero value is ready for concurrent use.
type endpointSnapshots struct {
	mu     sync.Mutex
	recent []weak.Pointer[endpointSnapshot] // starts with the newest; the elements are immutable
}

// maxSnapshots leaves room for the proxies of several zones and networks, which have different endpoints.
const maxSnapshots = 16

// find returns a snapshot that nearly matches a stream's entries, or nil if there is none.
func (s *endpointSnapshots) find(h *entries) *endpointSnapshot {
	s.mu.Lock()
	recent := s.recent
	s.mu.Unlock()
	for _, p := range recent {
		if snapshot := p.Value(); snapshot != nil && h.resembles(snapshot.byName, len(snapshot.byName)/16) {
			return snapshot
		}
	}
	return nil
}

func (s *endpointSnapshots) add(snapshot *endpointSnapshot) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.recent = slices.Concat([]weak.Pointer[endpointSnapshot]{weak.Make(snapshot)}, s.recent[:min(len(s.recent), maxSnapshots-1)])
}

// shareEndpoints saves memory when an endpoint watch has many overrides, by switching to a snapshot that matches it better.
// The watch's entries and subscriptions do not change. To amortize the cost, the threshold grows with the number of overrides
// that cannot be shared.
func (w *watch) shareEndpoints(d desired) {
	w.unshared = min(w.unshared, len(w.entries.overrides))
	if len(w.entries.overrides) <= max(maxIndexedClusters, w.subscribed.len()/8, 2*w.unshared) {
		return
	}
	snapshots := &w.stream.fleet.snapshots
	if w.snapshot = snapshots.find(&w.entries); w.snapshot == nil {
		w.snapshot = &endpointSnapshot{make(map[string]*xds.Resource, w.subscribed.len())}
		for name, e := range w.entries.all() {
			if r := d.get(name); r != nil && e.isAcked(r) {
				w.snapshot.byName[name] = r
			}
		}
		if len(w.snapshot.byName) > maxIndexedClusters {
			snapshots.add(w.snapshot)
		}
	}
	w.entries.share(w.snapshot.byName)
	w.subscribed.share(w.snapshot.byName)
	w.unshared = len(w.entries.overrides)
}
