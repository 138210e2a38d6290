package xds

import (
	"maps"
	"slices"

	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	"google.golang.org/protobuf/proto"
)

// This file keeps the matchers of extreme rules within what a server can build and Envoy can parse.

// maxRuleEntries limits the number of comparisons into which the path tree may expand one rule for one caller.
const maxRuleEntries = 1 << 16

// oversized reports whether the path tree would repeat the rule's conditions too often. The tree has a copy of them for each
// combination of a path, a method and a claim's value.
func (r *Rule) oversized() bool {
	copies, values := max(1, len(r.Methods)), 1+len(r.Sources)
	for _, k := range r.claimKeys() {
		copies *= len(k.values)
	}
	for _, h := range r.Headers {
		values += len(h.Values)
	}
	for _, e := range r.Except {
		values += len(e.Methods) + len(e.Paths)
	}
	if r.Users != nil {
		for _, c := range r.Users.Claims {
			values += len(c.Values)
		}
	}
	return copies*values > 1 && max(1, len(r.Paths))*copies*values > maxRuleEntries
}

// oversizedRules returns a matcher that tests the methods and conditions of each rule once, and only then looks up the
// path. The next parameter is the fallback.
func (l *lowering) oversizedRules(rules []*Rule, next *onMatch) *onMatch {
	if len(rules) == 0 {
		return next
	}
	var fields []*fieldMatch
	for _, r := range rules {
		var all, methods []*predicate
		for _, m := range r.Methods {
			methods = append(methods, l.b.matches(l.b.headerInput(":method"), equals(m)))
		}
		if methods != nil {
			all = append(all, anyOf(methods...))
		}
		t := &pathTree{}
		t.add(r.onlyPaths())
		fields = append(fields, &fieldMatch{Predicate: allOf(append(all, l.conditions(r)...)...), OnMatch: l.paths(t)})
	}
	return asOnMatch(matcherList(next, fields...))
}

// Envoy rejects a message that is nested more than 100 levels deep. Each path segment up to the last wildcard takes at
// least five levels, and each fallback takes two.
const (
	maxMatcherDepth = 72 // leaves room for the predicates
	maxCallerDepth  = 48 // also leaves room for the lookup of the caller
	// The levels from one onMatch to the next.
	fallbackDepth, listDepth, mapDepth = 2, 4, 5
)

// withinDepth returns a filter whose matchers are not too deep for Envoy. It does not modify its argument.
func (b *builder) withinDepth(filter *httprbacv3.RBAC) *httprbacv3.RBAC {
	enforced, shadow := asOnMatch(filter.GetMatcher()), asOnMatch(filter.GetShadowMatcher())
	if max(depthOf(enforced), depthOf(shadow)) <= maxMatcherDepth {
		return filter
	}
	filter = proto.CloneOf(filter)
	for _, m := range []*onMatch{asOnMatch(filter.GetMatcher()), asOnMatch(filter.GetShadowMatcher())} {
		b.flattenBelow(m, maxMatcherDepth)
	}
	return filter
}

// eachBranch visits the results of a matcher in any order, with their distance in levels.
func eachBranch(m *onMatch, visit func(branch *onMatch, levels int)) {
	matcher := m.GetMatcher()
	for _, f := range matcher.GetMatcherList().GetMatchers() {
		visit(f.GetOnMatch(), listDepth)
	}
	for _, branch := range matcher.GetMatcherTree().GetExactMatchMap().GetMap() {
		visit(branch, mapDepth)
	}
	for _, branch := range matcher.GetMatcherTree().GetPrefixMatchMap().GetMap() {
		visit(branch, mapDepth)
	}
	if next := matcher.GetOnNoMatch(); next != nil {
		visit(next, fallbackDepth)
	}
}

func depthOf(m *onMatch) (depth int) {
	eachBranch(m, func(branch *onMatch, levels int) { depth = max(depth, levels+depthOf(branch)) })
	return depth
}

// flattenBelow replaces the parts of a matcher that would exceed the given depth with equivalent lists.
func (b *builder) flattenBelow(m *onMatch, room int) {
	switch {
	case depthOf(m) <= room:
	case room >= mapDepth+listDepth:
		eachBranch(m, func(branch *onMatch, levels int) { b.flattenBelow(branch, room-levels) })
	default:
		var next *onMatch
		var fields []*fieldMatch
		b.eachAction(m, nil, func(conditions []*predicate, action *onMatch) {
			if len(conditions) == 0 { // only the last fallback has none
				next = action
			} else {
				fields = append(fields, &fieldMatch{Predicate: allOf(conditions...), OnMatch: action})
			}
		})
		m.OnMatch = asOnMatch(matcherList(next, fields...)).OnMatch
	}
}

// eachAction visits the actions of a matcher in the order in which Envoy tries them, with the conditions that lead to each.
func (b *builder) eachAction(m *onMatch, conditions []*predicate, visit func([]*predicate, *onMatch)) {
	matcher := m.GetMatcher()
	if matcher == nil {
		if m != nil {
			visit(conditions, m)
		}
		return
	}
	follow := func(p *predicate, branch *onMatch) { b.eachAction(branch, append(slices.Clip(conditions), p), visit) }
	for _, f := range matcher.GetMatcherList().GetMatchers() {
		follow(f.GetPredicate(), f.GetOnMatch())
	}
	tree := matcher.GetMatcherTree()
	exact, prefixes := tree.GetExactMatchMap().GetMap(), tree.GetPrefixMatchMap().GetMap()
	for _, key := range slices.Sorted(maps.Keys(exact)) {
		follow(b.matches(tree.GetInput(), equals(key)), exact[key])
	}
	for _, key := range slices.Backward(slices.Sorted(maps.Keys(prefixes))) { // a key precedes its own prefixes
		follow(b.matches(tree.GetInput(), beginsWith(key)), prefixes[key])
	}
	b.eachAction(matcher.GetOnNoMatch(), conditions, visit)
}
