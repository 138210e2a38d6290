package spec

import (
	"cmp"
	"fmt"
	"iter"
	"maps"
	"path"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Owner returns the Kubernetes cluster that lists a namespace by name in its owns field, or "" if there is none. It
// ignores patterns, which depend on the namespace's documents; see OwnerOf.
func Owner(m *ztv1.Mesh, namespace string) string {
	for _, c := range m.GetKubernetes() {
		if slices.Contains(c.GetOwns(), namespace) {
			return c.GetName()
		}
	}
	return ""
}

// OwnerProblem returns the problem to report when someone other than a namespace's owner tries to change the
// namespace.
func OwnerProblem(namespace, owner string) Problem {
	p := Problem{Code: CodeOtherOwner, File: "namespace " + namespace, Message: "this namespace is managed with ztctl", Hint: hintOf(CodeOtherOwner)}
	if owner != "" {
		p.Message = "this namespace is managed through custom resources in Kubernetes cluster " + owner
	}
	return p
}

func (r *documentChecker) checkNamespacePattern(path, text string) {
	if !ValidOwnsEntry(text) {
		r.report(codeBadName, path, "Use a namespace name, in which * matches any characters, as in \"team-*\".",
			"%s is neither a valid namespace name nor a pattern", quote(text))
	}
}

// OriginAnnotation records which Kubernetes cluster a document came from. Its value is the cluster's name, a slash,
// and an ID that distinguishes a rebuilt cluster from its predecessor.
const OriginAnnotation = "kubernetes.ztmesh.dev/cluster"

// ownsPatternsFormat is the log format that introduced patterns in KubernetesCluster.owns.
const ownsPatternsFormat = 5

// IsNamespacePattern reports whether an entry of KubernetesCluster.owns is a pattern instead of a name.
func IsNamespacePattern(entry string) bool { return strings.Contains(entry, "*") }

// ValidOwnsEntry reports whether text is a namespace name, or a pattern that can match a namespace name.
func ValidOwnsEntry(text string) bool { return names.Label(strings.ReplaceAll(text, "*", "x")) }

// OwnsCovers reports whether a list of names and patterns includes everything that another name or pattern matches.
func OwnsCovers(owns []string, entry string) bool { return specificity(owns, entry) >= 0 }

// specificity returns the largest number of literal characters in any entry that matches a name, or -1 if no entry
// matches.
func specificity(owns []string, name string) int {
	best := -1
	for _, entry := range owns {
		// A valid entry has no special characters other than *, so Match cannot fail.
		if ok, _ := path.Match(entry, name); ok && (name != MeshNamespace || entry == name) {
			best = max(best, len(entry)-strings.Count(entry, "*"))
		}
	}
	return best
}

// OwnerOf returns the name of the Kubernetes cluster that manages a namespace's documents, or "" if administrators
// apply the documents directly. The stored sequence must include the namespace's documents, and may include others.
//
// A cluster that lists the namespace by name always owns it. A pattern applies only if all of the namespace's
// documents came from the pattern's cluster, so adding a pattern never replaces anyone's documents. A namespace
// without documents belongs to the cluster with the most specific pattern, or to the first of several such clusters.
func OwnerOf(m *ztv1.Mesh, namespace string, stored iter.Seq[*Document]) string {
	if owner := Owner(m, namespace); owner != "" {
		return owner
	}
	owner, best := "", -1
	for _, c := range m.GetKubernetes() {
		if n := specificity(c.GetOwns(), namespace); n > best {
			owner, best = c.GetName(), n
		}
	}
	if owner == "" {
		return ""
	}
	first := true
	for d := range stored {
		if d.ByOperator() || d.Key().Namespace != namespace { // Blocks and approvals exist under any owner
			continue
		}
		from, _, _ := strings.Cut(d.GetMetadata().GetAnnotations()[OriginAnnotation], "/")
		if first && OwnsCovers(Cluster(m, from).GetOwns(), namespace) {
			owner = from
		}
		if first = false; from != owner {
			return ""
		}
	}
	return owner
}

// Taken returns a warning for each Kubernetes cluster that loses namespaces when one Mesh replaces another. The stored
// parameter holds all documents before the change. Either Mesh may be nil.
func Taken(before, after *ztv1.Mesh, stored []*Document) (out Problems) {
	if len(before.GetKubernetes()) == 0 {
		return nil
	}
	documents := map[string][]*Document{} // by namespace
	for _, d := range stored {
		documents[d.Key().Namespace] = append(documents[d.Key().Namespace], d)
	}
	lost := map[string][]string{} // names and patterns, by cluster
	for _, c := range before.GetKubernetes() {
		for _, entry := range c.GetOwns() {
			if !IsNamespacePattern(entry) {
				documents[entry] = slices.Clip(documents[entry]) // also check the listed namespaces that have no documents
			} else if !OwnsCovers(Cluster(after, c.GetName()).GetOwns(), entry) {
				lost[c.GetName()] = append(lost[c.GetName()], quote(entry))
			}
		}
	}
	for _, ns := range slices.Backward(slices.Sorted(maps.Keys(documents))) {
		if was := OwnerOf(before, ns, slices.Values(documents[ns])); was != "" && was != OwnerOf(after, ns, slices.Values(documents[ns])) {
			lost[was] = slices.Insert(lost[was], 0, ns)
		}
	}
	for _, cluster := range slices.Sorted(maps.Keys(lost)) {
		out = append(out, TakenProblem(cluster, slices.Compact(lost[cluster]), ""))
	}
	return out
}

// TakenProblem returns the warning that a change takes namespaces from a Kubernetes cluster. If hint is empty, the
// warning has the default hint.
func TakenProblem(cluster string, namespaces []string, hint string) Problem {
	const maxListed = 20
	noun := "namespaces"
	if len(namespaces) == 1 && !IsNamespacePattern(namespaces[0]) {
		noun = "namespace"
	}
	return Problem{
		Code: CodeNamespaceTaken, File: "cluster " + cluster, Hint: cmp.Or(hint, hintOf(CodeNamespaceTaken)),
		Message: fmt.Sprintf("this change takes the %s %s from Kubernetes cluster %s, so changes to the custom resources there no longer have any effect",
			noun, phrase.List(namespaces, maxListed), cluster),
	}
}
