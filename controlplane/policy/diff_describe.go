package policy

import (
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
)

// piece is a set of requests with its description.
type piece struct {
	Requests
	set mdd.Set
}

// describer produces short descriptions of request sets. Its within field holds the requests that a
// description must classify correctly. A description may include or exclude any other request, whichever is
// shorter.
type describer struct {
	*space
	within mdd.Set
}

func (d describer) piece(r Requests) piece { return piece{r, d.Intersect(d.requests(r), d.within)} }

// difference subtracts the other request sets from r and returns the remainder as disjoint pieces.
func (d describer) difference(r Requests, others []Requests) []piece {
	pieces := []piece{d.piece(r)}
	goal := pieces[0].set
	for _, o := range others {
		goal = d.Minus(goal, d.requests(o))
	}
	if goal == mdd.None {
		return nil
	}
	for _, o := range others {
		subtracted := d.requests(o)
		var left []piece
		for _, p := range pieces {
			left = append(left, d.subtract(p, o, subtracted)...)
		}
		pieces = slices.DeleteFunc(left, func(p piece) bool { return d.Intersect(p.set, goal) == mdd.None })
	}
	for i := range pieces {
		pieces[i].Requests = d.shorten(pieces[i])
	}
	return pieces
}

// subtract returns the requests that are in p but not in o. A request stays in the result if it does not
// match o.Where, or if it matches an entry of o.Except. The last parameter is the set that o describes.
func (d describer) subtract(p piece, o Requests, ofO mdd.Set) []piece {
	if d.Intersect(p.set, ofO) == mdd.None || !d.Spend(1+len(p.Except)) {
		return []piece{p}
	}
	matched := d.match(o.Where)
	out := []piece{{Requests{p.Where, append(slices.Clip(p.Except), o.Where)}, d.Minus(p.set, matched)}}
	rest := d.Intersect(p.set, matched)
	for i, x := range o.Except {
		if back := d.Intersect(rest, d.match(x)); back != mdd.None {
			out = append(out, piece{Requests{p.Where.with(slices.Concat(o.Where, x)...), slices.Concat(p.Except, o.Except[:i])}, back})
			rest = d.Minus(rest, back)
		}
	}
	return out
}

// shorten returns a minimal description of p, from which no exception, clause, or value can be dropped.
func (d describer) shorten(p piece) Requests {
	for {
		d.Spend(stepsOfJoin * (1 + len(p.Except)))
		before := p.key()
		p.Where = d.narrow(p.Where, p.set)
		p.Except = d.neededExcepts(p)
		for i, x := range p.Except {
			x = widen(x, func(wider Match) bool { return d.Intersect(d.match(wider), p.set) == mdd.None })
			p.Except[i] = d.narrow(x, d.Intersect(d.match(x), d.Intersect(d.match(p.Where), d.within)))
		}
		p.Except = joinExcepts(p.Except, d.slashes)
		excepted := d.anyOf(p.Except)
		paths := len(p.Where.of(FieldPath))
		p.Where = widen(p.Where, func(wider Match) bool {
			inFocus := d.focus == nil || len(wider.of(FieldPath)) == paths
			return inFocus && d.Intersect(d.Minus(d.match(wider), excepted), d.within) == p.set
		})
		if p.key() == before || d.Err() != nil {
			return foldConditions(p.Requests)
		}
	}
}

// widen tries to remove each clause from m. It keeps a removal if the callback accepts the result.
func widen(m Match, acceptable func(Match) bool) Match {
	for i := 0; i < len(m); i++ {
		if wider := m.without(i); acceptable(wider) {
			m, i = wider, i-1
		}
	}
	return m
}

// maxTried is the length of the longest list in which describer.narrow searches for redundant values.
const maxTried = 32

// narrow removes as many values as possible from the clauses of m. The result still matches every request in
// the given set.
func (d describer) narrow(m Match, needed mdd.Set) Match {
	m = slices.Clone(m)
	for i, c := range m {
		if c.Not || !c.isList() || len(c.Values) < 2 {
			continue
		}
		try := func(indexes []int) bool {
			ok := len(indexes) > 0 && d.Minus(needed, d.clause(c.pick(indexes))) == mdd.None
			if ok {
				m[i] = c.pick(indexes)
			}
			return ok
		}
		var all, used []int
		for j := range c.Values {
			if all = append(all, j); d.Intersect(needed, d.clause(c.pick([]int{j}))) != mdd.None {
				used = append(used, j)
			}
		}
		if !try(used) { // a path with an encoded slash may need two patterns to match
			used = all
		}
		for j := len(used) - 1; j >= 0 && len(used) <= maxTried; j-- {
			if fewer := slices.Concat(used[:j], used[j+1:]); try(fewer) {
				used = fewer
			}
		}
	}
	return m
}

// neededExcepts returns the exceptions of p, omitting those that the remaining exceptions already cover.
func (d describer) neededExcepts(p piece) []Match {
	later := make([]mdd.Set, len(p.Except)+1)
	for i, x := range slices.Backward(p.Except) {
		later[i] = d.Union(d.match(x), later[i+1])
	}
	var out []Match
	surplus := d.Minus(d.Intersect(d.match(p.Where), d.within), p.set)
	for i, x := range p.Except {
		if d.Minus(surplus, later[i+1]) != mdd.None {
			out, surplus = append(out, x), d.Minus(surplus, d.match(x))
		}
	}
	return out
}

// joinExcepts merges except entries that differ only in the values of one list, and sorts the result.
func joinExcepts(matches []Match, slashes bool) []Match {
	matches = joinAll(matches, slashes, func(m *Match) (*Match, string) { return m, "" }, func(*Match, Match) {})
	byKey := make(map[string]Match, len(matches))
	for _, m := range matches {
		byKey[m.key()] = m
	}
	matches = matches[:0:0]
	for _, key := range slices.Sorted(maps.Keys(byKey)) {
		matches = append(matches, byKey[key])
	}
	return matches
}

// joinAll shortens a list of items that each contain a Match. It repeatedly merges items that are identical
// except for the values of one clause. The first callback returns an item's Match and a key for the rest of
// the item. The second callback is called each time one item is merged into another.
//
// If paths may contain encoded slashes (the slashes parameter), joinAll does not merge lists of paths,
// because merging could add requests. A path with an encoded slash matches a list only if both its encoded
// and its decoded form do. If each form matched a different list, the path would match the merged list but
// neither original list.
func joinAll[T any](items []T, slashes bool, parts func(*T) (*Match, string), joined func(into *T, other T)) []T {
	for _, f := range fieldOrder {
		if f == FieldPath && slashes {
			continue
		}
		for nth, more := 0, len(items) > 1; more; nth++ {
			var fewer []T
			if fewer, more = joinBy(items, f, nth, parts, joined); len(fewer) < len(items) {
				return joinAll(fewer, slashes, parts, joined)
			}
		}
	}
	return items
}

// joinBy runs one pass of joinAll. The pass merges items that differ only in the values of their nth clause
// for field f. The found result reports whether any item has such a clause.
func joinBy[T any](items []T, f Field, nth int, parts func(*T) (*Match, string), joined func(into *T, other T)) (kept []T, found bool) {
	type list struct {
		item, clause int
		values       Clause
	}
	type remainder struct{ clauses, subject, rest string } // everything in an item except the list's values
	lists := map[remainder]*list{}
	for n, item := range items {
		m, rest := parts(&items[n])
		i := slices.IndexFunc(*m, func(c Clause) bool { return c.Field == f }) + nth
		has := i >= nth && i < len(*m) && (*m)[i].Field == f
		if found = found || has; !has || !(*m)[i].isList() || (*m)[i].Not {
			kept = append(kept, item)
			continue
		}
		c := (*m)[i]
		key := remainder{m.without(i).key(), c.subject(), rest}
		if l := lists[key]; l != nil {
			l.values.Values, l.values.parsed = append(l.values.Values, c.Values...), append(l.values.parsed, c.parsed...)
			joined(&kept[l.item], item)
			continue
		}
		c.Values, c.parsed = slices.Clip(c.Values), slices.Clip(c.parsed)
		lists[key], kept = &list{len(kept), i, c}, append(kept, item)
	}
	for _, l := range lists {
		m, _ := parts(&kept[l.item])
		*m = m.without(l.clause).with(l.values.sorted())
	}
	return kept, found
}

// foldConditions simplifies r. If an entry of r.Except consists of a single condition, the entry is removed
// and its negation is added to r.Where.
func foldConditions(r Requests) Requests {
	var out Requests
	var folded []Clause
	for _, x := range r.Except {
		if len(x) == 1 && (x[0].Field == FieldUpgrade || !x[0].NamesRequest()) {
			folded = append(folded, x[0].negated())
		} else {
			out.Except = append(out.Except, x)
		}
	}
	if out.Where = r.Where; folded != nil {
		out.Where = r.Where.with(folded...)
	}
	return out
}

// NamesRequest reports whether c tests the request's upgrade, method, or path. All other clauses are
// conditions.
func (c Clause) NamesRequest() bool {
	return slices.Index(fieldOrder, c.Field) <= slices.Index(fieldOrder, FieldEncodedSlash)
}
