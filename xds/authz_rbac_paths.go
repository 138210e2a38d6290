package xds

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"
)

// This file compiles the paths that a prefix tree cannot match: patterns, exceptions, and lists that many callers
// share.

// segmentState and tailState return the filter state keys that authz_path_normalization.lua sets for the segment trie.
// For the path /a/b/c, the values are:
//
//	s1 "=a"     s2 "=b"    the n-th segment, if it is not empty
//	t1 "=/b/c"  t2 "=/c"   everything after the first n segments
func (l *lowering) segmentState(n int) string { return l.pathKey + ".s" + strconv.Itoa(n) }

func (l *lowering) tailState(n int) string { return l.pathKey + ".t" + strconv.Itoa(n) }

const segmentPrefix = "="

// segmentNode is a node in the trie of Pattern paths. The trie contains only patterns that have a "*" before
// their last segment. Each segment up to the last "*" is one level of the trie. The rest of the pattern is
// compared as a single string.
type segmentNode struct {
	literal  map[string]*segmentNode
	wildcard *segmentNode          // the child for "*"
	exact    map[string]*methodSet // keyed by the remaining tail
	prefix   map[string]*methodSet
	rest     methodSet // matches any tail, as in "/a/*/**"
}

// descend returns the descendant of n for the given segments, creating nodes as needed.
func (n *segmentNode) descend(segments []string) *segmentNode {
	for _, s := range segments {
		switch {
		case s == "*":
			if n.wildcard == nil {
				n.wildcard = &segmentNode{}
			}
			n = n.wildcard
		default:
			if n.literal == nil {
				n.literal = map[string]*segmentNode{}
			}
			if n.literal[s] == nil {
				n.literal[s] = &segmentNode{}
			}
			n = n.literal[s]
		}
	}
	return n
}

func (n *segmentNode) add(r candidate, p pattern) {
	n = n.descend(p.segments)
	switch {
	case p.rest && p.tail == "":
		n.rest.add(r)
	case p.rest:
		methodsAt(&n.exact, segmentPrefix+p.tail).add(r)
		methodsAt(&n.prefix, segmentPrefix+p.tail+"/").add(r)
	default:
		methodsAt(&n.exact, segmentPrefix+p.tail).add(r)
	}
}

// The pattern type holds a path pattern that has been split after its last "*" segment.
type pattern struct {
	segments []string // segments up to and including the last "*"
	tail     string   // the remainder, such as "" or "/b/c"
	rest     bool     // anything may follow the tail
}

func newPattern(value string) pattern {
	var p pattern
	value, p.rest = strings.CutSuffix(value, "/**")
	segments := strings.Split(value, "/")[1:]
	n := len(segments)
	for n > 0 && segments[n-1] != "*" {
		n--
	}
	p.segments = segments[:n]
	if n < len(segments) {
		p.tail = "/" + strings.Join(segments[n:], "/")
	}
	return p
}

// The simple method converts p to a path kind that can be matched without the segment trie. The boolean
// result is false if the conversion is impossible, which happens when p has a "*" before its last segment.
func (p Path) simple() (Path, bool) {
	if p.Kind != Pattern {
		return p, true
	}
	if !slices.Contains(strings.Split(p.Value, "/"), "*") {
		if value, ok := strings.CutSuffix(p.Value, "/**"); ok {
			return Path{Value: cmp.Or(value, "/"), Kind: Rest}, true
		}
		return Path{Value: p.Value, Kind: Exact}, true
	}
	if value, ok := strings.CutSuffix(p.Value, "*"); ok && strings.HasSuffix(value, "/") && !slices.Contains(strings.Split(value, "/"), "*") {
		return Path{Value: value, Kind: OneSegment}, true
	}
	return Path{}, false
}

// The segments method compiles a trie node into a matcher. The matcher assumes that the first n path segments
// have already matched.
func (l *lowering) segments(s *segmentNode, n int) *onMatch {
	next := l.methods(&s.rest)
	next = l.b.byPrefix(l.b.filterStateInput(l.tailState(n)), l.methodMap(s.prefix), next)
	next = l.b.byExact(l.b.filterStateInput(l.tailState(n)), l.methodMap(s.exact), next)
	if s.wildcard != nil {
		next = l.b.byPrefix(l.b.filterStateInput(l.segmentState(n+1)), map[string]*onMatch{segmentPrefix: l.segments(s.wildcard, n+1)}, next)
	}
	literals := make(map[string]*onMatch, len(s.literal))
	for _, text := range slices.Sorted(maps.Keys(s.literal)) {
		literals[segmentPrefix+text] = l.segments(s.literal[text], n+1)
	}
	return l.b.byExact(l.b.filterStateInput(l.segmentState(n+1)), literals, next)
}

// plainPathExpr matches a plain path, which is a canonical path that contains no "%", ";" or "//". Rules with
// Except entries require a plain path, because servers disagree on the meaning of those sequences. A caller
// could otherwise use them to spell an excluded path in a way that the Except entry does not match.
const plainPathExpr = `/|(?:/[!-$&-.0-:<-~]+)+/?`

// exceptPredicates returns predicates that fail for any request that matches one of the given Except entries.
//
// The predicates are added to the rule's own conditions. Except entries are not compiled into branches of the
// path tree, because neither kind of branch would work. A branch that denies the excluded path would also
// deny requests that other rules allow. A branch without a result would fall back to a shorter prefix, where
// the same rule would allow the request.
func (l *lowering) exceptPredicates(list []Except) []*predicate {
	var all []*predicate
	if slices.ContainsFunc(list, func(e Except) bool { return e.Paths != nil }) {
		// Require a plain path (see plainPathExpr), so that a caller cannot evade an Except entry by spelling
		// the path differently. This also rules out encoded slashes, so the Except entries do not need a
		// second comparison against the path with its slashes decoded.
		all = append(all, l.b.matches(l.b.pathInput(), fullMatch(plainPathExpr)))
	}
	for _, e := range list {
		all = append(all, not(l.excepted(e)))
	}
	return all
}

// excepted returns a predicate that matches the requests that e excludes.
func (l *lowering) excepted(e Except) *predicate {
	var methods, paths, both []*predicate
	for _, m := range e.Methods {
		methods = append(methods, l.b.matches(l.b.headerInput(":method"), ignoringCase(equals(m))))
	}
	for _, p := range e.Paths {
		paths = append(paths, l.atOrBelow(p))
	}
	for _, list := range [][]*predicate{methods, paths} {
		if list != nil {
			both = append(both, anyOf(list...))
		}
	}
	return allOf(both...)
}

// atOrBelow returns a predicate that matches request paths at or below the given pattern, ignoring case. The
// request path must be plain (see plainPathExpr) and must start with the pattern's segments.
func (l *lowering) atOrBelow(pattern string) *predicate {
	segments := exceptSegments(pattern)
	if segments == nil {
		return anyOf(
			l.b.matches(l.b.pathInput(), ignoringCase(equals(pattern))),
			l.b.matches(l.b.pathInput(), ignoringCase(beginsWith(strings.TrimSuffix(pattern, "/")+"/"))),
		)
	}
	var all []*predicate
	for i, s := range segments {
		value := beginsWith(segmentPrefix)
		if s != "*" {
			value = ignoringCase(equals(segmentPrefix + s))
		}
		all = append(all, l.b.matches(l.b.filterStateInput(l.segmentState(i+1)), value))
	}
	return allOf(all...)
}

// exceptSegments splits an Except path into segments. It returns nil if the path has no "*" segment.
//
// The length of the result is the minimum number of request path segments that authz_path_normalization.lua must store.
// If the script stored fewer, the policy could not compare every segment, and the Except entry would fail to exclude
// the request.
func exceptSegments(pattern string) []string {
	if segments := strings.Split(pattern, "/")[1:]; slices.Contains(segments, "*") {
		return segments
	}
	return nil
}

// These thresholds decide when rules are grouped. Grouping helps when many callers share the same long list
// of paths. For a group, the policy checks the paths one by one and then looks up the caller. The matcher's
// size is then callers + paths instead of callers × paths.
//
// Envoy checks groups and their paths sequentially. Rules are therefore grouped only if grouping saves many
// entries, and the total number of grouped paths is limited.
const (
	minGroupSaving = 256 // minimum number of matcher entries that a group must save
	maxGroupTests  = 64  // maximum number of paths and methods across all groups
)

// ruleGroup contains rules with the same paths and methods.
type ruleGroup struct {
	key     string
	rules   []*Rule
	callers int
}

func (g *ruleGroup) paths() []Path { return g.rules[0].Paths }

func (g *ruleGroup) methods() []string { return g.rules[0].Methods }

func (g *ruleGroup) tests() int { return len(g.paths()) + len(g.methods()) }

// The saved method returns how many matcher entries are saved by compiling these rules as a group, compared
// with listing their paths and methods separately for each caller.
func (g *ruleGroup) saved() int {
	each := max(1, len(g.paths())) * max(1, len(g.methods()))
	return g.callers*each - g.callers - g.tests()
}

// splitGroups separates the rules that are worth grouping from the remaining rules. A group is worthwhile if
// it saves enough matcher entries.
func splitGroups(rules []*Rule) (groups []*ruleGroup, rest []*Rule) {
	groups = worthwhileGroups(rules)
	grouped := map[*Rule]bool{}
	for _, g := range groups {
		for _, r := range g.rules {
			grouped[r] = true
		}
	}
	for _, r := range rules {
		if !grouped[r] {
			rest = append(rest, r)
		}
	}
	return groups, rest
}

// worthwhileGroups returns the groups that save at least minGroupSaving entries and together stay within
// maxGroupTests.
func worthwhileGroups(rules []*Rule) []*ruleGroup {
	var groups []*ruleGroup
	byKey := map[string]*ruleGroup{}
	for _, r := range rules {
		key := r.groupKey()
		if key == "" {
			continue
		}
		g := byKey[key]
		if g == nil {
			g = &ruleGroup{key: key}
			byKey[key] = g
			groups = append(groups, g)
		}
		g.rules = append(g.rules, r)
		g.callers += len(r.Callers.IDs) + len(r.Callers.Prefixes)
	}
	slices.SortFunc(groups, func(a, b *ruleGroup) int {
		return cmp.Or(cmp.Compare(b.saved(), a.saved()), strings.Compare(a.key, b.key))
	})
	left := maxGroupTests
	return slices.DeleteFunc(groups, func(g *ruleGroup) bool {
		if g.saved() < minGroupSaving || g.tests() > left {
			return true
		}
		left -= g.tests()
		return false
	})
}

// groupKey returns a key for the paths and methods of a rule, or "" if the rule cannot be
// grouped.
func (r *Rule) groupKey() string {
	var key strings.Builder
	for _, p := range r.Paths {
		if p.Kind != Exact && p.Kind != Rest {
			return ""
		}
		key.WriteString(string(p.Kind) + " " + p.Value + "\n")
	}
	return key.String() + "\n" + strings.Join(r.Methods, " ")
}

// The group method compiles one rule group into a matcher. The matcher checks the paths and methods first,
// and then the caller.
func (l *lowering) group(g *ruleGroup) *fieldMatch {
	var predicates []*predicate
	if paths := g.paths(); paths != nil {
		var matchers []*predicate
		for _, p := range paths {
			matchers = append(matchers, l.path(p)...)
		}
		predicates = append(predicates, anyOf(matchers...))
	}
	if names := g.methods(); names != nil {
		var matchers []*predicate
		for _, m := range names {
			matchers = append(matchers, l.b.matches(l.b.headerInput(":method"), equals(m)))
		}
		predicates = append(predicates, anyOf(matchers...))
	}
	t := newCallerTree[leaf](l.b)
	for _, r := range g.rules {
		t.add(r.Callers, func(f *leaf) { f.add(candidate{Rule: r}) })
	}
	lowerLeaf := func(f *leaf) *onMatch { return l.leaf(f, nil) }
	return &fieldMatch{Predicate: allOf(predicates...), OnMatch: callerMatcher(l.b, t, lowerLeaf, nil)}
}

// The path method returns the predicates for a path of kind Exact or Rest. The path matches if at least one
// predicate is true.
func (l *lowering) path(p Path) []*predicate {
	is := l.b.matches(l.b.pathInput(), equals(p.Value))
	switch {
	case p.Kind == Exact:
		return []*predicate{is}
	case p.Value == "/":
		return []*predicate{l.b.matches(l.b.pathInput(), beginsWith("/"))}
	}
	return []*predicate{is, l.b.matches(l.b.pathInput(), beginsWith(p.Value+"/"))}
}
