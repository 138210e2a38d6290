package policy

import (
	"slices"
	"sort"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// Callers is a set of callers, defined as the union of its fields. The lists are sorted and contain no
// duplicates. The zero value is the empty set.
type Callers struct {
	Workloads  []spec.Ref // matched under the trust domain and all of its aliases
	Namespaces []string   // every workload in these namespaces
	Any        bool       // every workload in the trust domain
	IDs        []string   // SPIFFE IDs in federated trust domains
	Domains    []string   // every identity in these trust domains; used only in Blocks
	// Gateways lists EdgeGateways. In a rule, no other field matches a gateway. In a Block, this field is empty, and the
	// other fields match gateways like workloads.
	Gateways []spec.Ref
}

// contains reports whether p is in c, regardless of whether p is declared.
func (c Callers) contains(p principal) bool {
	if p.gateway {
		return slices.Contains(c.Gateways, p.workload)
	}
	if _, found := slices.BinarySearch(c.Domains, p.domain); found {
		return true
	}
	if !p.isWorkload() {
		_, found := slices.BinarySearch(c.IDs, p.id)
		return found
	}
	if c.Any {
		return true
	}
	if _, found := slices.BinarySearch(c.Namespaces, p.workload.Namespace); found {
		return true
	}
	if len(c.Workloads) <= 4 { // testing for equality is cheaper than ordering
		return slices.Contains(c.Workloads, p.workload)
	}
	_, found := slices.BinarySearchFunc(c.Workloads, p.workload, spec.Ref.Compare)
	return found
}

func (c Callers) empty() bool {
	return !c.Any && len(c.Namespaces) == 0 && len(c.Workloads) == 0 && len(c.IDs) == 0 && len(c.Domains) == 0 && len(c.Gateways) == 0
}

// union returns the callers that are in c or o.
func (c Callers) union(o Callers) Callers {
	return Callers{
		Any:        c.Any || o.Any,
		Workloads:  sortedRefs(slices.Concat(c.Workloads, o.Workloads)),
		Namespaces: sortedSet(slices.Concat(c.Namespaces, o.Namespaces)),
		IDs:        sortedSet(slices.Concat(c.IDs, o.IDs)),
		Domains:    sortedSet(slices.Concat(c.Domains, o.Domains)),
		Gateways:   sortedRefs(slices.Concat(c.Gateways, o.Gateways)),
	}
}

// intersect returns the callers that are in both c and o. The Domains field must be empty in both sets.
func (c Callers) intersect(o Callers) Callers {
	out := Callers{Any: c.Any && o.Any, IDs: intersection(c.IDs, o.IDs)}
	for _, g := range c.Gateways {
		if slices.Contains(o.Gateways, g) {
			out.Gateways = append(out.Gateways, g)
		}
	}
	switch {
	case c.Any:
		out.Namespaces, out.Workloads = o.Namespaces, o.Workloads
	case o.Any:
		out.Namespaces, out.Workloads = c.Namespaces, c.Workloads
	default:
		out.Namespaces = intersection(c.Namespaces, o.Namespaces)
		for _, side := range [2][2]Callers{{c, o}, {o, c}} {
			for _, w := range side[0].Workloads {
				if side[1].contains(principal{workload: w}) {
					out.Workloads = append(out.Workloads, w)
				}
			}
		}
		out.Workloads = sortedRefs(out.Workloads)
	}
	return out
}

// overlaps reports whether c and o may have a caller in common. The domains parameter lists the mesh's trust
// domain and its aliases.
func (c Callers) overlaps(o Callers, domains []string) bool {
	if c.Any && (o.Any || len(o.Namespaces) > 0 || len(o.Workloads) > 0) || o.Any && (len(c.Namespaces) > 0 || len(c.Workloads) > 0) {
		return true
	}
	if len(c.Namespaces) > 0 && len(o.Namespaces) > 0 && intersection(c.Namespaces, o.Namespaces) != nil || intersection(c.IDs, o.IDs) != nil {
		return true
	}
	if c.containsAny(o.Workloads) || o.containsAny(c.Workloads) {
		return true
	}
	for _, side := range [2][2]Callers{{c, o}, {o, c}} {
		for _, d := range side[0].Domains {
			of := side[1]
			if _, same := slices.BinarySearch(of.Domains, d); same {
				return true
			}
			if slices.Contains(domains, d) && (of.Any || len(of.Namespaces) > 0 || len(of.Workloads) > 0) {
				return true
			}
			if slices.ContainsFunc(of.IDs, func(id string) bool { return strings.HasPrefix(id, "spiffe://"+d+"/") }) {
				return true
			}
		}
	}
	return false
}

func (c Callers) containsAny(list []spec.Ref) bool {
	return slices.ContainsFunc(list, func(w spec.Ref) bool { return c.contains(principal{workload: w}) })
}

// String describes c using the terms of a grant, such as "shop/web, shop/admin".
func (c Callers) String() string {
	if c.Any {
		return "any workload"
	}
	var parts []string
	if len(c.Namespaces) > 0 {
		parts = append(parts, "namespaces "+shortList(c.Namespaces))
	}
	if len(c.Gateways) > 0 {
		parts = append(parts, "gateways "+shortList(stringsOf(c.Gateways, spec.Ref.String)))
	}
	if len(c.Domains) > 0 {
		parts = append(parts, "trust domains "+shortList(c.Domains))
	}
	if names := append(stringsOf(c.Workloads, spec.Ref.String), c.IDs...); len(names) > 0 {
		parts = append(parts, shortList(names))
	}
	if parts == nil {
		return "nobody"
	}
	return strings.Join(parts, ", ")
}

// callerSpec is a set of callers as written in a document. Its Segment names and trust domain aliases are
// unresolved, because resolving them requires other documents.
type callerSpec struct {
	Callers           // IDs may belong to aliases or to unknown trust domains
	segments []string // sorted
}

// newCallerSpec parses a Caller. The Caller must set exactly one field. Otherwise, it matches no one.
func newCallerSpec(trustDomain, namespace string, from *ztv1.Caller) callerSpec {
	var n callerSpec
	fields := 0
	for _, is := range []bool{
		from.GetAnyWorkload(), len(from.GetNamespaces()) > 0, len(from.GetWorkloads()) > 0,
		len(from.GetSegments()) > 0, len(from.GetSpiffeIds()) > 0, len(from.GetGateways()) > 0,
	} {
		if is {
			fields++
		}
	}
	if fields != 1 {
		return callerSpec{}
	}
	n.Any = from.GetAnyWorkload()
	n.Namespaces = sortedSet(from.GetNamespaces())
	n.Workloads = references(from.GetWorkloads(), namespace)
	n.Gateways = gatewayReferences(from.GetGateways(), namespace)
	n.segments = sortedSet(from.GetSegments())
	n.addIDs(trustDomain, from.GetSpiffeIds())
	return n
}

// addIDs adds SPIFFE IDs. IDs in the mesh's own trust domain are added as workloads.
func (n *callerSpec) addIDs(trustDomain string, ids []string) {
	for _, id := range ids {
		if ref, ok := parseID(trustDomain, id); ok {
			n.Workloads = append(n.Workloads, ref)
		} else {
			n.IDs = append(n.IDs, id)
		}
	}
	n.Workloads, n.IDs = sortedRefs(n.Workloads), sortedSet(n.IDs)
}

// resolveCallers resolves the segments and SPIFFE IDs of n against this spec.
func (ix *Index) resolveCallers(n callerSpec) Callers {
	if n.segments == nil && n.IDs == nil {
		return n.Callers
	}
	c := n.Callers
	c.IDs = nil
	for _, id := range n.IDs {
		p, ok := ix.principal(id)
		switch {
		case !ok: // skip the ID, because the mesh would reject any certificate that has it
		case p.isWorkload():
			c.Workloads = append(slices.Clip(c.Workloads), p.workload)
		default:
			c.IDs = append(c.IDs, id)
		}
	}
	c.Workloads = sortedRefs(slices.Clone(c.Workloads))
	for _, name := range n.segments {
		c = c.union(ix.segments.members[name])
	}
	return c
}

// expand returns the individual identities in c, sorted. The result contains only declared workloads, gateways
// and identities in federated trust domains.
func (ix *Index) expand(c Callers) []principal {
	var out []principal
	add := func(w *Workload) bool {
		out = append(out, principal{workload: w.Ref, domain: ix.trustDomain})
		return true
	}
	if c.Any {
		walk(ix.workloads, nil, add)
	} else {
		for _, ns := range c.Namespaces {
			walk(ix.workloads, []byte(ns+"\x00"), add)
		}
		for _, ref := range c.Workloads {
			if w, ok := ix.caller(ref); ok {
				add(w)
			}
		}
	}
	for _, ref := range c.Gateways {
		if p := ix.principalOf(ref); p.gateway {
			out = append(out, p)
		}
	}
	for _, id := range c.IDs {
		if p, ok := ix.principal(id); ok {
			out = append(out, p)
		}
	}
	slices.SortFunc(out, principal.compare)
	return slices.Compact(out)
}

// principal is a verified identity. A workload has one principal in the mesh's trust domain and one in each
// trust domain alias. These principals differ only in their domain.
type principal struct {
	workload spec.Ref // zero for an identity in a federated trust domain
	domain   string
	id       string // the SPIFFE ID of a federated identity; otherwise empty
	gateway  bool   // the workload field names an EdgeGateway
}

// isWorkload reports whether p belongs to the mesh, which is true for a gateway too.
func (p principal) isWorkload() bool { return p.id == "" }

// asMember returns p as Blocks and Segments see it. They do not distinguish gateways from workloads.
func (p principal) asMember() principal {
	p.gateway = false
	return p
}

// principalOf returns the principal of a workload or a gateway in the mesh's trust domain.
func (ix *Index) principalOf(ref spec.Ref) principal {
	return principal{workload: ref, domain: ix.trustDomain, gateway: ix.IsGateway(ref)}
}

// String returns the workload's name, or the SPIFFE ID of a federated identity.
func (p principal) String() string {
	if p.isWorkload() {
		return p.workload.String()
	}
	return p.id
}

func (p principal) compare(o principal) int {
	if c := p.workload.Compare(o.workload); c != 0 {
		return c
	}
	if c := strings.Compare(p.domain, o.domain); c != 0 {
		return c
	}
	if c := compareBool(p.gateway, o.gateway); c != 0 {
		return c
	}
	return strings.Compare(p.id, o.id)
}

// The principal method parses the SPIFFE ID of a certificate. It returns false if the mesh does not accept
// the ID's trust domain. It also returns false for an ID in the mesh's own trust domain that does not name a
// workload.
func (ix *Index) principal(id string) (principal, bool) {
	domain, ok := domainOf(id)
	if !ok {
		return principal{}, false
	}
	t := ix.trust()
	if domain == ix.trustDomain || slices.Contains(t.Aliases, domain) {
		ref, ok := parseID(domain, id)
		return principal{workload: ref, domain: domain, gateway: ok && ix.IsGateway(ref)}, ok
	}
	_, federated := slices.BinarySearch(t.Federated, domain)
	return principal{domain: domain, id: id}, federated
}

// WorkloadOf returns the workload that a SPIFFE ID identifies in the trust domain or one of its aliases. The
// workload does not have to be declared.
func (ix *Index) WorkloadOf(id string) (spec.Ref, bool) {
	p, ok := ix.principal(id)
	return p.workload, ok && p.isWorkload()
}

// ids returns the SPIFFE IDs that p may have in its certificates.
func (ix *Index) ids(p principal) []string {
	if !p.isWorkload() {
		return []string{p.id}
	}
	ids := []string{ID(ix.trustDomain, p.workload)}
	for _, alias := range ix.trust().Aliases {
		ids = append(ids, ID(alias, p.workload))
	}
	return ids
}

// domainOf returns the trust domain of a SPIFFE ID, or false if the ID is not in canonical form (SPIFFE-ID,
// section 2).
func domainOf(id string) (string, bool) {
	rest, ok := strings.CutPrefix(id, "spiffe://")
	if !ok || len(id) > 2048 {
		return "", false
	}
	domain, path, ok := strings.Cut(rest, "/")
	if !ok || domain == "" || strings.Trim(domain, "abcdefghijklmnopqrstuvwxyz0123456789-._") != "" {
		return "", false
	}
	for segment := range strings.SplitSeq(path, "/") {
		if segment == "" || segment == "." || segment == ".." {
			return "", false
		}
		for i := range len(segment) {
			if c := segment[i]; !unreserved(c) || c == '~' {
				return "", false
			}
		}
	}
	return domain, true
}

// The declared method reports whether p is a declared workload, a gateway or a federated identity. No other
// identity can connect.
func (ix *Index) declared(p principal) bool {
	if !p.isWorkload() {
		return true
	}
	if p.gateway {
		return ix.IsGateway(p.workload)
	}
	_, ok := ix.caller(p.workload)
	return ok
}

// workloadIDsAfter returns the value of Index.workloadIDs for the index that a change to ix produces. The result
// is the list of ix itself unless the change adds or removes a workload.
func (ix *Index) workloadIDsAfter(next *Index, puts []*spec.Document, deletes []spec.Key) []string {
	if next.workloads == ix.workloads {
		return ix.workloadIDs
	}
	var added []string
	removed := map[string]bool{}
	note := func(ref spec.Ref) {
		before, was := ix.caller(ref)
		after, is := next.caller(ref)
		switch {
		case is && !was:
			added = append(added, after.ID)
		case was && !is:
			removed[before.ID] = true
		}
	}
	for _, d := range puts {
		if d.GetKind() == spec.KindWorkload || d.GetWorkload() != nil {
			note(d.Ref())
		}
	}
	for _, k := range deletes {
		note(spec.Ref{Namespace: k.Namespace, Name: k.Name})
	}
	if len(added) == 0 && len(removed) == 0 {
		return ix.workloadIDs
	}
	ids := slices.DeleteFunc(slices.Concat(ix.workloadIDs, added), func(id string) bool { return removed[id] })
	slices.Sort(ids)
	return slices.Clip(slices.Compact(ids))
}

// workloadIDsIn returns the part of Index.workloadIDs that belongs to a namespace.
func (ix *Index) workloadIDsIn(namespace string) []string {
	prefix := IDPrefix(ix.trustDomain, namespace)
	first, _ := slices.BinarySearch(ix.workloadIDs, prefix)
	ids := ix.workloadIDs[first:]
	return slices.Clip(ids[:sort.Search(len(ids), func(i int) bool { return !strings.HasPrefix(ids[i], prefix) })])
}

// SplitCallers returns the same gate as Callers, in two parts. The first part holds the workloads that the rules allow
// through anyWorkload or through a namespace. It has only their IDs in the mesh's trust domain, each of which also stands
// for the IDs under the aliases. Many ports share that list, so it must not be modified. The second part holds the
// remaining IDs, sorted.
//
// If the first part would have fewer than the given number of workloads, it is nil, and the second part is the whole gate.
func (ix *Index) SplitCallers(rules []Rule, atLeast int) (shared, listed []string) {
	var wide Callers
	for i := range rules {
		wide.Any = wide.Any || rules[i].Callers.Any
		wide.Namespaces = append(wide.Namespaces, rules[i].Callers.Namespaces...)
	}
	wide.Namespaces = sortedSet(wide.Namespaces)
	if shared = ix.workloadIDsOf(wide); len(shared) < atLeast {
		return nil, ix.Callers(rules)
	}
	var rest Callers
	for i := range rules {
		c := &rules[i].Callers
		for _, w := range c.Workloads {
			if !wide.contains(principal{workload: w}) {
				rest.Workloads = append(rest.Workloads, w)
			}
		}
		rest.IDs, rest.Gateways = append(rest.IDs, c.IDs...), append(rest.Gateways, c.Gateways...)
	}
	return shared, ix.Callers([]Rule{{Callers: rest}})
}

// workloadIDsOf returns the IDs of the workloads that the Any and Namespaces fields of c select.
func (ix *Index) workloadIDsOf(c Callers) []string {
	switch {
	case c.Any:
		return ix.workloadIDs
	case len(c.Namespaces) == 1:
		// A small part is copied below, because a cached configuration would otherwise retain the whole list.
		if ids := ix.workloadIDsIn(c.Namespaces[0]); 2*len(ids) >= len(ix.workloadIDs) {
			return ids
		}
	}
	parts := make([][]string, len(c.Namespaces))
	for i, ns := range c.Namespaces {
		parts[i] = ix.workloadIDsIn(ns)
	}
	return slices.Concat(parts...)
}
