package view

import (
	"math"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Impact describes which requests a change may affect. It is used to select the Assertions to rerun.
type Impact struct {
	next    *View
	change  Change
	written map[spec.Key]bool
	// all is true if any decision can change.
	all        bool
	names      map[string]bool // workloads and services whose decisions can change, as "namespace/name"
	namespaces map[string]bool // the namespaces that appear in names
	// The changed field identifies each changed document, such as a Grant, by the spec.Mention that other
	// documents would use to refer to it. It excludes Workloads and Services, and includes the affected public hosts.
	changed map[spec.Mention]bool
}

// Impact returns the impact of the change c, which turns v into next.
func (v *View) Impact(next *View, c Change) *Impact {
	t := &Impact{
		next: next, change: c, all: c.isMeshWide(),
		written: map[spec.Key]bool{}, names: map[string]bool{}, namespaces: map[string]bool{}, changed: map[spec.Mention]bool{},
	}
	changed := slices.Clone(c.Deletes)
	for _, d := range c.Puts {
		t.written[d.Key()] = true
		changed = append(changed, d.Key())
	}
	if t.all || !next.has(spec.KindAssertion) { // finding the touched workloads can take seconds
		return t
	}
	for _, k := range changed {
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
		// The lookup cannot fail here, because a change to an unknown kind has already been handled as
		// mesh-wide.
		if kind, _ := spec.LookupKind(k.Kind); kind.MentionedAs == spec.MentionName {
			t.name(ref)
		} else if kind.MentionedAs != 0 {
			t.changed[spec.Mention{What: kind.MentionedAs, Name: ref.String()}] = true
		}
	}
	touched := next.Index.TouchedUnless(v.Index, changed, c.Stop)
	// A grant with onRequest counts for "never" statements, although it may change no proxy's configuration.
	for _, ref := range slices.Concat(touched, next.Index.TouchedTargets(v.Index, touched, c.Stop), next.Index.OnRequestTargets(changed), t.addRoutes(v, withSharingRoutes(v, next, changed))) {
		t.name(ref)
		for _, side := range []*View{v, next} {
			for d := range side.mentioned(spec.Mention{What: spec.MentionName, Name: ref.String()}) {
				if d.GetService() != nil {
					t.name(d.Ref())
				}
			}
		}
	}
	t.addURLs()
	return t
}

// addRoutes adds the hosts of the changed routes, and returns the workloads that these routes lead to, before and after
// the change. A route can change the notes of their tests without changing their proxies' configuration.
func (t *Impact) addRoutes(old *View, changed []spec.Key) (workloads []spec.Ref) {
	for _, k := range changed {
		for _, side := range []*View{old, t.next} {
			if d, ok := side.Document(k); ok && (d.GetEdgeRoute() != nil || d.GetServiceRoute() != nil) {
				t.addHosts(d)
				for _, m := range spec.Mentions(d) {
					if ref, err := spec.ParseRef(m.Name, ""); err == nil && m.What == spec.MentionName {
						workloads = append(workloads, side.Index.Resolve(ref)...)
					}
				}
			}
		}
	}
	slices.SortFunc(workloads, spec.Ref.Compare)
	return slices.Compact(workloads)
}

// withSharingRoutes adds the routes that share a host with a changed route, because they can gain or lose its requests.
func withSharingRoutes(old, next *View, changed []spec.Key) []spec.Key {
	out, seen := slices.Clone(changed), map[spec.Mention]bool{}
	for _, k := range changed {
		for _, side := range []*View{old, next} {
			d, ok := side.Document(k)
			if !ok || d.GetEdgeRoute() == nil || !side.Index.SharesHosts(d.Ref()) {
				continue
			}
			for _, m := range spec.Mentions(d) {
				if m.What == spec.MentionRouteHost && !seen[m] {
					seen[m] = true
					for other := range next.mentioned(m) {
						out = append(out, other.Key())
					}
				}
			}
		}
	}
	slices.SortFunc(out, spec.Key.Compare)
	return slices.Compact(out)
}

// addURLs adds the hosts of the routes that have an affected backend. A test of a URL names its gateway, but no backend.
func (t *Impact) addURLs() {
	if !t.next.has(spec.KindEdgeRoute) {
		return
	}
	for name := range t.names {
		if ref, _ := spec.ParseRef(name, ""); !t.next.Index.IsGateway(ref) {
			for d := range t.next.mentioned(spec.Mention{What: spec.MentionName, Name: name}) {
				t.addHosts(d)
			}
		}
	}
}

// addHosts adds the hosts of a document if it is a route.
func (t *Impact) addHosts(d *spec.Document) {
	for _, m := range spec.URLMentions(d) {
		t.changed[m] = true
	}
}

func (t *Impact) name(ref spec.Ref) {
	t.names[ref.String()], t.namespaces[ref.Namespace] = true, true
}

// Writes reports whether the change adds or replaces d.
func (t *Impact) Writes(d *spec.Document) bool { return t.written[d.Key()] }

// Alters reports whether the change can alter the result of one test or statement in an Assertion. The
// mentions parameter lists the names that the test or statement refers to. Alters returns false after the
// change's validation has been stopped, so that the remaining tests are skipped.
func (t *Impact) Alters(assertion *spec.Document, mentions []spec.Mention) bool {
	return !t.change.Stop.Stopped() && (t.all || t.Writes(assertion) || slices.ContainsFunc(mentions, t.affects))
}

func (t *Impact) affects(m spec.Mention) bool {
	switch m.What {
	case spec.MentionName:
		return t.names[m.Name]
	case spec.MentionNamespace:
		return t.namespaces[m.Name]
	case spec.MentionAll:
		return len(t.names) > 0
	}
	return t.changed[m]
}

// Assertions returns the Assertions that the change may affect, in two lists. The first list holds the
// Assertions whose failure blocks the change. The second list holds up to maxOthers non-blocking Assertions.
func (t *Impact) Assertions() (binding, others []*spec.Document) {
	found := &affectedDocuments{next: t.next, seen: map[spec.Key]bool{}, change: t.change, maxOthers: maxOthers}
	if t.all {
		found.maxOthers = math.MaxInt // see View.affectedBy
		for a := range t.next.OfKind(spec.KindAssertion) {
			found.add(a)
		}
		return found.binding, found.others
	}
	for ns := range t.change.Namespaces {
		for a := range t.next.of(spec.KindAssertion, ns) {
			found.add(a)
		}
	}
	for a := range t.next.of(spec.KindAssertion, spec.MeshNamespace) {
		found.add(a)
	}
	add := func(m spec.Mention) {
		for d := range t.next.mentioned(m) {
			if d.GetAssertion() != nil {
				found.add(d)
			}
		}
	}
	for name := range t.names {
		add(spec.Mention{What: spec.MentionName, Name: name})
	}
	for namespace := range t.namespaces {
		add(spec.Mention{What: spec.MentionNamespace, Name: namespace})
	}
	for m := range t.changed {
		add(m)
	}
	if len(t.names) > 0 {
		add(spec.Mention{What: spec.MentionAll})
	}
	for _, list := range [][]*spec.Document{found.binding, found.others} {
		slices.SortFunc(list, func(a, b *spec.Document) int { return a.Key().Compare(b.Key()) })
	}
	return found.binding, found.others
}
