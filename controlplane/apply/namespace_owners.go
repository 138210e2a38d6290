package apply

import (
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// ofOtherOwners returns a problem for each namespace in the files that is managed by someone other than the
// sender. A namespace is managed either by the admins or by one Kubernetes cluster. An admin may still
// include a Kubernetes cluster's namespace in these cases:
//   - The same change transfers the namespace to or from the Kubernetes cluster.
//   - The change is only a shadow proposal.
//   - The namespace is unclaimed. Otherwise, the pattern "*" would leave no namespace for workloads on VMs.
func (f parsedFiles) ofOtherOwners(old, next *view.View) spec.Problems {
	var out spec.Problems
	for ns := range f.namespaces {
		owner := spec.OwnerOf(old.Mesh(), ns, old.OfNamespace(ns))
		// A rollback may not restore a cluster's documents, because the cluster would delete them again.
		free := unclaimed(old, next, ns) && (!f.restored || spec.OwnerOf(next.Mesh(), ns, next.OfNamespace(ns)) == "")
		if owner == f.cluster || f.derivation.withdrawal || f.cluster == "" && (f.shadow || free || spec.OwnerOf(next.Mesh(), ns, old.OfNamespace(ns)) == "") {
			continue
		}
		out = append(out, spec.OwnerProblem(ns, owner))
	}
	return out
}

// unclaimed reports whether a namespace has no owner's documents before a change, and no Kubernetes cluster lists
// the namespace by name afterward.
func unclaimed(old, next *view.View, namespace string) bool {
	for d := range old.OfNamespace(namespace) {
		if !d.ByOperator() {
			return false
		}
	}
	return spec.Owner(next.Mesh(), namespace) == ""
}

// taken returns warnings about the namespaces that a change takes from Kubernetes clusters, either by editing the
// Mesh or by writing the first documents of a namespace that a pattern matches.
func (f parsedFiles) taken(old, next *view.View) (out spec.Problems) {
	if f.shadow {
		return nil
	}
	if old.Mesh() != next.Mesh() {
		out = spec.Taken(old.Mesh(), next.Mesh(), old.Documents())
	}
	if f.cluster != "" {
		return out
	}
	for _, ns := range slices.Sorted(maps.Keys(f.namespaces)) {
		was := spec.OwnerOf(old.Mesh(), ns, old.OfNamespace(ns))
		if was != "" && was == spec.OwnerOf(next.Mesh(), ns, old.OfNamespace(ns)) && was != spec.OwnerOf(next.Mesh(), ns, next.OfNamespace(ns)) {
			out = append(out, spec.TakenProblem(was, []string{ns}, fmt.Sprintf("A pattern does not match a namespace that has documents from ztctl. "+
				"To manage the namespace with kubectl instead, run \"ztctl apply --empty %s\".", ns)))
		}
	}
	return out
}
