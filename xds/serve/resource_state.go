package serve

import (
	"cmp"
	"iter"
	"maps"
	"reflect"
	"sync"

	"github.com/ztmesh/ztmesh/xds"
)

// entry is the state of one resource on a stream.
type entry struct {
	sent      string     // the last version sent; empty if none was sent or the resource must be resent
	acked     string     // the version that the client has ACKed; empty if none
	absent    bool       // the client was told that the resource does not exist
	delivered bool       // the resource has been sent to the client at least once
	isolate   bool       // the resource was part of a rejected batch, so send it on its own
	resend    bool       // resend the rejected version
	nack      *rejection // set if the client's last reply for the resource was a NACK
}

// answered reports whether the client has ACKed or NACKed the given version.
func (e entry) answered(version string) bool {
	return e.acked == version || e.rejected(version)
}

// rejected reports whether the client currently rejects the given version.
func (e entry) rejected(version string) bool { return e.nack != nil && e.nack.Version == version }

// toSend returns the resource to send when the desired resource is r, which may be nil. The result is r's
// fallback if the client has rejected r, and otherwise r itself.
func (e entry) toSend(r *xds.Resource) *xds.Resource {
	if r != nil && r.Fallback() != nil && e.rejected(r.Version) {
		return r.Fallback()
	}
	return r
}

// isAcked reports whether the client has ACKed r and the entry has no pending work.
func (e *entry) isAcked(r *xds.Resource) bool {
	return *e == entry{sent: r.Version, acked: r.Version, delivered: true}
}

// The entries type tracks, by name, the state of all resources of one type on a stream. Most streams are
// fully ACKed most of the time, and all proxies of a workload have the same resources. To save memory, the
// type refers to the configuration's shared resource map and stores only the differences from that map.
type entries struct {
	shared    map[string]*xds.Resource // ACKed resources, unless listed in overrides; read-only
	overrides map[string]*entry        // a nil value marks a removed entry
}

// get returns a copy of the named entry and reports whether it exists.
func (h *entries) get(name string) (entry, bool) {
	if e, ok := h.overrides[name]; ok {
		if e == nil {
			return entry{}, false
		}
		return *e, true
	}
	if r := h.shared[name]; r != nil {
		return entry{sent: r.Version, acked: r.Version, delivered: true}, true
	}
	return entry{}, false
}

func (h *entries) has(name string) bool {
	if e, ok := h.overrides[name]; ok {
		return e != nil
	}
	return h.shared[name] != nil
}

// edit returns a mutable pointer to the named entry, creating an empty entry if necessary.
func (h *entries) edit(name string) *entry {
	if e := h.overrides[name]; e != nil {
		return e
	}
	e, _ := h.get(name)
	if h.overrides == nil {
		h.overrides = map[string]*entry{}
	}
	h.overrides[name] = &e
	return &e
}

func (h *entries) remove(name string) {
	if h.shared[name] == nil {
		delete(h.overrides, name)
		return
	}
	if h.overrides == nil {
		h.overrides = map[string]*entry{}
	}
	h.overrides[name] = nil
}

// all yields copies of all entries.
func (h *entries) all() iter.Seq2[string, entry] { return h.allExcept(nil) }

// allExcept iterates over copies of the entries. As an optimization, it can skip resources that the client
// has already ACKed, which the caller passes in the acked parameter. It skips them only if that parameter is
// the same map as h.shared, and then yields only the entries in h.overrides. For any other map, it yields
// every entry.
func (h *entries) allExcept(acked map[string]*xds.Resource) iter.Seq2[string, entry] {
	return func(yield func(string, entry) bool) {
		for name, e := range h.overrides {
			if e != nil && !yield(name, *e) {
				return
			}
		}
		if acked != nil && sameMap(h.shared, acked) {
			return
		}
		for name, r := range h.shared {
			if _, overridden := h.overrides[name]; !overridden && !yield(name, entry{sent: r.Version, acked: r.Version, delivered: true}) {
				return
			}
		}
	}
}

// mayLack yields at least the names of the given resources that the client has not ACKed. It may also yield other names.
func (h *entries) mayLack(resources map[string]*xds.Resource) iter.Seq[string] {
	return func(yield func(string) bool) {
		if sameMap(h.shared, resources) {
			maps.Keys(h.overrides)(yield)
		} else {
			maps.Keys(resources)(yield)
		}
	}
}

// rebase replaces h.shared with a map that differs from it only in the given names. It does not change any entry.
func (h *entries) rebase(shared map[string]*xds.Resource, differing []string) {
	for _, name := range differing {
		if h.has(name) {
			h.edit(name)
		}
	}
	h.shared = shared
	for _, name := range differing {
		if h.overrides[name] == nil {
			h.remove(name)
		}
	}
}

// The compact method saves memory by replacing h.shared with the given map and dropping the overrides that
// become redundant. It acts only if the client has ACKed every resource in the given map. Compaction does not
// affect the result of any other method.
func (h *entries) compact(acked map[string]*xds.Resource) {
	if len(acked) == 0 || sameMap(h.shared, acked) && len(h.overrides) == 0 {
		return
	}
	for name := range h.mayLack(acked) {
		if e, ok := h.get(name); acked[name] != nil && (!ok || !e.isAcked(acked[name])) {
			return
		}
	}
	for name := range h.allExcept(acked) {
		if acked[name] == nil && h.overrides[name] == nil {
			return
		}
	}
	var overrides map[string]*entry
	for name, e := range h.overrides {
		if e != nil && acked[name] == nil {
			if overrides == nil {
				overrides = map[string]*entry{}
			}
			overrides[name] = e
		}
	}
	h.shared, h.overrides = acked, overrides
}

// resembles reports whether the entries are nearly the same as the given resources. The exceptions parameter limits both the
// resources that the client has not ACKed and the entries that match no resource.
func (h *entries) resembles(resources map[string]*xds.Resource, exceptions int) bool {
	same, others := 0, 0
	for name, e := range h.all() {
		if r := resources[name]; r != nil && e.isAcked(r) {
			same++
		} else if others++; others > exceptions {
			return false
		}
	}
	return len(resources)-same <= exceptions
}

// share stores the entries as their differences from the given map. The entries' values stay the same.
func (h *entries) share(shared map[string]*xds.Resource) {
	overrides := map[string]*entry{}
	for name, e := range h.all() {
		if r := shared[name]; r == nil || !e.isAcked(r) {
			overrides[name] = cmp.Or(h.overrides[name], new(e))
		}
	}
	for name := range shared {
		if !h.has(name) {
			overrides[name] = nil
		}
	}
	h.shared, h.overrides = shared, overrides
}

// nameSet is a set of resource names. Most streams of a workload subscribe to the same names, so the set can
// store only its differences from the keys of a shared map.
type nameSet struct {
	shared  map[string]*xds.Resource // read-only
	toggled map[string]struct{}      // the names that are either in the set or in the shared map, but not in both
	size    int
}

func (n *nameSet) len() int { return n.size }

func (n *nameSet) has(name string) bool {
	_, toggled := n.toggled[name]
	return toggled != (n.shared[name] != nil)
}

func (n *nameSet) all() iter.Seq[string] {
	return func(yield func(string) bool) {
		for name := range n.shared {
			if _, removed := n.toggled[name]; !removed && !yield(name) {
				return
			}
		}
		for name := range n.toggled {
			if n.shared[name] == nil && !yield(name) {
				return
			}
		}
	}
}

func (n *nameSet) toggle(name string) {
	if _, toggled := n.toggled[name]; toggled {
		delete(n.toggled, name)
		return
	}
	if n.toggled == nil {
		n.toggled = map[string]struct{}{}
	}
	n.toggled[name] = struct{}{}
}

func (n *nameSet) add(name string) {
	if !n.has(name) {
		n.toggle(name)
		n.size++
	}
}

func (n *nameSet) remove(name string) {
	if n.has(name) {
		n.toggle(name)
		n.size--
	}
}

// share stores the set as its differences from the given map. The set's members stay the same.
func (n *nameSet) share(shared map[string]*xds.Resource) {
	next := nameSet{shared: shared, size: n.size}
	for name := range n.all() {
		if shared[name] == nil {
			next.toggle(name)
		}
	}
	for name := range shared {
		if !n.has(name) {
			next.toggle(name)
		}
	}
	*n = next
}

// The compact method saves memory by reusing the keys of the given map instead of storing a separate copy. It
// acts only if those keys are exactly the names in the set.
func (n *nameSet) compact(resources map[string]*xds.Resource) {
	if len(resources) == 0 || len(resources) != n.len() || sameMap(n.shared, resources) && n.toggled == nil {
		return
	}
	for name := range resources {
		if !n.has(name) {
			return
		}
	}
	*n = nameSet{shared: resources, size: n.size}
}

// mapCache builds maps from resource name to resource. Consecutive calls with the same resource return the
// same map, so many proxies can share one map.
type mapCache struct {
	mu   sync.Mutex // guards last
	last map[string]*xds.Resource
}

func (m *mapCache) byName(resources ...*xds.Resource) map[string]*xds.Resource {
	byName := make(map[string]*xds.Resource, len(resources))
	for _, r := range resources {
		byName[r.Name] = r
	}
	if len(resources) != 1 { // do not cache secrets that include a private key
		return byName
	}
	m.mu.Lock()
	defer m.mu.Unlock()
	if r := resources[0]; m.last[r.Name] != r {
		m.last = byName
	}
	return m.last
}

// sameMap reports whether a and b are the same map, so that comparing their contents is
// unnecessary.
func sameMap(a, b map[string]*xds.Resource) bool {
	return reflect.ValueOf(a).UnsafePointer() == reflect.ValueOf(b).UnsafePointer()
}
