package reconcile

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// A Block overtakes the updates that precede it. As soon as a state has the Block, the proxies get the resources and closed
// gates that they would have if the served state had the Block too. The Block stays in this overlay until the served state
// has caught up, even if a later state removes the Block, or if it expires. The overlay therefore never allows anything
// that the served state denies, and never reorders a removal. It also spares the calls that the Block selects only by the
// served state's Services and providers (see policy.BlockScope).

// OnBlocks sends the Blocks of a new state to the callees without waiting for an update in progress. It also works if the
// state does not compile. It is called by the store, independently of OnState, and always returns nil.
func (r *Reconciler) OnBlocks(st *state.State, _ state.Changes) error {
	if st.Initialized() {
		r.outbox.overtake(st)
	}
	return nil
}

// blockHistory holds the versions of Blocks that the newest state has, or that the served state may not have reached yet.
type blockHistory struct {
	state    *state.State  // the newest state; nil until there is one
	index    *policy.Index // of that state's Blocks alone
	versions []blockVersion
}

type blockVersion struct {
	doc      *spec.Document
	scope    *policy.BlockScope // in the first state that had this version
	written  uint64             // the revision that wrote this version
	active   uint64             // the last revision that arrived while this version was in effect; 0 if there is none
	replaced bool               // the newest state does not have this version
}

// observe records a state unless a newer one is known. It reports whether the state has a new active version of a Block.
func (h *blockHistory) observe(st *state.State, now time.Time) (added bool) {
	if h.state == nil {
		h.state, h.index = state.New(), policy.New(st.TrustDomain(), nil)
	}
	if st.Revision() <= h.state.Revision() {
		return false
	}
	document := func(k spec.Key) *spec.Document {
		stored, ok := st.Document(state.Key(k))
		if !ok {
			return nil
		}
		d, err := spec.Decode(stored.Bytes)
		if err != nil {
			return nil // OnState reports a document that cannot be read
		}
		return d
	}
	var puts []*spec.Document
	var changed []spec.Key
	for _, k := range state.DiffDocuments(h.state, st) {
		if k.Kind != spec.KindBlock {
			continue
		}
		changed = append(changed, spec.Key(k))
		if d := document(spec.Key(k)); d != nil {
			stored, _ := st.Document(k)
			puts, h.versions = append(puts, d), append(h.versions, blockVersion{doc: d, scope: policy.NewBlockScope(d, document), written: stored.Revision})
		}
	}
	if h.state = st; changed != nil {
		h.index = h.index.With(puts, changed)
	}
	_, expired := h.index.WithoutExpired(now)
	for i := range h.versions {
		v := &h.versions[i]
		if v.replaced = !v.isIn(st); !v.replaced && !containsKey(expired, v.doc.Key()) {
			v.active, added = st.Revision(), added || v.active == 0
		}
	}
	return added
}

func (v *blockVersion) isIn(st *state.State) bool {
	stored, ok := st.Document(state.Key(v.doc.Key()))
	return ok && stored.Revision == v.written
}

func containsKey(sorted []spec.Key, k spec.Key) bool {
	_, found := slices.BinarySearchFunc(sorted, k, spec.Key.Compare)
	return found
}

// missingFrom returns the Blocks that a served state lacks although they were in effect at a later revision. It forgets the
// versions that no later served state can need.
func (h *blockHistory) missingFrom(s *servedState) (out []policy.FurtherBlock) {
	served := s.state.Revision()
	h.versions = slices.DeleteFunc(h.versions, func(v blockVersion) bool { return v.replaced && v.active <= served })
	for _, v := range h.versions {
		switch {
		case v.active <= served:
		case !v.isIn(s.state):
			out = append(out, policy.FurtherBlock{Document: v.doc, Scope: v.scope})
		case containsKey(s.expired, v.doc.Key()): // the Block keeps the meaning that it had until it expired
			out = append(out, policy.FurtherBlock{Document: v.doc})
		}
	}
	return out
}

// overlay is the effect of the overtaking Blocks on the served state. The zero value has no effect.
type overlay struct {
	index   *policy.Index                 // the served documents and the overtaking Blocks
	callees []spec.Ref                    // the workloads that the Blocks may affect, sorted
	closed  map[spec.Ref][]policy.PairSet // the gates that the Blocks close
	pairs   int                           // the number of those gates
}

func (o *overlay) affects(ref spec.Ref) bool {
	_, found := slices.BinarySearchFunc(o.callees, ref, spec.Ref.Compare)
	return found
}

// newOverlay computes the overlay for the served state. o.mu must be held.
func (o *outbox) newOverlay() (out overlay) {
	missing := o.history.missingFrom(o.served)
	if missing == nil {
		return out
	}
	var closed []policy.PairSet
	out.index, out.callees, closed = o.served.index.WithFurtherBlocks(missing, o.served.at, o.cfg.Now())
	out.closed = make(map[spec.Ref][]policy.PairSet, len(closed))
	for _, s := range closed {
		out.closed[s.Service], out.pairs = append(out.closed[s.Service], s), out.pairs+len(s.SourceIDs)
	}
	return out
}

// manyGates is the default number of gates that take so long to close that the filters are sent first. A filter can select a whole
// namespace with one entry, whereas each caller has its own gate at each port.
const manyGates = 100_000

// overtake sends the new Blocks of a state to the callees.
func (o *outbox) overtake(st *state.State) {
	if !o.sendBlocks(st) {
		return
	}
	// Only receipts wait for the view of the state, which may have to be derived from the view of a large apply.
	newest, err := newServedState(o.cfg.Views, st, o.cfg.Now(), o.cfg.Logger)
	if err != nil {
		return // OnState reports the error
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.overlay.index != nil && (o.newest == nil || o.newest.state.Revision() < st.Revision()) {
		o.newest = newest
		groups := o.outletsOf(o.overlay.callees)
		parallel.Each(len(groups), func(n int) { o.expectBlocks(groups[n]) })
	}
}

// sendBlocks updates the overlay for a new state, and reports whether the state has added a Block to it.
func (o *outbox) sendBlocks(st *state.State) bool {
	o.mu.Lock()
	defer o.mu.Unlock()
	if !o.history.observe(st, o.cfg.Now()) || o.served == nil {
		return false
	}
	next := o.newOverlay()
	groups := o.outletsOf(next.callees)
	if next.pairs > o.manyGates {
		o.overlay.index, o.overlay.callees = next.index, next.callees
		o.deliver(groups, 0, true)
	}
	o.overlay = next
	o.deliver(groups, 0, true)
	if o.awaited != nil {
		close(o.awaited)
		o.awaited = nil
	}
	return true
}

// nextOvertaking returns a channel that is closed when a Block overtakes the served state, or nil if one already has.
func (o *outbox) nextOvertaking() <-chan struct{} {
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.overlay.index != nil {
		return nil
	}
	if o.awaited == nil {
		o.awaited = make(chan struct{})
	}
	return o.awaited
}

// expectBlocks lets receipts count the proxies of one workload once they have ACKed the overlay. That requires an overlay with
// the full effect of the Blocks, which it lacks if a Block refers to a Service or provider that is not served yet.
// o.mu must be held.
func (o *outbox) expectBlocks(group []*outlet) {
	ref := group[0].workload
	needed := compile.Blocks(o.newest.index, ref, o.newest.instancesSeenBy(ref))
	for _, p := range group {
		if needed != nil && p.sent.blocks.Covers(needed) {
			o.cfg.Fleet.ExpectBlocks(p.id, o.newest.state.Revision())
		}
	}
}

// gateKeys returns the runtime keys of the gates in the given sets.
func gateKeys(sets []policy.PairSet) (keys []string) {
	for _, s := range sets {
		keys = append(keys, xds.GateKeys(s.Service.String(), s.Port, s.SourceIDs)...)
	}
	return keys
}
