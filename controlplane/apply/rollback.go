package apply

import (
	"cmp"
	"fmt"
	"maps"
	"slices"

	"google.golang.org/grpc/codes"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Rollback returns a request that restores namespaces to their contents at an earlier revision. If req lists
// no namespaces, the request restores every namespace that has changed since that revision.
func (a *Applier) Rollback(st *state.State, by Author, req *ztv1.RollbackRequest) (Request, error) {
	changed, err := changedSince(st, req.Revision)
	if err != nil {
		if _, retry := st.Outcome(req.IdempotencyKey); req.IdempotencyKey == "" || !retry {
			return Request{}, err
		}
		changed = map[string]bool{} // a retry's outcome is already known, even if the revision has since been pruned
	}
	namespaces := changed
	if len(req.Namespaces) > 0 {
		namespaces = map[string]bool{}
		for _, ns := range req.Namespaces {
			namespaces[ns] = true
		}
	} else if err := mayRollBack(st, by, changed); err != nil {
		return Request{}, err
	}
	bases := skipApprovals(st, req.Bases)
	for ns := range namespaces {
		if _, seen := bases[ns]; len(bases) > 0 && !seen {
			bases[ns] = 0 // the namespace changed after the caller previewed the rollback
		}
	}
	return Request{
		namespaces: namespaces, bases: bases, message: cmp.Or(req.Message, fmt.Sprintf("rollback to revision %d", req.Revision)),
		dryRun: req.DryRun, idempotencyKey: req.IdempotencyKey, detail: req.Detail, arrived: st,
		// The hash identifies retries of this request, so it must not vary between attempts. It therefore
		// covers req.Namespaces instead of the namespaces computed above, which may differ in a retry if more
		// namespaces have changed by then.
		hash: Hash(by.Principal(), &ztv1.RollbackRequest{
			Revision: req.Revision, Namespaces: req.Namespaces, Message: req.Message,
		}),
		plan: func(v validation, st *state.State) (*plan, error) {
			return a.validateRollback(v, st, req.Revision, namespaces)
		},
	}, nil
}

// mayRollBack returns an error unless the author has permission to write to all of the changed namespaces.
// The error tells the author to specify which namespaces to roll back.
func mayRollBack(st *state.State, by Author, changed map[string]bool) error {
	for _, ns := range slices.Sorted(maps.Keys(changed)) {
		if err := by.May(st, ns); err != nil {
			return apierr.Errorf(codes.PermissionDenied, "the rollback would also change namespace %s, which you do not have "+
				"permission to change; specify the namespaces to roll back", ns)
		}
	}
	return nil
}

// changedSince returns the namespaces whose documents have changed since a revision. That revision and all
// later revisions must still be retained. Approvals are ignored, because a rollback does not restore them.
func changedSince(st *state.State, revision uint64) (map[string]bool, error) {
	if _, kept := revisionAt(st, revision); !kept {
		return nil, noRevision(st, revision)
	}
	out := map[string]bool{}
	for r := range st.Revisions(0) {
		if r.Revision <= revision {
			break
		}
		for _, c := range r.Changes {
			if ns := c.GetKey().GetNamespace(); !out[ns] && !changesApproval(c) {
				out[ns] = true
			}
		}
	}
	return out, nil
}

// noRevision returns an error that explains why a revision is unavailable.
func noRevision(st *state.State, revision uint64) error {
	oldest := st.Revision()
	for r := range st.Revisions(0) {
		oldest = r.Revision
	}
	if revision < oldest {
		return apierr.Errorf(codes.OutOfRange, "revision %d is no longer retained (the oldest is %d); apply the files as they were at that revision, or restore a backup", revision, oldest)
	}
	return apierr.Errorf(codes.NotFound, "revision %d does not exist; run \"ztctl history\" to list revisions", revision)
}

// validateRollback validates the documents of namespaces as they were at a revision.
func (a *Applier) validateRollback(v validation, st *state.State, revision uint64, namespaces map[string]bool) (*plan, error) {
	then, err := a.ViewAt(st, revision)
	if err != nil {
		return nil, err
	}
	f := parsedFiles{namespaces: namespaces, restored: true}
	for _, ns := range slices.Sorted(maps.Keys(namespaces)) {
		for doc := range then.OfNamespace(ns) {
			if !doc.ByOperator() && !doc.IsDerived() {
				f.docs = append(f.docs, doc)
			}
		}
	}
	f.canonical = canonicalOf(f.docs)
	return a.planFiles(v, st, f)
}

// ViewAt returns the documents as they were at a revision.
func (a *Applier) ViewAt(st *state.State, revision uint64) (*view.View, error) {
	at, err := a.cfg.Views.At(st)
	if err != nil {
		return nil, err
	}
	for r := range st.Revisions(0) {
		if r.Revision == revision {
			return at, nil
		}
		if r.Revision < revision {
			break
		}
		if at, err = at.Undo(r); err != nil {
			return nil, err
		}
	}
	return nil, noRevision(st, revision)
}

// revisionAt returns a revision and reports whether it is still retained.
func revisionAt(st *state.State, revision uint64) (*logv1.Revision, bool) {
	for r := range st.Revisions(revision + 1) {
		return r, r.Revision == revision
	}
	return nil, false
}
