package apply

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// naming records which namespaces were applied from files in each retained revision.
//
// It is used to detect left-behind namespaces, which someone has deleted or renamed in a repository but which
// still exist in the cluster. A namespace is left behind if a source, such as a repository, once applied it
// together with other namespaces and later applied only the others. Each team may have its own source, so a
// namespace is checked only against the source that last applied it.
type naming struct {
	first, last map[string]*logv1.Revision // by namespace
	newest      map[string]*logv1.Revision // by source
}

func namingOf(st *state.State) naming {
	n := naming{map[string]*logv1.Revision{}, map[string]*logv1.Revision{}, map[string]*logv1.Revision{}}
	for r := range st.Revisions(0) { // newest first
		if r.Files == nil {
			continue
		}
		if n.newest[r.Files.Source] == nil {
			n.newest[r.Files.Source] = r
		}
		for _, ns := range r.Files.Namespaces {
			n.first[ns] = r
			if n.last[ns] == nil {
				n.last[ns] = r
			}
		}
	}
	return n
}

// leftBehindBy returns a sorted list of the namespaces that applying the given files would leave behind. A
// namespace is left behind when the source of the files, such as a repository, stops including it.
func (n naming) leftBehindBy(files *logv1.AppliedFiles, v *view.View) []*ztv1.LeftBehind {
	return n.leftBehind(v, func(source string) *logv1.AppliedFiles {
		if source != files.Source {
			return nil
		}
		return files
	})
}

// LeftBehind returns a sorted list of the namespaces that still exist in the cluster but were dropped from
// their spec files. For each namespace, it finds the source, such as a Git repository, that last applied the
// namespace. It then checks whether the latest files from that source still contain the namespace.
func LeftBehind(st *state.State, v *view.View) []*ztv1.LeftBehind {
	n := namingOf(st)
	return n.leftBehind(v, func(source string) *logv1.AppliedFiles { return n.newest[source].GetFiles() })
}

func (n naming) leftBehind(v *view.View, filesOf func(source string) *logv1.AppliedFiles) []*ztv1.LeftBehind {
	var out []*ztv1.LeftBehind
	for ns, r := range n.last {
		files := filesOf(r.Files.Source)
		if files == nil || names(files, ns) || !slices.ContainsFunc(r.Files.Namespaces, func(with string) bool { return names(files, with) }) && !n.renamed(v, ns, files) {
			continue
		}
		if documents := documentsFromFiles(v, ns); documents > 0 {
			out = append(out, &ztv1.LeftBehind{Namespace: ns, Documents: documents, Revision: r.Revision})
		}
	}
	slices.SortFunc(out, func(a, b *ztv1.LeftBehind) int { return cmp.Compare(a.Namespace, b.Namespace) })
	return out
}

func names(files *logv1.AppliedFiles, ns string) bool {
	_, found := slices.BinarySearch(files.Namespaces, ns)
	return found
}

// The renamed method reports whether namespace ns, which is missing from the given files, appears in those
// files under a new name. The method is called only if the given files share no namespace with the files that
// last contained ns. It returns true if both of the following are true:
//   - For every workload in ns, some namespace in the given files has a workload with the same name.
//   - All namespaces in the given files first appeared after ns was last applied.
func (n naming) renamed(v *view.View, ns string, files *logv1.AppliedFiles) bool {
	workloads := map[string]bool{}
	for _, other := range files.Namespaces {
		if r := n.first[other]; r != nil && r.Revision <= n.last[ns].Revision {
			return false
		}
		for d := range v.OfNamespace(other) {
			workloads[d.Ref().Name] = workloads[d.Ref().Name] || d.GetKind() == spec.KindWorkload
		}
	}
	found := false
	for d := range v.OfNamespace(ns) {
		if d.GetKind() == spec.KindWorkload {
			if found = workloads[d.Ref().Name]; !found {
				return false
			}
		}
	}
	return found
}

// documentsFromFiles counts the documents in a namespace, excluding Blocks created by "ztctl block".
func documentsFromFiles(v *view.View, ns string) (n uint32) {
	for d := range v.OfNamespace(ns) {
		if !d.ByOperator() {
			n++
		}
	}
	return n
}
