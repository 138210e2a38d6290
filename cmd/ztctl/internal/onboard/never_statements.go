package onboard

import (
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxCallers is the number of workloads that a Grant can list.
const maxCallers = 1024

// permittedCallers returns the callers to which a temporary Grant may open a port, or nil if there are none. It leaves
// out the callers of the "never" statements that cover the port, because the servers would reject their Grant.
func (g *generator) permittedCallers(t target) *ztv1.Caller {
	admitted := g.admitted(t.workload)
	var callers []spec.Ref
	var assertions []string
	for _, d := range g.existing {
		namespace := d.Ref().Namespace
		for _, s := range g.current(d).GetAssertion().GetNever() {
			if !g.statementCovers(s.GetTo(), namespace, t) {
				continue
			}
			if callers == nil {
				callers = g.workloadsIn(admitted, t.workload.Namespace)
			}
			denied := g.workloadsIn(s.GetFrom(), namespace)
			rest := slices.DeleteFunc(slices.Clone(callers), func(w spec.Ref) bool { return slices.Contains(denied, w) })
			if len(rest) < len(callers) {
				callers, assertions = rest, append(assertions, d.Ref().String())
			}
		}
	}
	if assertions == nil {
		return admitted
	}
	names := phrase.List(sortedSet(assertions), maxListed)
	if len(callers) == 0 || len(callers) > maxCallers {
		g.notes.add(Warning, "write Grants for its callers", "%s gets no temporary Grant, because the \"never\" statements of these Assertions cover it: %s", t, names)
		return nil
	}
	g.notes.add(Warning, "add the callers that join the mesh later to that Grant", "the temporary Grant for %s lists only the existing Workloads that the \"never\" statements of these Assertions permit: %s", t, names)
	from := &ztv1.Caller{}
	for _, w := range callers {
		from.Workloads = append(from.Workloads, w.String())
	}
	return from
}

// statementCovers reports whether the target of a statement in a namespace includes a port.
func (g *generator) statementCovers(to *ztv1.Target, namespace string, t target) bool {
	return (selectsNamespace(to, t.workload.Namespace) || g.namesWorkload(to, namespace, t.workload)) &&
		(len(to.GetPorts()) == 0 || slices.Contains(to.GetPorts(), t.port.Name)) && !(isTCPPort(t.port) && limitsRequests(to))
}

// workloadsIn returns the existing and new Workloads that the callers of a document in a namespace select.
func (g *generator) workloadsIn(from *ztv1.Caller, namespace string) (out []spec.Ref) {
	namespaces, names := slices.Clone(from.GetNamespaces()), slices.Clone(from.GetWorkloads())
	for _, name := range from.GetSegments() {
		if d := g.byKey[spec.Key{Kind: spec.KindSegment, Namespace: spec.MeshNamespace, Name: name}]; d != nil {
			namespaces, names = append(namespaces, d.GetSegment().GetNamespaces()...), append(names, d.GetSegment().GetWorkloads()...)
		}
	}
	for _, key := range slices.AppendSeq(slices.Collect(maps.Keys(g.byKey)), maps.Keys(g.out)) {
		w := spec.Ref{Namespace: key.Namespace, Name: key.Name}
		if key.Kind == spec.KindWorkload && (from.GetAnyWorkload() || slices.Contains(namespaces, w.Namespace) ||
			slices.Contains(names, w.String()) || w.Namespace == namespace && slices.Contains(names, w.Name)) {
			out = append(out, w)
		}
	}
	slices.SortFunc(out, spec.Ref.Compare)
	return slices.Compact(out)
}
