package xds

import (
	"maps"
	"slices"

	xcorev3 "github.com/cncf/xds/go/xds/core/v3"
	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	sslinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/ssl/v3"
	metadatamatcherv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/metadata/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
)

// Short names for the matcher protobufs.
type (
	onMatch    = matcherv3.Matcher_OnMatch
	predicate  = matcherv3.Matcher_MatcherList_Predicate
	fieldMatch = matcherv3.Matcher_MatcherList_FieldMatcher
	input      = xcorev3.TypedExtensionConfig
)

// Matcher inputs.

func (b *builder) callerInput() *input {
	return b.typedConfig("caller", b.sharedMessage("caller input", "", func(*builder) proto.Message { return &sslinputv3.UriSanInput{} }))
}

func (b *builder) filterStateInput(key string) *input {
	return b.typedConfig("state", b.sharedMessage("state input", key, func(*builder) proto.Message {
		return &networkinputv3.FilterStateInput{Key: key}
	}))
}

func (b *builder) headerInput(name string) *input {
	return b.typedConfig(name, b.sharedMessage("header input", name, func(*builder) proto.Message {
		return &typematcherv3.HttpRequestHeaderMatchInput{HeaderName: name}
	}))
}

func (b *builder) typedConfig(name string, m proto.Message) *xcorev3.TypedExtensionConfig {
	return &xcorev3.TypedExtensionConfig{Name: name, TypedConfig: b.any(m)}
}

// action returns a terminal matcher action. The action's name appears in logs and responses.
func (b *builder) action(name string, verdict rbacv3.RBAC_Action) *onMatch {
	return &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Action{
		Action: b.typedConfig("action", &rbacv3.Action{Name: name, Action: verdict}),
	}}
}

// byExact returns a matcher that looks up the input in the map m. The next parameter is the fallback. The
// fallback applies if the key is absent, or if the key's nested matcher finds no match. If the map is empty,
// byExact returns the fallback itself.
func (b *builder) byExact(in *input, m map[string]*onMatch, next *onMatch) *onMatch {
	if len(m) == 0 {
		return next
	}
	return matcherTree(&matcherv3.Matcher_MatcherTree{
		Input:    in,
		TreeType: &matcherv3.Matcher_MatcherTree_ExactMatchMap{ExactMatchMap: &matcherv3.Matcher_MatcherTree_MatchMap{Map: m}},
	}, next)
}

// byPrefix is like byExact, but the keys of m are prefixes. Envoy tries the longest matching prefix first.
func (b *builder) byPrefix(in *input, m map[string]*onMatch, next *onMatch) *onMatch {
	if len(m) == 0 {
		return next
	}
	return matcherTree(&matcherv3.Matcher_MatcherTree{
		Input:    in,
		TreeType: &matcherv3.Matcher_MatcherTree_PrefixMatchMap{PrefixMatchMap: &matcherv3.Matcher_MatcherTree_MatchMap{Map: m}},
	}, next)
}

func matcherTree(t *matcherv3.Matcher_MatcherTree, next *onMatch) *onMatch {
	return asOnMatch(&matcherv3.Matcher{
		MatcherType: &matcherv3.Matcher_MatcherTree_{MatcherTree: t},
		OnNoMatch:   next,
	})
}

// matcherList returns a matcher that tries the given field matchers in order. The parameter named "next" is
// the fallback. If a field's predicate matches but its nested matcher does not, evaluation continues with the
// following field.
func matcherList(next *onMatch, fields ...*fieldMatch) *matcherv3.Matcher {
	m := &matcherv3.Matcher{OnNoMatch: next}
	if len(fields) > 0 {
		m.MatcherType = &matcherv3.Matcher_MatcherList_{MatcherList: &matcherv3.Matcher_MatcherList{Matchers: fields}}
	}
	return m
}

func asOnMatch(m *matcherv3.Matcher) *onMatch {
	return &onMatch{OnMatch: &matcherv3.Matcher_OnMatch_Matcher{Matcher: m}}
}

// asMatcher is the inverse of asOnMatch. If m is an action, asMatcher wraps it in a matcher that always
// selects that action.
func asMatcher(m *onMatch) *matcherv3.Matcher {
	if inner := m.GetMatcher(); inner != nil {
		return inner
	}
	return &matcherv3.Matcher{OnNoMatch: m}
}

// The following functions build predicates. allOf and anyOf panic if given no predicates, because Envoy would
// treat an empty list as matching every request.

func (b *builder) matches(in *input, value *matcherv3.StringMatcher) *predicate {
	return single(&matcherv3.Matcher_MatcherList_Predicate_SinglePredicate{
		Input:   in,
		Matcher: &matcherv3.Matcher_MatcherList_Predicate_SinglePredicate_ValueMatch{ValueMatch: value},
	})
}

// customMatch returns a predicate that an Envoy extension evaluates.
func (b *builder) customMatch(in *input, name string, m proto.Message) *predicate {
	return single(&matcherv3.Matcher_MatcherList_Predicate_SinglePredicate{
		Input:   in,
		Matcher: &matcherv3.Matcher_MatcherList_Predicate_SinglePredicate_CustomMatch{CustomMatch: b.typedConfig(name, m)},
	})
}

// metadataMatch returns a predicate that compares a typed metadata value. A value of a different type does
// not match.
func (b *builder) metadataMatch(in *input, m *typematcherv3.ValueMatcher) *predicate {
	return b.customMatch(in, "envoy.matching.matchers.metadata_matcher", &metadatamatcherv3.Metadata{Value: m})
}

func single(p *matcherv3.Matcher_MatcherList_Predicate_SinglePredicate) *predicate {
	return &predicate{MatchType: &matcherv3.Matcher_MatcherList_Predicate_SinglePredicate_{SinglePredicate: p}}
}

func allOf(ps ...*predicate) *predicate {
	if len(ps) == 1 {
		return ps[0]
	}
	return &predicate{MatchType: &matcherv3.Matcher_MatcherList_Predicate_AndMatcher{AndMatcher: predicates(ps)}}
}

func anyOf(ps ...*predicate) *predicate {
	if len(ps) == 1 {
		return ps[0]
	}
	return &predicate{MatchType: &matcherv3.Matcher_MatcherList_Predicate_OrMatcher{OrMatcher: predicates(ps)}}
}

// The not function negates a predicate. Do not pass it a CEL predicate, because an evaluation error would
// then count as a match.
func not(p *predicate) *predicate {
	return &predicate{MatchType: &matcherv3.Matcher_MatcherList_Predicate_NotMatcher{NotMatcher: p}}
}

func predicates(ps []*predicate) *matcherv3.Matcher_MatcherList_Predicate_PredicateList {
	if len(ps) == 0 {
		panic("xds: empty predicate list")
	}
	return &matcherv3.Matcher_MatcherList_Predicate_PredicateList{Predicate: ps}
}

func fullMatch(expr string) *matcherv3.StringMatcher {
	return &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_SafeRegex{SafeRegex: &matcherv3.RegexMatcher{
		EngineType: &matcherv3.RegexMatcher_GoogleRe2{GoogleRe2: &matcherv3.RegexMatcher_GoogleRE2{}},
		Regex:      expr,
	}}}
}

func equals(s string) *matcherv3.StringMatcher {
	return &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Exact{Exact: s}}
}

func beginsWith(s string) *matcherv3.StringMatcher {
	return &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Prefix{Prefix: s}}
}

func containing(s string) *matcherv3.StringMatcher {
	return &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Contains{Contains: s}}
}

func ignoringCase(m *matcherv3.StringMatcher) *matcherv3.StringMatcher {
	m.IgnoreCase = true
	return m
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

// expressionLimit is the runtime key that limits the compiled size of regular expressions in Envoy. Envoy's
// default allows expressions of only about 90 characters.
const (
	expressionLimit = "re2.max_program_size.error_level"
	maxExpression   = 1 << 16
)
