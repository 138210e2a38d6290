package xds

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
)

// The lowering type compiles rules into one xDS matcher. It caches each rule's action and predicates, because
// a rule appears in the matcher once for each combination of its callers, paths and methods.
type lowering struct {
	b          *builder
	pathKey    string                 // filter state key of the path to compare
	actions    map[string]*onMatch    // by grant
	predicates map[*Rule][]*predicate // by rule
}

func newLowering(b *builder) *lowering {
	return &lowering{b: b, pathKey: pathStateKey, actions: map[string]*onMatch{}, predicates: map[*Rule][]*predicate{}}
}

// lower compiles rules into a matcher that allows a request if at least one rule allows it, and denies all
// other requests. Callers, paths, methods and string claims are looked up in maps, so adding rules that
// differ in those fields does not increase the cost per request.
//
// For example, the rules
//
//	grant shop/a: web                       → GET /orders/**
//	grant shop/b: every workload of "shop"  → POST /orders
//	grant shop/c: web, as dept "ops"        → GET /users/*/mail
//
// become
//
//	caller = spiffe://td/ns/shop/sa/web
//	    path = /orders          method = GET    → ALLOW grant:shop/a
//	    path begins /orders/    method = GET    → ALLOW grant:shop/a
//	    first segment = users
//	        second segment exists
//	            rest = /mail    method = GET
//	                dept = ops  and is a string → ALLOW grant:shop/c
//	caller begins spiffe://td/ns/shop/sa/
//	    path = /orders          method = POST   → ALLOW grant:shop/b
//	otherwise                                   → DENY  default-deny
//
// If a subtree has no match, Envoy falls back to the next less specific one: the exact path, then prefixes
// from longest to shortest, then the caller's namespace, any caller, and finally default-deny. This keeps
// rules independent of each other. For example, shop/b allows web to POST /orders even though web has its own
// map entry. Each ALLOW is reached through the caller, path, method and conditions of a single rule, so
// combining rules never allows a request that no individual rule allows.
func (b *builder) lower(rules []Rule) *onMatch {
	l := newLowering(b)
	var flat []*Rule
	for i := range rules {
		flat = append(flat, &rules[i])
	}
	groups, flat := splitGroups(flat)
	next := l.callers(flat, b.action(ActionDefault, rbacv3.RBAC_DENY))
	fields := make([]*fieldMatch, 0, len(groups))
	for _, g := range groups {
		fields = append(fields, l.group(g))
	}
	if len(fields) == 0 {
		return next
	}
	return asOnMatch(matcherList(next, fields...))
}

// callerTree contains a subtree of type T for each caller.
type callerTree[T any] struct {
	workloadPrefixes []string
	exact            map[string]*T
	prefix           map[string]*T
}

func newCallerTree[T any](b *builder) *callerTree[T] {
	return &callerTree[T]{workloadPrefixes: b.workloadPrefixes(), exact: map[string]*T{}, prefix: map[string]*T{}}
}

// workloadPrefixes returns the SPIFFE ID prefixes of all workloads in the trust domain and its aliases.
// Callers.Any applies to an identity that has one of these prefixes and that matches workloadExpr.
func (b *builder) workloadPrefixes() []string {
	out := []string{namespacesPrefix(b.c.TrustDomain)}
	for _, td := range b.c.Aliases {
		out = append(out, namespacesPrefix(td))
	}
	return out
}

// workloadExpr matches workload identities in any trust domain. The expression omits the trust domain's name
// to stay short, because bootstrap configurations from earlier releases limit the length of regular
// expressions.
const workloadExpr = `spiffe://[^/]+/ns/[a-z0-9-]+/sa/[a-z0-9-]+`

func domainPrefix(td string) string { return "spiffe://" + td + "/" }

func namespacesPrefix(td string) string { return domainPrefix(td) + "ns/" }

// add calls f with the subtree for each caller in c, creating subtrees as needed.
func (t *callerTree[T]) add(c Callers, f func(*T)) {
	at := func(m map[string]*T, key string) {
		if m[key] == nil {
			m[key] = new(T)
		}
		f(m[key])
	}
	for _, id := range c.IDs {
		at(t.exact, id)
	}
	for _, p := range c.Prefixes {
		at(t.prefix, p)
	}
	for _, td := range c.Domains {
		at(t.prefix, domainPrefix(td))
	}
	if c.Any {
		for _, p := range t.workloadPrefixes {
			at(t.prefix, p)
		}
	}
}

// callerMatcher returns a matcher that tries the caller's exact identity, and then identity prefixes from
// longest to shortest. The next parameter is the fallback.
func callerMatcher[T any](b *builder, t *callerTree[T], lower func(*T) *onMatch, next *onMatch) *onMatch {
	lowered := func(m map[string]*T) map[string]*onMatch {
		out := make(map[string]*onMatch, len(m))
		for key, sub := range m {
			out[key] = lower(sub)
		}
		return out
	}
	prefix := lowered(t.prefix)
	for _, p := range t.workloadPrefixes {
		if sub := prefix[p]; sub != nil { // identities that are not workloads could have the same prefix
			is := b.matches(b.callerInput(), fullMatch(workloadExpr))
			prefix[p] = asOnMatch(matcherList(nil, &fieldMatch{Predicate: is, OnMatch: sub}))
		}
	}
	next = b.byPrefix(b.callerInput(), prefix, next)
	return b.byExact(b.callerInput(), lowered(t.exact), next)
}

// pathTree holds the rules of one caller, indexed by path.
type pathTree struct {
	exact      map[string]*methodSet
	prefix     map[string]*methodSet // Rest paths, which also match all subpaths
	oneSegment map[string]*methodSet // OneSegment paths, which match exactly one more segment
	segments   segmentNode           // Pattern paths, and rules that match any path
	oversized  []*Rule               // rules that are too large for the other fields
}

func (t *pathTree) add(rule *Rule) {
	if rule.oversized() {
		t.oversized = append(t.oversized, rule)
		return
	}
	if rule.Paths == nil {
		t.segments.rest.add(candidate{Rule: rule})
	}
	for _, p := range rule.Paths {
		r := candidate{Rule: rule}
		if p.Kind == UserPattern {
			r.userPath, p = p.Value, p.withoutClaims()
		}
		plain, ok := p.simple()
		if !ok {
			t.segments.add(r, newPattern(p.Value))
			continue
		}
		switch plain.Kind {
		case Exact:
			methodsAt(&t.exact, plain.Value).add(r)
		case Rest:
			if plain.Value == "/" {
				methodsAt(&t.prefix, "/").add(r)
				break
			}
			methodsAt(&t.exact, plain.Value).add(r)
			methodsAt(&t.prefix, plain.Value+"/").add(r)
		case OneSegment:
			methodsAt(&t.oneSegment, plain.Value).add(r)
		case Pattern, UserPattern:
		}
	}
}

// The paths method compiles a path tree into a matcher. The matcher tries the exact path first, then prefixes
// from longest to shortest, then patterns, and finally the rules that apply to every path.
func (l *lowering) paths(t *pathTree) *onMatch {
	prefix := l.methodMap(t.prefix)
	for _, p := range slices.Sorted(maps.Keys(t.oneSegment)) {
		one := &fieldMatch{
			Predicate: l.b.matches(l.b.filterStateInput(l.pathKey), fullMatch(oneSegmentExpr(p))),
			OnMatch:   l.methods(t.oneSegment[p]),
		}
		prefix[p] = asOnMatch(matcherList(prefix[p], one)) // fall back to the other rules with the same prefix
	}
	next := l.b.byPrefix(l.b.filterStateInput(l.pathKey), prefix, l.segments(&t.segments, 0))
	return l.oversizedRules(t.oversized, l.b.byExact(l.b.filterStateInput(l.pathKey), l.methodMap(t.exact), next))
}

// oneSegmentExpr returns a regular expression that matches paths with exactly one more segment than the given
// prefix. The expression excludes segments that a server could interpret as empty. It does not check the
// prefix itself, which the enclosing matcher has already matched.
func oneSegmentExpr(prefix string) string {
	return fmt.Sprintf(`(?:/[!-.0-~]+){%d}/[!-.0-:<-~][!-.0-~]*`, strings.Count(prefix, "/")-1)
}

// methodSet contains the rules for one path, by method.
type methodSet struct {
	named map[string]*leaf
	any   leaf
}

// methodsAt returns the method set for key, creating it if necessary.
func methodsAt(m *map[string]*methodSet, key string) *methodSet {
	if *m == nil {
		*m = map[string]*methodSet{}
	}
	if (*m)[key] == nil {
		(*m)[key] = &methodSet{}
	}
	return (*m)[key]
}

func (s *methodSet) add(r candidate) {
	if r.Methods == nil {
		s.any.add(r)
		return
	}
	for _, m := range r.Methods {
		if s.named == nil {
			s.named = map[string]*leaf{}
		}
		if s.named[m] == nil {
			s.named[m] = &leaf{}
		}
		s.named[m].add(r)
	}
}

func (l *lowering) methodMap(m map[string]*methodSet) map[string]*onMatch {
	out := make(map[string]*onMatch, len(m))
	for key, s := range m {
		out[key] = l.methods(s)
	}
	return out
}

// lowering.methods compiles a set of HTTP methods into a matcher. It returns nil if the set is empty.
func (l *lowering) methods(s *methodSet) *onMatch {
	named := make(map[string]*onMatch, len(s.named))
	for m, f := range s.named {
		named[m] = l.leaf(f, nil)
	}
	return l.b.byExact(l.b.headerInput(":method"), named, l.leaf(&s.any, nil))
}
