package view

import (
	"errors"
	"fmt"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/store/state"
)

// cacheSize is the number of views that a Cache holds. It exceeds the number of changes that can be in
// progress at once, so that each of those changes can keep its view cached. The cache uses little memory
// because views share their unchanged parts.
const cacheSize = 64

// Cache holds the most recently used views so that new views can be derived from them. It is safe for
// concurrent use. A caller that requests a view waits only for the views from which that view is derived.
type Cache struct {
	decode   func([]byte) (*spec.Document, error)
	compiled atomic.Pointer[Compiled]

	mu      sync.Mutex   // guards the fields below; not held while a view is being built
	recent  []cachedView // most recently used last
	pending []*pendingView
}

type cachedView struct {
	state *state.State
	view  *View
}

// pendingView is a view that is still being built. The first caller that requested the view builds it.
type pendingView struct {
	cachedView
	err  error
	done chan struct{} // closed once view and err are set
}

// NewCache returns an empty Cache.
func NewCache() *Cache { return &Cache{decode: spec.Decode} }

// At returns the view of a state. It returns an error if the state contains a document from a newer version
// that this version cannot decode.
func (c *Cache) At(st *state.State) (*View, error) {
	c.mu.Lock()
	for {
		if i := c.find(st); i >= 0 {
			v := c.recent[i].view
			c.recent = slices.Delete(c.recent, i, i+1)
			c.add(st, v)
			c.mu.Unlock()
			return v, nil
		}
		i := slices.IndexFunc(c.pending, func(m *pendingView) bool { return m.of(st) || st.Follows(m.state) })
		if i < 0 {
			break
		}
		m := c.pending[i]
		c.mu.Unlock()
		<-m.done
		if m.of(st) {
			return m.view, m.err
		}
		c.mu.Lock() // the preceding view is now cached, unless building it failed
	}
	m := &pendingView{cachedView: cachedView{state: st}, done: make(chan struct{}), err: errNotMade}
	c.pending = append(c.pending, m)
	base := c.base(st)
	c.mu.Unlock()
	defer func() { // also runs after a panic
		c.mu.Lock()
		defer c.mu.Unlock()
		c.pending = slices.DeleteFunc(c.pending, func(o *pendingView) bool { return o == m })
		if m.err == nil && c.find(st) < 0 {
			c.add(st, m.view)
		}
		close(m.done)
	}()
	m.view, m.err = c.make(base, st)
	return m.view, m.err
}

var errNotMade = errors.New("panic while building the view")

// make builds the view of st from the view of another state.
func (c *Cache) make(base cachedView, st *state.State) (*View, error) {
	var deletes []spec.Key
	var changed []state.Key
	var stored [][]byte
	for _, k := range state.DiffDocuments(base.state, st) {
		if d, ok := st.Document(k); ok {
			changed, stored = append(changed, k), append(stored, d.Bytes)
		} else {
			deletes = append(deletes, spec.Key(k))
		}
	}
	const worthAProcessor = 256
	puts, errs := make([]*spec.Document, len(stored)), make([]error, len(stored))
	parallel.Chunks(len(stored), worthAProcessor, func(from, to int) {
		for i := from; i < to; i++ {
			puts[i], errs[i] = c.decode(stored[i])
		}
	})
	for i, err := range errs {
		if err != nil {
			return nil, fmt.Errorf("%s: %w", changed[i], err)
		}
	}
	v := base.view.With(puts, deletes)
	v.Index = v.Index.WithDefaultRouting(st.DefaultRouting())
	return v, nil
}

// base returns the cached view that is the cheapest starting point for building the view of st. It prefers
// the view of a state that precedes st, and falls back to the most recently used view.
//
// Cache.base, Cache.find, and Cache.add all require the caller to hold c.mu.
func (c *Cache) base(st *state.State) cachedView {
	last := cachedView{state.New(), New(st.TrustDomain())}
	for i, k := range slices.Backward(c.recent) {
		if k.state.TrustDomain() != st.TrustDomain() {
			continue
		}
		if st.Follows(k.state) {
			return k
		}
		if i == len(c.recent)-1 {
			last = k
		}
	}
	return last
}

// Add caches the view of an upcoming state so that it does not have to be built again.
func (c *Cache) Add(st *state.State, v *View) {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.find(st) < 0 {
		c.add(st, v)
	}
}

// find returns the index of the cached view that has the same documents as the given state, or -1 if there is
// none.
func (c *Cache) find(st *state.State) int {
	for i, k := range slices.Backward(c.recent) {
		if k.of(st) {
			return i
		}
	}
	return -1
}

// The of method reports whether the cached view has the same documents as st.
func (k *cachedView) of(st *state.State) bool {
	return k.state.Lineage() == st.Lineage() && k.state.TrustDomain() == st.TrustDomain()
}

func (c *Cache) add(st *state.State, v *View) {
	if len(c.recent) == cacheSize {
		c.recent = slices.Delete(c.recent, 0, 1)
	}
	c.recent = append(c.recent, cachedView{st, v})
}
