package policy

import (
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// WideClass identifies what a workload may call through wide grants, which target entire namespaces or all services.
// Workloads of one class can share the result of Wide. The class is "" if the workload has no wide grant.
func (ix *Index) WideClass(caller spec.Ref) string {
	if ix.wide.Len() == 0 {
		return ""
	}
	p := ix.principalOf(caller)
	if p.gateway || !ix.declared(p) {
		return ""
	}
	var terms []string
	ix.grantsFrom(p, func(g *grant) {
		if g.wide() {
			terms = append(terms, "grant "+g.ref.String()+" "+strconv.FormatBool(ix.resolveCallers(g.callers).contains(p)))
		}
	})
	if terms == nil {
		return ""
	}
	for s, admitted := range ix.segments.admitted {
		if admitted != nil && admitted.contains(p) {
			terms = append(terms, "segment "+s.ref.String())
		}
	}
	slices.Sort(terms)
	return strings.Join(terms, "\n")
}

// Wide holds the destinations that the workloads of one WideClass have in common. It is immutable.
type Wide struct {
	// Destinations is sorted like the result of Index.Destinations.
	Destinations []Destination
	// OtherNames holds the short names of each destination, for a caller in another namespace.
	OtherNames [][]string

	ix        *Index
	reached   []grantedName // sorted by name
	contested []spec.Ref    // the services whose names can depend on callers in other namespaces
}

// Wide returns the destinations of a workload's wide grants. The workload must have a WideClass.
func (ix *Index) Wide(caller spec.Ref) *Wide {
	p := ix.principalOf(caller)
	w := &Wide{ix: ix, reached: ix.namesGrantedBy(p, (*grant).wide)}
	w.Destinations = ix.destinationsAmong(p, w.reached)
	w.OtherNames = make([][]string, len(w.Destinations))
	for i := range w.Destinations {
		d := &w.Destinations[i]
		short := d.Service.Name + "." + d.Service.Namespace
		if len(ix.aliasesOf(d.Service)) > 0 || isListed(ix.byAlias, short) || isListed(ix.byHost, short) {
			w.contested = append(w.contested, d.Service)
		} else {
			w.OtherNames[i], _ = ix.otherNames("", d)
		}
	}
	return w
}

// Local returns the destinations that replace those of the same services for the workloads in the caller's namespace.
// Their names do not conflict with those of the remaining destinations. The caller must belong to w's class.
func (w *Wide) Local(caller spec.Ref) []Destination { return w.replacing(caller, nil) }

// Own is like Local, but also covers the caller's other grants, which can add services and ports.
func (w *Wide) Own(caller spec.Ref) []Destination {
	return w.replacing(caller, w.ix.namesGrantedBy(w.ix.principalOf(caller), func(g *grant) bool { return !g.wide() }))
}

// HasOwn reports whether a caller has a grant that is not wide.
func (w *Wide) HasOwn(caller spec.Ref) (found bool) {
	w.ix.grantsFrom(w.ix.principalOf(caller), func(g *grant) { found = found || !g.wide() })
	return found
}

// replacing returns the destinations for the given names, the contested services and the caller's namespace.
func (w *Wide) replacing(caller spec.Ref, reached []grantedName) []Destination {
	from := func(first spec.Ref) []grantedName {
		i, _ := slices.BinarySearchFunc(w.reached, first, func(r grantedName, ref spec.Ref) int { return r.name.Compare(ref) })
		return w.reached[i:]
	}
	services := slices.Clone(w.contested)
	for _, r := range reached {
		services = append(services, r.name)
	}
	for _, r := range from(spec.Ref{Namespace: caller.Namespace}) {
		if r.name.Namespace != caller.Namespace {
			break
		}
		services = append(services, r.name)
	}
	for _, service := range sortedRefs(services) {
		for _, r := range from(service) {
			if r.name != service {
				break
			}
			reached = append(reached, r)
		}
	}
	slices.SortFunc(reached, func(a, b grantedName) int { return a.name.Compare(b.name) })
	return w.ix.destinationsAmong(w.ix.principalOf(caller), reached)
}
