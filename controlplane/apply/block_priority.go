package apply

import (
	"bytes"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// A Block overtakes the changes that are being validated. Validating those changes again would let a stream of
// Blocks starve them, so their plans are instead rebased, which means that only the steps that depend on
// Blocks are repeated. No document refers to a Block, and a Block cannot make a workload fail to compile, so
// these steps are:
//   - deciding which Blocks the change writes and deletes
//   - checking that the names of new documents are available
//   - deciding whether removed workloads are suspended or retired
//
// Assertions ignore the Blocks that "ztctl block" creates, but not the Blocks in spec files. A new Block from a
// file therefore causes another validation, unless the change has used up its repetitions. In that case, a
// test that expects an allowed request may be left failing. It cannot be left passing by mistake, because a
// new Block only denies requests.

// rebase returns the outcome of a validated plan on a state that may be newer than the validated one. It
// returns the zero outcome if the request must be validated again.
func (s *submission) rebase(st *state.State, p *plan) outcome {
	if st == p.on {
		return outcome{on: st, plan: p}
	}
	if o := s.precheck(st, s.by, s.r); o.resp != nil || o.err != nil {
		return o
	}
	changed := changedBetween(p.on, st)
	if len(changed) == 0 {
		return outcome{on: st, plan: p}
	}
	invalidates := func(k spec.Key) bool {
		return !isBlock(k) || !s.r.urgent && s.repeats < maxRepeats && !isByOperator(k, p.on, st)
	}
	if !s.r.byOperator && slices.ContainsFunc(changed, invalidates) {
		return outcome{}
	}
	rebased, err := p.rebase(st)
	return s.outcomeOf(st, s.by, s.r, rebased, err)
}

// planFiles validates files, and returns a plan that can be rebased.
func (a *Applier) planFiles(v validation, st *state.State, f parsedFiles) (*plan, error) {
	old, err := a.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	if err := f.keepsNewBlocks(v.arrived, st, old); err != nil {
		return nil, err
	}
	p, err := a.validateFiles(v, st, f)
	if err != nil {
		return nil, err
	}
	p.rebase = func(st *state.State) (*plan, error) { return a.rebaseFiles(v.arrived, st, f, p) }
	return p, nil
}

// rebaseFiles returns a copy of the plan for files f that applies to st. That state must differ only in its
// Blocks from the state that the plan was validated against.
func (a *Applier) rebaseFiles(arrived, st *state.State, f parsedFiles, validated *plan) (*plan, error) {
	old, err := a.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	if err := f.keepsNewBlocks(arrived, st, old); err != nil {
		return nil, err
	}
	now := a.cfg.Now()
	if problems := unavailableNames(st, old, f.docs, now); len(problems) > 0 {
		return nil, apierr.Invalid(spec.Join(problems))
	}
	puts, deletes := f.diff(st, old, now)
	p := *validated
	p.on, p.old, p.next = st, old, withBlocks(validated.next, old, puts, deletes)
	if err := a.setChanges(&p, puts, deletes); err != nil {
		return nil, err
	}
	if p.proposal != nil {
		p.proposal = proposalOf(p.next, f.namespaces)
	}
	return &p, nil
}

// withBlocks returns a copy of v whose Blocks are the Blocks that remain in the stored view after a change.
func withBlocks(v, stored *view.View, puts []put, deletes []spec.Key) *view.View {
	wanted := map[spec.Key]*spec.Document{}
	for b := range stored.OfKind(spec.KindBlock) {
		wanted[b.Key()] = b
	}
	for _, d := range puts {
		if isBlock(d.Key()) {
			wanted[d.Key()] = d.WithoutPositions()
		}
	}
	for _, k := range deletes {
		delete(wanted, k)
	}
	var gone []spec.Key
	for b := range v.OfKind(spec.KindBlock) {
		switch wanted[b.Key()] {
		case nil:
			gone = append(gone, b.Key())
		case b:
			delete(wanted, b.Key())
		}
	}
	return v.With(slices.Collect(maps.Values(wanted)), gone)
}

// keepsNewBlocks returns an error if the files would remove or replace a Block that another apply wrote after
// the files arrived. The author of the files cannot have known about that Block.
func (f parsedFiles) keepsNewBlocks(arrived, st *state.State, old *view.View) error {
	if f.shadow || st.Revision() <= arrived.Revision() {
		return nil
	}
	written := map[spec.Key][]byte{}
	for i, d := range f.docs {
		if isBlock(d.Key()) {
			written[d.Key()] = f.canonical[i]
		}
	}
	for ns := range f.namespaces {
		for stored := range st.Documents(spec.KindBlock, ns) {
			k := spec.Key(stored.Key)
			if b, _ := old.Document(k); stored.Revision <= arrived.Revision() || b.ByOperator() {
				continue
			}
			if canonical, ok := written[k]; ok && !isStored(st, old, k, canonical) || !ok && !f.merge {
				// Tests of consistency match "nothing was changed"; see package ledger.
				return apierr.Errorf(codes.FailedPrecondition, "this change would remove or replace %s, which was applied while the change was in "+
					"progress; nothing was changed; add the Block to your files, or repeat the command if the Block is no longer needed", k)
			}
		}
	}
	return nil
}

// addsOnlyBlocks reports whether the changed documents are all Blocks that are either new or were created by
// "ztctl block". Files can change a Block of the second kind only after the Block has expired.
func addsOnlyBlocks(old *view.View, changed []spec.Key) bool {
	return len(changed) > 0 && !slices.ContainsFunc(changed, func(k spec.Key) bool {
		before, exists := old.Document(k)
		return !isBlock(k) || exists && !before.ByOperator()
	})
}

// isUrgent reports whether applying the files to st would add Blocks and change nothing else.
func (a *Applier) isUrgent(st *state.State, f parsedFiles) bool {
	if f.shadow || !slices.ContainsFunc(f.docs, func(d *spec.Document) bool { return isBlock(d.Key()) }) {
		return false
	}
	old, err := a.cfg.Views.At(st)
	if err != nil {
		return false // validation reports the error
	}
	puts, changed := f.diff(st, old, a.cfg.Now())
	for _, d := range puts {
		changed = append(changed, d.Key())
	}
	return addsOnlyBlocks(old, changed)
}

// changedBetween returns the keys of the documents whose contents differ between two states. It ignores
// revision numbers, which are only estimates in a predicted state.
func changedBetween(before, after *state.State) []spec.Key {
	var out []spec.Key
	for _, k := range state.DiffDocuments(before, after) {
		a, was := before.Document(k)
		b, is := after.Document(k)
		if !was || !is || !bytes.Equal(a.Bytes, b.Bytes) {
			out = append(out, spec.Key(k))
		}
	}
	return out
}

func isBlock(k spec.Key) bool { return k.Kind == spec.KindBlock }

// onlyBlocks reports whether all keys belong to Blocks.
func onlyBlocks(keys []spec.Key) bool {
	return !slices.ContainsFunc(keys, func(k spec.Key) bool { return !isBlock(k) })
}

// isByOperator reports whether a document was created by "ztctl block" or by an approval. This must be true in
// every given state that contains the document.
func isByOperator(k spec.Key, states ...*state.State) bool {
	return (isBlock(k) || k.Kind == spec.KindGrant) && !slices.ContainsFunc(states, func(st *state.State) bool {
		stored, ok := st.Document(state.Key(k))
		if !ok {
			return false
		}
		d, err := spec.Decode(stored.Bytes)
		return err != nil || !d.ByOperator()
	})
}
