package xds

import (
	"encoding/binary"
	"slices"
	"strconv"
	"strings"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	"google.golang.org/protobuf/proto"
)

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
	shared := map[string]*onMatch{}
	return callerMatcher(l.b, t, func(c *callerRules) *onMatch {
		if l.b.cache == nil {
			return l.pathsOf(c.rules)
		}
		if shared[string(c.key)] == nil {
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

// maxCachedMatcher is the size in bytes of the largest matcher in a Cache, which otherwise limits only the number of
// its entries.
const maxCachedMatcher = 4 << 10

// encodedPathsOf is like pathsOf, but returns an encoded matcher. The matcher is cached, because a wide grant has the
// same rules at every port, and a change to a policy leaves the rules of most callers unchanged.
func (l *lowering) encodedPathsOf(rules []*Rule) *onMatch {
	if slices.ContainsFunc(rules, func(r *Rule) bool { return !r.unconditional() }) { // conditions can depend on the Config
		return encodedMatch(l.pathsOf(rules))
	}
	input, grants := make([]Rule, len(rules)), make([]string, len(rules))
	for i, r := range rules {
		input[i], grants[i] = *r, r.Grant
		input[i].Callers = Callers{}
	}
	key := cacheKey{"rules", strings.Join(grants, " "), l.b.host}
	m, ok := loadFor[*onMatch](l.b.cache, key, input)
	if !ok {
		m = encodedMatch(l.pathsOf(rules))
		if len(l.b.errs) == 0 && len(key.name)+proto.Size(m) <= maxCachedMatcher {
			l.b.cache.store(key, cacheEntry[*onMatch]{input, m})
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

// sharedFormChecks is like formChecks for a port that allows no upgrades. Only the OnNoMatch field of the result may be
// inspected or modified.
func (b *builder) sharedFormChecks(comparesPaths, slashes bool) *matcherv3.Matcher {
	if b.cache == nil {
		return b.formChecks(comparesPaths, slashes, nil)
	}
	// Setting OnNoMatch has the same effect as in the original, because both oneof fields and unknown fields are
	// encoded last.
	name := strconv.FormatBool(comparesPaths) + " " + strconv.FormatBool(slashes)
	return proto.CloneOf(cached(b, "form checks", name, func(b *builder) *matcherv3.Matcher {
		return encoded(b.formChecks(comparesPaths, slashes, nil))
	}))
}
