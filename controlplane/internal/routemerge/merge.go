// Package routemerge flattens the routes that share a host into one list in which the first match wins.
//
// The route with the most specific matching rule gets a request, and the first matching rule of that route handles it. The
// list has an entry for each path of each rule, sorted by specificity. An earlier rule of the same route that is less specific
// must still take its share of an entry's requests, so its intersection with the entry precedes the entry. A route that lists
// its most specific rules first needs no intersections.
package routemerge

import (
	"cmp"
	"math"
	"slices"
	"strings"

	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The limits on the routes of one host.
const (
	MaxRoutes      = 256
	maxSteps       = 20_000
	maxComparisons = 2_000_000
)

const preflightMethod = "OPTIONS"

// Route holds what the order depends on.
type Route struct {
	Rules   []Rule
	CORS    bool
	Derived *ztv1.DerivedFrom // nil for an ordinary route
}

// compareOrigins orders the routes of equally specific rules. Ordinary routes come first, and then the oldest objects.
func compareOrigins(a, b *ztv1.DerivedFrom) int {
	if a == b {
		return 0
	}
	seconds := func(d *ztv1.DerivedFrom) int64 {
		switch {
		case d == nil:
			return math.MinInt64
		case d.GetCreated() == nil:
			return math.MaxInt64
		}
		return d.GetCreated().GetSeconds()
	}
	return cmp.Or(cmp.Compare(seconds(a), seconds(b)), cmp.Compare(a.GetCreated().GetNanos(), b.GetCreated().GetNanos()),
		cmp.Compare(a.GetNamespace()+"/"+a.GetName(), b.GetNamespace()+"/"+b.GetName()))
}

// Rule is the match of a rule.
type Rule struct {
	Paths          []string // at least one; "*" matches a segment, and a final "**" matches the rest
	Methods        []string // nil matches all
	Headers, Query int      // the numbers of conditions
}

func (r *Rule) hasMethod(method string) bool {
	return r.Methods == nil || slices.Contains(r.Methods, method)
}

// Entry is one path of one rule. All of its fields are positions.
type Entry struct {
	Route, Rule, Path int
}

// Step is an element of the flattened list.
type Step struct {
	// Entry handles the requests. It is zero, apart from the route, in the last step of a host with a CORS policy, which
	// matches all preflights.
	Entry
	Kind Kind
	// Within is the entry that a request must also match if the Kind is Intersection or ForwardedPreflight.
	Within Entry
}

// Kind specifies which requests a Step matches.
type Kind uint8

// The kinds of Step. A preflight belongs to an entry if the entry matches either the preflight or its requested method.
const (
	Whole              Kind = iota // the requests of the entry
	Intersection                   // those that also match Within
	ForwardedPreflight             // those that are preflights for Within, whose route has no CORS policy
	Preflight                      // the preflights for the entry, to which the gateway responds itself
	OtherPreflights                // the remaining preflights
)

// entry is an Entry with its specificity.
type entry struct {
	Entry
	match    *Rule
	segments []string // without "**"
	rest     bool     // the path ends in "**"
	prefix   int      // the number of segments before the first wildcard
	literals int      // the number of segments that are not wildcards
	rank     int      // the position in Order.entries
}

func newEntry(at Entry, match *Rule) *entry {
	path, rest := strings.CutSuffix(match.Paths[at.Path], "/**")
	e := &entry{Entry: at, match: match, segments: strings.Split(path, "/")[1:], rest: rest}
	for i, s := range e.segments {
		if s != "*" {
			if e.literals++; e.prefix == i {
				e.prefix++
			}
		}
	}
	return e
}

// specificity returns numbers that are greater for a more specific entry, in the order of their significance.
func (e *entry) specificity() [8]int {
	count := func(b bool) int {
		if b {
			return 1
		}
		return 0
	}
	return [...]int{
		count(!e.rest && e.prefix == len(e.segments)), e.prefix, len(e.segments), e.literals, count(!e.rest),
		count(e.match.Methods != nil), e.match.Headers, e.match.Query,
	}
}

// overlaps reports whether a path may match both entries.
func (e *entry) overlaps(o *entry) bool {
	for i := range min(len(e.segments), len(o.segments)) {
		if a, b := e.segments[i], o.segments[i]; a != b && a != "*" && b != "*" {
			return false
		}
	}
	return len(e.segments) == len(o.segments) || len(e.segments) < len(o.segments) && e.rest || len(e.segments) > len(o.segments) && o.rest
}

// prefixTree finds entries by the segments that precede their first wildcard.
type prefixTree struct {
	next    map[string]*prefixTree
	entries []*entry
}

func (t *prefixTree) add(e *entry) {
	for _, s := range e.segments[:e.prefix] {
		if t.next == nil {
			t.next = map[string]*prefixTree{}
		}
		if t.next[s] == nil {
			t.next[s] = &prefixTree{}
		}
		t = t.next[s]
	}
	t.entries = append(t.entries, e)
}

// Order holds the entries of the routes on a host.
type Order struct {
	routes      []Route
	entries     []*entry     // the most specific comes first
	byRoute     []prefixTree // for intersections
	all         prefixTree
	comparisons int
}

// New sorts the entries of routes by fallback level, specificity and origin. If those are equal, the earlier route comes first.
func New(routes []Route) *Order {
	o := &Order{routes: routes, byRoute: make([]prefixTree, len(routes))}
	for i, route := range routes {
		for j := range route.Rules {
			for k := range route.Rules[j].Paths {
				o.entries = append(o.entries, newEntry(Entry{i, j, k}, &route.Rules[j]))
			}
		}
	}
	slices.SortStableFunc(o.entries, func(a, b *entry) int {
		first, second := a.specificity(), b.specificity()
		x, y := routes[a.Route].Derived, routes[b.Route].Derived
		return cmp.Or(cmp.Compare(x.GetFallback(), y.GetFallback()), slices.Compare(second[:], first[:]), compareOrigins(x, y))
	})
	for i, e := range o.entries {
		e.rank = i
		o.byRoute[e.Route].add(e)
		o.all.add(e)
	}
	return o
}

// overlapping returns the entries of a tree that may share a path with e and that keep accepts, sorted by their rules. It
// omits those with a longer prefix than e, which are more specific.
func (o *Order) overlapping(t *prefixTree, e *entry, keep func(*entry) bool) (out []*entry) {
	for depth := 0; t != nil && o.comparisons <= maxComparisons; depth++ {
		o.comparisons += len(t.entries)
		for _, other := range t.entries {
			if keep(other) && e.overlaps(other) {
				out = append(out, other)
			}
		}
		if depth == e.prefix {
			break
		}
		t = t.next[e.segments[depth]]
	}
	slices.SortFunc(out, func(a, b *entry) int { return cmp.Or(a.Rule-b.Rule, a.rank-b.rank) })
	return out
}

// Flatten returns the list in which the first match wins. It returns false if the routes are too large.
func (o *Order) Flatten() (steps []Step, ok bool) {
	withCORS := slices.IndexFunc(o.routes, func(r Route) bool { return r.CORS })
	for _, e := range o.entries {
		intersect := func(kind Kind, keep func(other *entry) bool) {
			for _, other := range o.overlapping(&o.byRoute[e.Route], e, func(other *entry) bool { return other.rank > e.rank && keep(other) }) {
				steps = append(steps, Step{other.Entry, kind, e.Entry})
			}
		}
		switch {
		case o.routes[e.Route].CORS:
			steps = append(steps, Step{Entry: e.Entry, Kind: Preflight})
		case withCORS >= 0 && !e.match.hasMethod(preflightMethod): // another route's policy must not allow the entry's requests
			intersect(ForwardedPreflight, func(other *entry) bool { return other.match.hasMethod(preflightMethod) })
			steps = append(steps, Step{Entry: e.Entry, Kind: Preflight})
		}
		intersect(Intersection, func(other *entry) bool {
			return other.Rule < e.Rule && (other.match.Methods == nil || slices.ContainsFunc(other.match.Methods, e.match.hasMethod))
		})
		if steps = append(steps, Step{Entry: e.Entry}); len(steps) > maxSteps || o.comparisons > maxComparisons {
			return nil, false
		}
	}
	if withCORS >= 0 {
		steps = append(steps, Step{Entry: Entry{Route: withCORS}, Kind: OtherPreflights})
	}
	return steps, len(o.routes) <= MaxRoutes
}

// Handler returns the entry that handles a request with neither headers nor a query. It returns false if there is none, and
// once the routes have proved too large.
func (o *Order) Handler(method, path string) (Entry, bool) {
	request := &entry{segments: strings.Split(path, "/")[1:]}
	request.prefix = len(request.segments)
	matching := o.overlapping(&o.all, request, func(e *entry) bool {
		for i, s := range e.segments {
			if s == "*" && i < len(request.segments) && request.segments[i] == "" {
				return false
			}
		}
		return e.match.hasMethod(method) && e.match.Headers+e.match.Query == 0
	})
	if matching == nil || o.comparisons > maxComparisons {
		return Entry{}, false
	}
	winner := slices.MinFunc(matching, func(a, b *entry) int { return a.rank - b.rank })
	return matching[slices.IndexFunc(matching, func(e *entry) bool { return e.Route == winner.Route })].Entry, true
}
