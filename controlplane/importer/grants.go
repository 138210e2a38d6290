package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	maxCallers = 1024 // maximum number of callers in one grant
	maxReason  = 1000 // maximum length of a grant's reason, in bytes
)

// draft is a grant that has not been named yet.
type draft struct {
	*ztv1.Grant
	callee    *workload
	origins   []string
	verifiers []string // see term.verifiers
}

// grants returns grants for all the requests that the source product definitely allows.
func (im *importer) grants(p product) []*draft {
	callees := im.sortedWorkloads()
	everyone := newPopulation(slices.Concat(callees, im.strangers()))
	im.index = newPodIndex(everyone.pods)
	anyone := newPopulation(everyone.workloads[len(everyone.workloads)-1:]) // the final stranger
	var all []*draft
	for _, w := range callees {
		shared := map[string]*draft{} // merges grants that differ only in their port
		for i := range w.ports {
			conds := each(w.pods, func(to *pod) *cond { return p.allows(to, w.ports[i]) })
			im.settleProtocol(w, &w.ports[i], allOf(conds...).needsHTTP())
			port, among := w.ports[i], everyone
			if !slices.ContainsFunc(conds, (*cond).readsCaller) { // all callers get the same result, so one can represent them
				among = anyone
			}
			callers := among.possibleCallers(anyOf(conds...))
			for _, d := range im.draftsFor(w, port, among, callers, im.termsOf(callers, conds, w, port)) {
				key := fmt.Sprint(port.class(), port.serverFirst, d.verifiers, d.String())
				if shared[key] == nil {
					shared[key], all = d, append(all, d)
				}
				// The grant names even a workload's only port, so that it stays valid if the workload gains a port.
				shared[key].To.Ports = append(shared[key].To.Ports, port.name)
				shared[key].origins = union(shared[key].origins, d.origins)
			}
		}
	}
	return all
}

// population holds all callers.
type population struct {
	workloads   []*workload
	pods        []*pod
	position    map[*workload]int // the index in workloads
	inNamespace map[string]int    // the number of workloads
}

func newPopulation(workloads []*workload) *population {
	p := &population{workloads: workloads, position: map[*workload]int{}, inNamespace: map[string]int{}}
	for i, w := range workloads {
		p.pods, p.position[w] = append(p.pods, w.pods...), i
		p.inNamespace[w.ref.Namespace]++
	}
	return p
}

// possibleCallers returns the workloads for which c can be true, in their original order.
// An import therefore takes quadratic time in the number of workloads only if most ports are open to most callers.
func (p *population) possibleCallers(c *cond) []*workload {
	pods, limited := c.possibleCallers()
	if !limited {
		return p.workloads
	}
	out := make([]*workload, len(pods))
	for i, from := range pods {
		out[i] = from.workload
	}
	slices.SortFunc(out, func(a, b *workload) int { return p.position[a] - p.position[b] })
	return slices.Compact(out)
}

// strangers returns placeholder callers, called strangers, that represent workloads that may be added later.
// The result has one stranger for each known namespace, and a final stranger for all other namespaces. If the
// policies allow a namespace's stranger, the import grants access to that entire namespace. If the policies
// allow the final stranger, the import grants access to any workload.
func (im *importer) strangers() []*workload {
	var out []*workload
	for _, ns := range append(slices.Sorted(maps.Keys(im.namespaces)), "") {
		w := &workload{ref: spec.Ref{Namespace: ns}}
		w.pods = []*pod{{namespace: ns, identity: w.ref, labels: labels{partial: true}, workload: w}}
		out = append(out, w)
	}
	return out
}

// termsOf returns the requests that each caller may send to a port. The conds parameter holds one condition
// for each of the callee's pods. Because ztmesh cannot distinguish between the pods of a workload, a request
// is granted only if the source policies allow it at every pod.
func (im *importer) termsOf(callers []*workload, conds []*cond, w *workload, p port) [][]term {
	solved := map[string][]term{never.String(): nil}
	out := make([][]term, len(callers))
	for i, caller := range callers {
		var distinct []*cond
		var keys []string
		for j, from := range caller.pods {
			for _, c := range conds {
				c = c.bind(from)
				if key := c.String(); !slices.Contains(keys, key) {
					if keys, distinct = append(keys, key), append(distinct, c); len(keys) > 1 && j == 0 {
						im.noteShared(w)
					} else if len(keys) > 1 {
						im.noteShared(caller)
					}
				}
			}
		}
		key := strings.Join(keys, "")
		if _, done := solved[key]; !done {
			solved[key] = im.fit(allOf(distinct...).solve(true), w, p)
		}
		out[i] = solved[key]
	}
	return out
}

func (im *importer) noteShared(w *workload) {
	im.note(w.at, Narrowed, fmt.Sprintf("%s gets only the access that the following workloads have in common: %s", w.ref, strings.Join(w.owners(), ", ")),
		"these workloads share one identity in ztmesh but the policies treat them differently", "give each workload its own service account, and import again")
}

// draftsFor returns the grants for one port. terms[i] holds the requests that callers[i] may send. The
// other members of the population may send nothing.
func (im *importer) draftsFor(w *workload, p port, everyone *population, callers []*workload, terms [][]term) []*draft {
	var distinct []term
	holders := map[string][]*workload{}
	keys := map[*term]string{} // callers with equal conditions share one list of terms
	for i, caller := range callers {
		for j, t := range terms[i] {
			key, known := keys[&terms[i][j]]
			if !known {
				key = fmt.Sprint(t, t.origins)
				keys[&terms[i][j]] = key
			}
			if holders[key] == nil {
				distinct = append(distinct, t)
			}
			holders[key] = append(holders[key], caller)
		}
	}
	var out []*draft
	for _, t := range distinct {
		g := im.grant(t, w, p.protocol == protocolGRPC)
		if g == nil {
			continue
		}
		g.To.Services = []string{w.ref.Name}
		admitted := map[string]int{} // by namespace
		for i, caller := range callers {
			if slices.ContainsFunc(terms[i], func(own term) bool { return own.covers(t) }) {
				admitted[caller.ref.Namespace]++
			}
		}
		maps.DeleteFunc(admitted, func(ns string, n int) bool { return n < everyone.inNamespace[ns] })
		for _, from := range im.callers(w, holders[fmt.Sprint(t, t.origins)], admitted, len(admitted) == len(everyone.inNamespace)) {
			d := &draft{Grant: proto.CloneOf(g), callee: w, origins: t.origins, verifiers: t.verifiers}
			from.Users = d.From.Users
			d.From = from
			out = append(out, d)
		}
	}
	return out
}

// The callers method returns the `from` fields for a set of grants to the callee, one field per grant.
// Together, the grants admit every workload in the holders parameter. They may also admit the namespaces that
// are keys of the open parameter, or every workload if allOpen is true.
func (im *importer) callers(callee *workload, holders []*workload, open map[string]int, allOpen bool) []*ztv1.Caller {
	if allOpen && holders[len(holders)-1].ref == (spec.Ref{}) {
		return []*ztv1.Caller{{AnyWorkload: true}}
	}
	whole := map[string]bool{}
	for _, w := range holders {
		switch ns := w.ref.Namespace; {
		case w.ref.Name != "":
		case open[ns] > 0 && im.namespaces[ns].inhabited:
			whole[ns] = true
		default:
			im.note(callee.at, Narrowed, "grants to "+callee.ref.String()+" list only the existing callers, so future callers may be denied",
				`a grant cannot exclude specific callers, and it cannot list a namespace that has no workloads`, "add new callers to these grants as needed")
		}
	}
	var workloads []string
	for _, w := range holders {
		if w.ref.Name != "" && !whole[w.ref.Namespace] {
			workloads = append(workloads, strings.TrimPrefix(w.ref.String(), callee.ref.Namespace+"/"))
		}
	}
	var out []*ztv1.Caller
	for list := range slices.Chunk(slices.Sorted(maps.Keys(whole)), maxCallers) {
		out = append(out, &ztv1.Caller{Namespaces: list})
	}
	for list := range slices.Chunk(workloads, maxCallers) {
		out = append(out, &ztv1.Caller{Workloads: list})
	}
	return out
}

// The document method converts the draft to a Grant document. It chooses an unused name and adds that name to
// the given set of names in use.
func (d *draft) document(taken map[spec.Ref]bool) *spec.Document {
	callers := "any"
	if list := slices.Concat(d.From.Workloads, d.From.Namespaces); len(list) == 1 {
		callers = list[0]
	} else if len(list) > 1 {
		callers = list[0] + "-and-others"
	}
	ref := freeName(d.callee.ref.Namespace, d.callee.ref.Name+"-from-"+callers, func(r spec.Ref) bool { return taken[r] })
	taken[ref] = true
	d.Reason = phrase.Truncate("Imported from "+cmp.Or(strings.Join(d.origins, "; "), "the policies"), maxReason, "...")
	doc := newDocument(spec.KindGrant, ref)
	doc.Spec = &ztv1.Document_Grant{Grant: d.Grant}
	return doc
}
