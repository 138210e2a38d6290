package importer

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
)

const (
	// maxTerms is the maximum number of grants for one caller and port. A limit is needed because each deny
	// rule can double the number of grants.
	maxTerms = 256
	// maxValues is the largest list length that is valid for every list field of a grant.
	maxValues = 256
)

// The requests type is a set of requests, represented as a union of terms. Its notes explain why the set may
// contain fewer requests than the source policies allow.
type requests struct {
	terms     []term
	notes     []Note
	truncated bool
}

// term is an immutable set of requests that a single grant can express. A request is in the set if it
// satisfies every clause and, for each dimension in the values map, matches one of the listed values.
type term struct {
	values  map[dimension][]string // each list is sorted and nonempty
	clauses []clause
	// The verifiers field lists the identity providers whose JWTs the source policy accepts. If the field is
	// not nil, the term may become a grant only if the workload verifies JWTs and rejects those from all
	// other providers.
	verifiers []string
	origins   []string
}

// dimension is a request attribute that a grant matches against a list of values.
type dimension struct {
	field field
	name  string // a header name, or a claim path joined with claimSeparator
	kind  string // the claim's kind
	nth   int    // distinguishes between conditions on the same multivalued claim
}

type field int

const (
	methodField field = iota
	pathField
	sourceField
	headerField
	providerField
	subjectField
	claimField
)

var (
	byMethod   = dimension{field: methodField}
	byPath     = dimension{field: pathField}
	bySource   = dimension{field: sourceField}
	byProvider = dimension{field: providerField}
	bySubject  = dimension{field: subjectField}
)

// clause is a set of alternative conditions. A request satisfies the clause if any of the following is true:
//   - The request's method is not one of the listed methods.
//   - The request's path matches none of the listed paths.
//   - One of the CEL expressions is true.
//
// An empty list does not count as an alternative.
type clause struct {
	methods     []string
	paths       []pathMatch
	expressions []string
}

func (c clause) String() string { return fmt.Sprintf("%q%q%q", c.methods, c.paths, c.expressions) }

func only(t term) requests { return requests{terms: []term{t}} }

func having(d dimension, values ...string) requests {
	if len(values) == 0 {
		return requests{}
	}
	return only(term{values: map[dimension][]string{d: union(values, nil)}})
}

func meeting(c clause) requests { return only(term{clauses: []clause{c}}) }

// String returns a key that is equal for terms with the same conditions.
func (t term) String() string { return fmt.Sprintf("%#v%q%#v", t.values, t.clauses, t.verifiers) }

func (r requests) empty() bool { return len(r.terms) == 0 && len(r.notes) == 0 && !r.truncated }

func (r requests) intersect(o requests) requests {
	if r.empty() || o.empty() {
		return requests{}
	}
	out := requests{notes: slices.Concat(r.notes, o.notes), truncated: r.truncated || o.truncated}
	for _, a := range r.terms {
		for _, b := range o.terms {
			if t, ok := a.intersect(b); ok {
				out.addTerm(t)
			}
		}
	}
	return out
}

func (r *requests) add(o requests) {
	r.notes, r.truncated = append(r.notes, o.notes...), r.truncated || o.truncated
	for _, t := range o.terms {
		r.addTerm(t)
	}
}

func (r *requests) addTerm(t term) {
	if len(r.terms) == maxTerms {
		r.truncated = true
		return
	}
	for i, old := range r.terms {
		if merged, ok := old.merge(t); ok {
			r.terms[i] = merged
			return
		}
	}
	r.terms = append(r.terms, t)
}

// intersect returns the requests that are in both terms. ok is false if there are none.
func (t term) intersect(o term) (out term, ok bool) {
	out = term{values: map[dimension][]string{}, clauses: slices.Clone(t.clauses), verifiers: t.verifiers, origins: union(t.origins, o.origins)}
	maps.Copy(out.values, t.values)
	for _, d := range sortedDimensions(o.values) {
		if !restrict(out.values, d, o.values[d]) {
			return term{}, false
		}
	}
	for _, c := range o.clauses {
		out.clauses = addClause(out.clauses, c)
	}
	if o.verifiers != nil {
		out.verifiers = o.verifiers
		if t.verifiers != nil {
			out.verifiers = append([]string{}, common(t.verifiers, o.verifiers)...)
		}
	}
	return out, true
}

// restrict narrows dimension d to the values in list, and reports whether any request still matches.
func restrict(values map[dimension][]string, d dimension, list []string) bool {
	if d.field == claimField {
		for other := range values {
			if other.field == claimField && other.name == d.name && other.kind != d.kind {
				return false // a claim cannot have two types
			}
		}
		for d.kind != stringClaim && values[d] != nil && !slices.Equal(values[d], list) {
			d.nth++ // a multivalued claim can satisfy each condition with a different value
		}
	}
	switch old := values[d]; {
	case old == nil:
		values[d] = list
	case d == byPath:
		values[d] = pairwise(old, list, intersectPatterns)
	case d == bySource:
		values[d] = pairwise(old, list, intersectRanges)
	default:
		values[d] = common(old, list)
	}
	return len(values[d]) > 0
}

// addClause adds c to a list of clauses. If an existing clause differs from c only in its paths or only in
// its methods, the two clauses are merged.
func addClause(clauses []clause, c clause) []clause {
	for i, old := range clauses {
		switch {
		case old.String() == c.String():
		case !slices.Equal(old.expressions, c.expressions):
			continue
		case old.paths != nil && c.paths != nil && slices.Equal(old.methods, c.methods):
			clauses[i].paths = slices.Concat(old.paths, c.paths)
		case old.paths == nil && c.paths == nil && old.methods != nil && c.methods != nil:
			clauses[i].methods = union(old.methods, c.methods)
		default:
			continue
		}
		return clauses
	}
	return append(clauses, c)
}

// merge returns a single term for the union of t and o, and reports whether such a term exists.
func (t term) merge(o term) (term, bool) {
	if !slices.Equal(t.origins, o.origins) || (t.verifiers == nil) != (o.verifiers == nil) || !slices.Equal(t.verifiers, o.verifiers) ||
		len(t.values) != len(o.values) || len(t.clauses) != len(o.clauses) {
		return term{}, false
	}
	var differing []dimension
	for d, list := range t.values {
		if !slices.Equal(list, o.values[d]) {
			differing = append(differing, d)
		}
	}
	switch {
	case len(differing) > 1:
	case !slices.EqualFunc(t.clauses, o.clauses, clause.equal):
		if len(differing) == 0 && len(t.clauses) == 1 {
			c, ok := t.clauses[0].or(o.clauses[0])
			t.clauses = []clause{c}
			return t, ok
		}
	case len(differing) == 0:
		return t, true
	default:
		d := differing[0]
		t.values = maps.Clone(t.values)
		t.values[d] = union(t.values[d], o.values[d])
		return t, d != byProvider && o.values[d] != nil && len(t.values[d]) <= maxValues
	}
	return term{}, false
}

func (c clause) equal(o clause) bool {
	return slices.Equal(c.methods, o.methods) && slices.Equal(c.expressions, o.expressions) &&
		slices.EqualFunc(c.paths, o.paths, func(a, b pathMatch) bool { return a.match == b.match })
}

// The or method returns the disjunction of clauses c and o. It returns false if a single clause cannot
// express the disjunction.
func (c clause) or(o clause) (clause, bool) {
	ok := (c.methods == nil || o.methods == nil) && (c.paths == nil || o.paths == nil)
	return clause{slices.Concat(c.methods, o.methods), slices.Concat(c.paths, o.paths), union(c.expressions, o.expressions)}, ok
}

// covers reports whether t definitely includes every request in o.
func (t term) covers(o term) bool {
	for d, list := range t.values {
		if o.values[d] == nil || len(common(list, o.values[d])) < len(o.values[d]) {
			return false
		}
	}
	return (t.verifiers == nil || o.verifiers != nil && slices.Equal(t.verifiers, o.verifiers)) &&
		!slices.ContainsFunc(t.clauses, func(c clause) bool { return !slices.ContainsFunc(o.clauses, c.equal) })
}

func sortedDimensions(values map[dimension][]string) []dimension {
	return slices.SortedFunc(maps.Keys(values), func(a, b dimension) int {
		return cmp.Or(cmp.Compare(a.field, b.field), cmp.Compare(a.name, b.name), cmp.Compare(a.nth, b.nth))
	})
}

// union returns the sorted, deduplicated items of both lists, or nil if both are empty.
func union(a, b []string) []string {
	all := slices.Concat(a, b)
	slices.Sort(all)
	return slices.Compact(all)
}

// common returns the items of a that are also in b, or nil if there are none.
func common(a, b []string) []string {
	return filter(a, func(s string) bool { return slices.Contains(b, s) })
}

func filter[T any](items []T, keep func(T) bool) []T {
	var out []T
	for _, item := range items {
		if keep(item) {
			out = append(out, item)
		}
	}
	return out
}

// pairwise returns the nonempty intersections of each item of a with each item of b.
func pairwise(a, b []string, intersect func(x, y string) (string, bool)) []string {
	var out []string
	for _, x := range a {
		for _, y := range b {
			if both, ok := intersect(x, y); ok {
				out = append(out, both)
			}
		}
	}
	return union(out, nil)
}
