package xds

import (
	"encoding/binary"
	"fmt"
	"maps"
	"slices"
	"strings"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	"google.golang.org/protobuf/proto"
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
func (b *builder) lower(rules []Rule, deny *onMatch) *onMatch {
	return newLowering(b).rules(rules, deny)
}

// The rules method is like lower, but uses the actions that l already has.
func (l *lowering) rules(rules []Rule, deny *onMatch) *onMatch {
	var flat []*Rule
	for i := range rules {
		flat = append(flat, &rules[i])
	}
	groups, flat := splitGroups(flat)
	next := l.callers(flat, deny)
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
	} else {
		t.nest(rule)
	}
}

// nest adds a rule whose methods and conditions follow each of its paths.
func (t *pathTree) nest(rule *Rule) {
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

// callers returns a matcher that looks up the caller and then applies that caller's rules. The next parameter is the
// fallback.
//
// The callers of a grant usually have the same rules. A builder with a Cache builds, validates and encodes their matcher
// only once. A builder without a Cache builds a matcher for each caller, so that TestCache compares the two results.
func (l *lowering) callers(rules []*Rule, next *onMatch) *onMatch {
	t := newCallerTree[callerRules](l.b)
	for i, r := range rules {
		t.add(r.Callers, func(c *callerRules) {
			c.rules, c.key = append(c.rules, r), binary.AppendUvarint(c.key, uint64(i))
		})
	}
	// The Cache identifies a matcher by its rules alone, so it must never see one that also depends on the lowering.
	customized := len(l.actions) > 0 || l.pathKey != pathStateKey
	shared := map[string]*onMatch{}
	return callerMatcher(l.b, t, func(c *callerRules) *onMatch {
		switch {
		case l.b.cache == nil:
			return l.pathsOf(c.rules)
		case shared[string(c.key)] != nil:
		case customized:
			shared[string(c.key)] = encodedMatch(l.pathsOf(c.rules))
		default:
			shared[string(c.key)] = l.encodedPathsOf(c.rules)
		}
		return shared[string(c.key)]
	}, next)
}

// pathsOf returns the matcher for the rules of one caller.
func (l *lowering) pathsOf(rules []*Rule) *onMatch {
	var paths pathTree
	for _, r := range rules {
		paths.add(r)
	}
	m := l.paths(&paths)
	l.b.flattenBelow(m, maxCallerDepth) // withinDepth cannot look into an encoded matcher
	return m
}

// encodedPathsOf is like pathsOf, but returns an encoded matcher. The matcher is cached, because a wide grant has the
// same rules at every port, and a change to a policy leaves the rules of most callers unchanged.
func (l *lowering) encodedPathsOf(rules []*Rule) *onMatch {
	if slices.ContainsFunc(rules, func(r *Rule) bool { return !r.unconditional() }) { // conditions can depend on the Config
		return encodedMatch(l.pathsOf(rules))
	}
	input := make([]Rule, len(rules))
	for i, r := range rules {
		input[i] = *r
		input[i].Callers = Callers{}
	}
	key := cacheKey{"rules", fingerprint(input).name(), l.b.host}
	m, ok := l.b.cache.load(key).(*onMatch)
	if !ok {
		if m = encodedMatch(l.pathsOf(rules)); len(l.b.errs) == 0 {
			l.b.cache.store(key, m, proto.Size(m))
		}
	}
	return m
}

// callerRules holds the rules that apply to one caller.
type callerRules struct {
	rules []*Rule
	key   []byte // the positions of the rules, which are equal for callers with the same rules
}

// encodedMatch is like encoded, but leaves an action unchanged.
func encodedMatch(m *onMatch) *onMatch {
	if m.GetMatcher() == nil {
		return m
	}
	return asOnMatch(encoded(m.GetMatcher()))
}

// sharedMalformedChecks is like malformedChecks for a port without upgrades and gateways. Only the OnNoMatch field of the
// result may be inspected or modified.
func (b *builder) sharedMalformedChecks(f requestForm) *matcherv3.Matcher {
	if b.cache == nil {
		return b.malformedChecks(f, nil, nil)
	}
	// Setting OnNoMatch has the same effect as in the original, because both oneof fields and unknown fields are
	// encoded last.
	return proto.CloneOf(cached(b, "form checks", fmt.Sprint(f), func(b *builder) *matcherv3.Matcher {
		return encoded(b.malformedChecks(f, nil, nil))
	}))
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
		t.nest(r.onlyPaths())
		fields = append(fields, &fieldMatch{Predicate: allOf(append(all, l.conditions(r)...)...), OnMatch: l.paths(t)})
	}
	return asOnMatch(matcherList(next, fields...))
}
