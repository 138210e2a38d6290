package apply

import (
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A base revision keeps a request from overwriting a change that its author has not seen. The Grants of approvals are
// exempt, because no file contains them and they start and end at any time.

// checkBases returns an error if a namespace has changed since the base revision that the request specifies
// for it. The state machine checks the base revisions again when it applies the change.
func checkBases(st *state.State, r Request) error {
	for ns, base := range r.basesAt(st) {
		if st.NamespaceRevision(ns) == base {
			continue
		}
		stale := &state.StaleBaseError{Current: make(map[string]uint64, len(r.bases))}
		for ns := range r.bases {
			stale.Current[ns] = st.NamespaceRevision(ns)
		}
		return stale
	}
	return nil
}

// basesAt returns the base revisions that st must have. It omits a namespace whose base revision was current when the
// request arrived, if only approvals, "ztctl block" and "ztctl unblock" have changed the namespace since then. Such a
// Block would have waited for the request if it were not urgent, so it must not make the request fail.
func (r Request) basesAt(st *state.State) map[string]uint64 {
	overtaken := map[string]bool{}
	for ns, base := range r.bases {
		if st.NamespaceRevision(ns) != base && r.arrived.NamespaceRevision(ns) == base {
			overtaken[ns] = true
		}
	}
	if len(overtaken) == 0 {
		return r.bases
	}
	for _, k := range state.DiffDocuments(r.arrived, st) {
		if overtaken[k.Namespace] && !isByOperator(spec.Key(k), r.arrived, st) {
			delete(overtaken, k.Namespace)
		}
	}
	bases := maps.Clone(r.bases)
	maps.DeleteFunc(bases, func(ns string, _ uint64) bool { return overtaken[ns] })
	return bases
}

// skipApprovals returns a copy of a client's base revisions. If a base is stale only because of approvals, the copy has
// the namespace's current revision instead.
func skipApprovals(st *state.State, bases map[string]uint64) map[string]uint64 {
	out := maps.Clone(bases)
	for ns, base := range bases {
		if current := st.NamespaceRevision(ns); base < current {
			if !onlyApprovalsSince(st, ns, base) {
				break // the request is stale regardless of the other namespaces
			}
			out[ns] = current
		}
	}
	return out
}

// onlyApprovalsSince reports whether all changes to a namespace since a revision came from approvals. It returns false
// if that part of the history has been pruned.
func onlyApprovalsSince(st *state.State, namespace string, base uint64) bool {
	conflicts := func(c *logv1.Change) bool { return c.GetKey().GetNamespace() == namespace && !changesApproval(c) }
	revisions, complete := st.RevisionsAfter(base)
	for r := range revisions {
		if slices.ContainsFunc(r.GetChanges(), conflicts) {
			return false
		}
	}
	return complete
}

// changesApproval reports whether a change creates or deletes the Grant of an approval.
func changesApproval(c *logv1.Change) bool {
	absentOrApproval := func(encoded []byte) bool {
		if len(encoded) == 0 {
			return true
		}
		d, err := spec.Decode(encoded)
		return err == nil && d.IsApproval()
	}
	return c.GetKey().GetKind() == spec.KindGrant && absentOrApproval(c.GetBefore()) && absentOrApproval(c.GetAfter())
}

// basesOf returns the revision of each namespace.
func basesOf(st *state.State, namespaces map[string]bool) map[string]uint64 {
	out := make(map[string]uint64, len(namespaces))
	for ns := range namespaces {
		out[ns] = st.NamespaceRevision(ns)
	}
	return out
}
