package reconcile

import (
	"bytes"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// withProposals returns the view that would result from applying every shadow proposal in a state. It also
// returns the keys of the changed documents. If nothing changes, withProposals returns the given view.
//
// A proposal replaces the documents in its namespace that came from spec files. It does not affect documents
// that an operator created with a command such as "ztctl block".
func withProposals(v *view.View, st *state.State) (_ *view.View, changed []spec.Key, _ error) {
	var puts []*spec.Document
	var deletes []spec.Key
	for p := range st.Proposals() {
		proposed := map[spec.Key]bool{}
		for _, put := range p.GetPuts() {
			k := view.KeyOf(put.GetKey())
			proposed[k] = true
			if old, ok := st.Document(state.Key(k)); ok && bytes.Equal(old.Bytes, put.GetDocument()) {
				continue
			}
			d, err := spec.Decode(put.GetDocument())
			if err != nil {
				return v, nil, fmt.Errorf("the proposal for %s: %s: %w", p.GetNamespace(), k, err)
			}
			if old, ok := v.Document(k); d.ByOperator() || ok && old.ByOperator() {
				continue
			}
			puts, changed = append(puts, d), append(changed, k)
		}
		for stored := range st.Documents("", p.GetNamespace()) {
			k := spec.Key(stored.Key)
			if old, ok := v.Document(k); ok && !proposed[k] && !old.ByOperator() && !old.IsDerived() {
				deletes, changed = append(deletes, k), append(changed, k)
			}
		}
	}
	if len(changed) == 0 {
		return v, nil, nil
	}
	for d := range v.OfKind(spec.KindGrant) { // applying a proposal would end the approvals of the Grants that it changes
		if d.IsApproval() && slices.Contains(changed, d.Original()) {
			deletes, changed = append(deletes, d.Key()), append(changed, d.Key())
		}
	}
	return v.With(puts, deletes), changed, nil
}
