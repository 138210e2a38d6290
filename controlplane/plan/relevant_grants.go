package plan

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The relevant function returns the stored documents without the grants that cannot affect the plan.
// Filtering helps because indexing accounts for most of the planning time. The second parameter is the spec
// after the change.
//
// A grant outside the "mesh" namespace affects only services in its own namespace. If the change consists
// only of such grants and of Assertions, a grant in an unchanged namespace matters in only two cases:
//   - An Assertion refers to the grant's namespace, or tests a URL of one of its routes.
//   - The grant targets an external service, whose hosts may conflict with those of other external services.
func relevant(stored, result []*spec.Document, changed []spec.Key) []*spec.Document {
	needed := map[string]bool{spec.MeshNamespace: true} // by namespace
	for _, k := range changed {
		if k.Kind != spec.KindAssertion && (k.Kind != spec.KindGrant || k.Namespace == spec.MeshNamespace) {
			return stored
		}
		needed[k.Namespace] = true
	}
	external := map[spec.Ref]bool{}
	tested := map[spec.Mention]bool{}
	for _, d := range result {
		for _, t := range d.GetAssertion().GetTests() {
			for _, m := range spec.MentionsOfTest(d.Ref().Namespace, t) {
				tested[m] = true
			}
		}
	}
	for _, d := range result {
		if slices.ContainsFunc(spec.URLMentions(d), func(m spec.Mention) bool { return tested[m] }) {
			needed[d.Ref().Namespace] = true
		}
		if d.GetService().GetExternal() != nil {
			external[d.Ref()] = true
		}
		namespaces, all := askedAbout(d)
		if all {
			return stored
		}
		for _, ns := range namespaces {
			needed[ns] = true
		}
	}
	return slices.DeleteFunc(slices.Clone(stored), func(d *spec.Document) bool {
		ns := d.Ref().Namespace
		return d.Kind == spec.KindGrant && !needed[ns] && !slices.ContainsFunc(d.GetGrant().GetTo().GetServices(), func(name string) bool {
			ref, _ := spec.ParseRef(name, ns)
			return external[ref]
		})
	})
}

// askedAbout returns the namespaces of the services that an Assertion refers to. The second result is true if
// the Assertion refers to all services.
func askedAbout(d *spec.Document) (namespaces []string, all bool) {
	a, own := d.GetAssertion(), d.Ref().Namespace
	for _, t := range a.GetTests() {
		r, _ := spec.ParseRequest(t.GetRequest(), own)
		namespaces = append(namespaces, r.Service.Namespace)
	}
	for _, s := range slices.Concat(a.GetNever(), a.GetAlways()) {
		all, namespaces = all || s.GetTo().GetAllServices(), append(namespaces, s.GetTo().GetNamespaces()...)
		for _, name := range s.GetTo().GetServices() {
			ref, _ := spec.ParseRef(name, own)
			namespaces = append(namespaces, ref.Namespace)
		}
	}
	return namespaces, all
}
