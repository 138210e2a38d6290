package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Policies are often imported without the manifests of their workloads. The functions in this file infer
// those workloads from the policies. Any workload property that the policies do not specify is treated as
// unknown. If an unknown property leaves it unclear whether a rule denies a request, the import treats the
// request as denied.

// nameLabels lists the labels that usually hold an application's name, most common first.
var nameLabels = []string{"app", "app.kubernetes.io/name", "k8s-app", "run", "name"}

// A sighting is a label selector that a policy or a Service uses to refer to pods.
type sighting struct {
	at        place
	namespace string
	selector  selector
}

// inferPods adds a workload for each set of labels that a selector requires, unless a known pod already has
// those labels.
func (im *importer) inferPods(sightings []sighting) {
	for _, s := range im.services {
		sightings = append(sightings, sighting{s.at, s.ref.Namespace, s.selector})
	}
	slices.SortStableFunc(sightings, func(a, b sighting) int { return cmp.Compare(len(a.selector), len(b.selector)) })
	for _, s := range sightings {
		for _, known := range s.selector.examples() {
			if len(im.selected(s.namespace, selectorOf(known))) == 0 {
				im.inferPod(s.at, spec.Ref{Namespace: s.namespace, Name: nameOf(known)}, known)
			}
		}
	}
}

// selected returns the pods in a namespace that s definitely selects.
func (im *importer) selected(namespace string, s selector) []*pod {
	return filter(im.index.candidates(namespace, s, true), func(p *pod) bool { return s.selects(p.labels) == yes })
}

func (im *importer) inferPod(at place, ref spec.Ref, known map[string]string) {
	var pairs []string
	for key, value := range known {
		pairs = append(pairs, key+"="+value)
	}
	what := func(w *workload) string {
		return fmt.Sprintf("the pods with the labels %s belong to workload %s", strings.Join(union(pairs, nil), ","), w.ref)
	}
	const why = "the input contains no such pods"
	if w := im.workloads[ref]; w != nil && w.owners() == nil && selectorOf(known).selects(w.pods[0].labels) == maybe {
		added := maps.Clone(known)
		maps.DeleteFunc(added, func(key, _ string) bool { _, had := w.pods[0].labels.known[key]; return had })
		im.index.addLabels(w.pods[0], added)
		maps.Copy(known, w.pods[0].labels.known)
		w.pods[0].labels.known = known
		im.note(at, Assumed, what(w), why+" and the labels match the workload's name", addManifests)
	} else if !im.namespaces[ref.Namespace].described {
		w := im.addWorkload(at, ref.Namespace, ref.Name)
		im.addUnseenPod(w, w.ref, known)
		im.note(at, Assumed, what(w), why, "add the pods to the input files, or use `attest` to specify who may run the workload")
	} else if !im.hasPods(ref.Namespace, selectorOf(known)) {
		im.note(at, Assumed, "there are no pods with the labels "+strings.Join(union(pairs, nil),
			","), why+" but does describe other pods in that namespace", addManifests)
	}
}

// hasPods reports whether s selects pods in any namespace, or some of a controller's pods in the given namespace.
func (im *importer) hasPods(namespace string, s selector) bool {
	for ns := range im.index.inNamespace {
		if im.selected(ns, s) != nil {
			return true
		}
	}
	return slices.ContainsFunc(im.index.candidates(namespace, s, false), func(p *pod) bool { return !p.labels.partial && s.selects(p.labels) != no })
}

// nameOf derives a workload name from a set of pod labels.
func nameOf(known map[string]string) string {
	rank := func(key string) int { return slices.Index(append(slices.Clip(nameLabels), key), key) }
	var parts []string
	for _, key := range slices.SortedStableFunc(slices.Values(slices.Sorted(maps.Keys(known))), func(a, b string) int { return rank(a) - rank(b) }) {
		part := known[key]
		if slices.Contains([]string{"", "true", "yes"}, part) {
			part = key
		}
		parts = append(parts, part)
	}
	return freeName("", strings.Join(parts, "-"), func(spec.Ref) bool { return false }).Name
}

// inferAccount adds a workload for a service account that no known pod uses.
func (im *importer) inferAccount(at place, account spec.Ref) {
	if !slices.ContainsFunc(im.index.named[account.Name], func(p *pod) bool { return p.identity == account }) {
		// Assign the service account to the new workload only if no other workload has it. Another workload
		// may have it because the import invents service account names for pods that use the default account,
		// and an invented name may equal this account's name.
		w := im.addWorkload(at, account.Namespace, account.Name)
		if !slices.ContainsFunc(im.index.inNamespace[account.Namespace], func(p *pod) bool { return p.workload.account == account.Name }) {
			w.account = account.Name
		}
		im.addUnseenPod(w, account, nil)
	}
}

// inferPlaceholder adds a workload named "placeholder" to a namespace whose pods are not in the input. The
// placeholder is needed because a grant can name a namespace, as its target or as a caller, only if the
// namespace has a workload. No placeholder is added if the namespace already has a workload and the "called"
// parameter is false, which means that the namespace is only a source of calls.
func (im *importer) inferPlaceholder(at place, ns string, called bool) {
	if im.namespaces[ns].described || im.namespaces[ns].inhabited && !called {
		return
	}
	w := im.workloads[spec.Ref{Namespace: ns, Name: "placeholder"}]
	if w == nil {
		w = im.addWorkload(at, ns, "placeholder")
		im.addUnseenPod(w, w.ref, nil)
		im.note(at, Assumed, fmt.Sprintf("%s is a placeholder for the workloads in its namespace", w.ref), "the input contains no pods in that namespace",
			addManifests)
	}
	w.called = w.called || called
}

// noteUnused adds a note for a policy that does not apply to any workload.
func (im *importer) noteUnused(d *document) {
	im.note(d.root.place(), LeftOut, d.label, "the policy does not select any pod in the input",
		"add the policy's pods to the input files, and check the policy's namespace; use -n to set a default namespace")
}
