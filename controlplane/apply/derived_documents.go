package apply

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
)

// A cluster applies the documents that it derives from the Gateway API separately from its other documents. Neither
// group replaces the other, and the references between them block neither group's changes. An invalid route therefore
// cannot delay the removal of a Grant. Package policy fails closed for a reference that has lost its target.

// derivingAuthor is a ClusterAuthor whose files may have derived documents.
type derivingAuthor interface {
	// Derivation returns the derived documents to delete. A withdrawal only takes something away, and is never rejected.
	Derivation() (deletes []spec.Key, withdrawal bool)
}

type derivation struct {
	allowed, withdrawal bool
	deletes             []spec.Key
}

func (f *parsedFiles) setDerivation(by Author) {
	if d, ok := by.(derivingAuthor); ok {
		f.derivation.allowed = true
		f.derivation.deletes, f.derivation.withdrawal = d.Derivation()
		for _, k := range f.derivation.deletes {
			f.namespaces[k.Namespace] = true
		}
	}
}

// onlyDerived reports whether the request changes nothing but derived documents.
func (f parsedFiles) onlyDerived() bool { return f.derivation.allowed && f.merge }

// keepsDerived reports whether the files leave a stored document alone because it is derived. An admin's files replace
// such documents once the cluster has lost the namespace.
func (f parsedFiles) keepsDerived(d *spec.Document) bool {
	return d.IsDerived() && (f.cluster != "" || f.shadow)
}

// derivedDeletes returns those of the documents to delete that are still stored and derived.
func (f parsedFiles) derivedDeletes(old *view.View) (out []spec.Key) {
	for _, k := range f.derivation.deletes {
		if d, ok := old.Document(k); ok && d.IsDerived() {
			out = append(out, k)
		}
	}
	return out
}

// exempt returns the function for view.Change.Exempt.
func (f parsedFiles) exempt() func(*spec.Document) bool {
	if !f.derivation.allowed {
		return f.keepsDerived
	}
	written := f.byKey()
	return func(d *spec.Document) bool {
		return f.derivation.withdrawal || written[d.Key()] == nil && (f.onlyDerived() || d.IsDerived())
	}
}

// derivationProblems reports the documents that claim to be derived, and the names that the other group has taken.
func (f parsedFiles) derivationProblems(old *view.View) (out spec.Problems) {
	for _, d := range f.docs {
		switch before, exists := old.Document(d.Key()); {
		case d.IsDerived() && !f.derivation.allowed && !f.shadow:
			out = append(out, problemAt(d, "metadata.derivedFrom", spec.CodeDerived, fmt.Sprintf("%s is derived from a Kubernetes object, so only the servers can write it", d.Key()),
				"Change that object with kubectl. To manage the document with ztctl instead, remove metadata.derivedFrom."))
		case exists && f.cluster != "" && before.IsDerived() != d.IsDerived():
			out = append(out, problemAt(d, "metadata.name", spec.CodeDerived, fmt.Sprintf("both a Gateway API object and a ztmesh object define %s", d.Key()),
				"Rename or delete one of the two objects."))
		}
	}
	return out
}
