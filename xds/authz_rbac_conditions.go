package xds

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	celpb "cel.dev/expr"
	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	typev3 "github.com/cncf/xds/go/xds/type/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	ipv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/ip/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file compiles the conditions of rules: source addresses, headers, users, claims, time windows and CEL
// expressions.

// A leaf holds the rules that apply to one combination of caller, path and method. If one of those rules is
// unconditional, the leaf keeps only that rule, because it allows every request that the others allow.
// Otherwise, the leaf keeps all of the rules. Where possible, it indexes them in maps by the string claims
// that they require. Rules that cannot be indexed are evaluated one by one.
type leaf struct {
	unconditional *Rule
	claims        map[string]*claimNode // keyed by the space-separated claim keys
	conditional   []candidate
}

// A candidate is a rule that is stored in a leaf of the matcher tree. The rule applies to a request that
// reaches the leaf only if the rule's conditions are also met.
type candidate struct {
	*Rule
	userPath string // the UserPattern that matched, if any; its claims still need to be compared
}

// claimNode is one level of the nested maps that index rules by claim value.
type claimNode struct {
	key    claimKey
	values map[string]*claimNode
	rules  []candidate // set only below the last claim
}

func (f *leaf) add(r candidate) {
	switch keys := r.claimKeys(); {
	case f.unconditional != nil:
	case r.unconditional(): // rules with a UserPattern always have Users, so they are never unconditional
		*f = leaf{unconditional: r.Rule} // this rule allows every request that the leaf's other rules allow
	case len(keys) > 0:
		var name string
		for _, k := range keys {
			name += string(k.key) + " " // claim keys never contain spaces
		}
		if f.claims == nil {
			f.claims = map[string]*claimNode{}
		}
		if f.claims[name] == nil {
			f.claims[name] = &claimNode{}
		}
		f.claims[name].add(r, keys)
	default:
		f.conditional = appendOnce(f.conditional, r)
	}
}

func (n *claimNode) add(r candidate, keys []keyedClaim) {
	if len(keys) == 0 {
		n.rules = appendOnce(n.rules, r)
		return
	}
	if n.values == nil {
		n.key, n.values = keys[0].key, map[string]*claimNode{}
	}
	for _, v := range keys[0].values {
		if n.values[v] == nil {
			n.values[v] = &claimNode{}
		}
		n.values[v].add(r, keys[1:])
	}
}

// appendOnce appends r unless it is already the last rule. Duplicates occur when two paths of one rule map to
// the same leaf.
func appendOnce(rules []candidate, r candidate) []candidate {
	if len(rules) > 0 && rules[len(rules)-1] == r {
		return rules
	}
	return append(rules, r)
}

// The leaf method compiles the rules in f into a matcher. The parameter named "next" is the fallback. If
// there are no rules, the method returns the fallback itself.
func (l *lowering) leaf(f *leaf, next *onMatch) *onMatch {
	if f.unconditional != nil {
		return l.allow(f.unconditional)
	}
	next = l.firstOf(f.conditional, next)
	for _, name := range slices.Backward(slices.Sorted(maps.Keys(f.claims))) {
		next = l.claim(f.claims[name], next)
	}
	return next
}

func (l *lowering) claim(n *claimNode, next *onMatch) *onMatch {
	if n.values == nil {
		return l.firstOf(n.rules, next)
	}
	values := make(map[string]*onMatch, len(n.values))
	for v, sub := range n.values {
		values[v] = l.claim(sub, nil)
	}
	return l.b.byExact(l.b.filterStateInput(n.key.stateKey()), values, next)
}

// firstOf returns a matcher that evaluates the rules in order. If no rule matches, evaluation falls back to
// the parameter named "next".
func (l *lowering) firstOf(rules []candidate, next *onMatch) *onMatch {
	if len(rules) == 0 {
		return next
	}
	fields := make([]*fieldMatch, 0, len(rules))
	for _, r := range rules {
		all := slices.Concat(l.userPathPredicates(r.Rule, r.userPath), l.conditions(r.Rule))
		fields = append(fields, &fieldMatch{Predicate: allOf(all...), OnMatch: l.allow(r.Rule)})
	}
	return asOnMatch(matcherList(next, fields...))
}

// allow returns the action to take when all parts of rule r match.
func (l *lowering) allow(r *Rule) *onMatch {
	if l.actions[r.Grant] == nil {
		l.actions[r.Grant] = l.b.action(reason.ByGrant(r.Grant), rbacv3.RBAC_ALLOW)
	}
	return l.actions[r.Grant]
}

// conditions returns the predicates for a rule's conditions, cheapest first. All of them must match.
func (l *lowering) conditions(r *Rule) []*predicate {
	if l.predicates[r] == nil {
		l.predicates[r] = append(l.exceptPredicates(r.Except), l.b.conditions(&r.Conditions)...)
		if r.CEL != "" { // see requestForm
			l.predicates[r] = append(l.predicates[r], l.b.hasStoredPath())
		}
	}
	return l.predicates[r]
}

func (b *builder) conditions(c *Conditions) []*predicate {
	var predicates []*predicate
	if c.Preflight {
		predicates = append(predicates, b.isPreflight())
	}
	if c.Sources != nil {
		predicates = append(predicates, b.sourcePredicate(c.Sources))
		// The address of a network gateway is not the caller's. A gateway may outlive its entry in Config.Networks.
		if b.readsServerName() {
			predicates = append(predicates, not(b.matches(b.typedConfig("sni", &networkinputv3.ServerNameInput{}), fullMatch(remoteExpr))))
		}
	}
	if c.Clients != nil {
		predicates = append(predicates, b.clientPredicate(c.Clients))
	}
	for _, h := range c.Headers {
		var matchers []*predicate
		for _, v := range h.Values {
			matchers = append(matchers, b.matches(b.headerInput(h.Name), equals(v)))
		}
		predicates = append(predicates, anyOf(matchers...))
	}
	if c.Users != nil {
		predicates = append(predicates, b.userPredicates(c.Users)...)
	}
	if expr := c.timeExpr(); expr != "" {
		predicates = append(predicates, b.celPredicate(expr))
	}
	if c.CEL != "" {
		predicates = append(predicates, b.celPredicate(c.CEL))
	}
	return predicates
}

// sourcePredicate returns a predicate that matches if the TCP peer's address is in one of the prefixes. It
// never uses X-Forwarded-For.
func (b *builder) sourcePredicate(prefixes []string) *predicate {
	return b.inRanges(b.typedConfig("peer", &networkinputv3.DirectSourceIPInput{}), prefixes)
}

// inRanges returns a predicate that matches if the input is an IP address in one of the prefixes.
func (b *builder) inRanges(address *input, prefixes []string) *predicate {
	return b.customMatch(address, "envoy.matching.matchers.ip", &ipv3.Ip{CidrRanges: ranges(prefixes), StatPrefix: "zt"})
}

func ranges(prefixes []string) []*corev3.CidrRange {
	var out []*corev3.CidrRange
	for _, s := range prefixes {
		p, _ := netip.ParsePrefix(s)     // already checked by Validate
		bits := uint32(max(p.Bits(), 0)) // at most 128
		out = append(out, &corev3.CidrRange{AddressPrefix: p.Addr().String(), PrefixLen: wrapperspb.UInt32(bits)})
	}
	return out
}

// userPredicates returns the predicates that check whether a request has a verified JWT with the provider and
// claims that u requires. The predicates check every claim, including claims that an enclosing map matcher
// has already looked up. The lookup is not sufficient, because it compares the claim as text and ignores the
// claim's type.
func (b *builder) userPredicates(u *Users) []*predicate {
	p := &Provider{Name: u.Provider} // only a Block can name a provider that is not configured
	if i := slices.IndexFunc(b.c.Providers, func(p Provider) bool { return p.Name == u.Provider }); i >= 0 {
		p = &b.c.Providers[i]
	}
	var all []*predicate
	if !p.Enforced && (p.ClientClaim != "" || p.SubjectClaim != "") {
		// For enforced providers, denyUnfitTokens has already run these checks. They do not apply to login tokens.
		all = append(all, anyOf(allOf(b.tokenChecks(p, payloadKey(p.Name))...), b.hasLogin(p)))
	}
	for _, c := range u.Claims {
		all = append(all, b.claimPredicate(payloadKey(p.Name), c))
	}
	if all == nil {
		all = append(all, b.anyUser(p))
	}
	return all
}

// anyUser returns a predicate that matches any verified user of provider p. Envoy has already checked the
// issuer, so the predicate only tests that a JWT is present.
func (b *builder) anyUser(p *Provider) *predicate { return anyOf(b.hasBearer(p), b.hasLogin(p)) }

// hasBearer matches a request that has a verified JWT that provider p itself has issued.
func (b *builder) hasBearer(p *Provider) *predicate {
	return b.metadataMatch(b.claimInput(p.Name, "iss"), stringValue(p.Issuer))
}

// claimPredicate returns a predicate that checks one claim of the JWT that has the given key in tokenMetadata. The
// predicate matches if the claim has one of the values in c.Values.
func (b *builder) claimPredicate(key string, c Claim) *predicate {
	var matchers []*typematcherv3.ValueMatcher
	for _, v := range c.Values {
		matchers = append(matchers, claimValues(c.Kind, v)...)
	}
	return b.metadataMatch(b.payloadInput(key, c.Path...), anyValue(matchers))
}

// claimValues returns the matchers for a claim with value v. The claim matches if at least one matcher
// succeeds.
func claimValues(kind ClaimKind, v string) []*typematcherv3.ValueMatcher {
	switch kind {
	case BooleanClaim:
		return []*typematcherv3.ValueMatcher{{MatchPattern: &typematcherv3.ValueMatcher_BoolMatch{BoolMatch: v == "true"}}}
	case NumberClaim:
		n, _ := wholeNumber(v) // already checked by Validate
		return []*typematcherv3.ValueMatcher{{MatchPattern: &typematcherv3.ValueMatcher_DoubleMatch{DoubleMatch: &typematcherv3.DoubleMatcher{
			MatchPattern: &typematcherv3.DoubleMatcher_Exact{Exact: n},
		}}}}
	case ListClaim:
		return []*typematcherv3.ValueMatcher{listContains(v)}
	case WordsClaim:
		matchers := []*typematcherv3.ValueMatcher{stringValue(v), listContains(v)}
		if strings.Contains(v, " ") {
			return matchers // a value that contains spaces cannot be a single word, so it must match the whole string
		}
		return append(matchers,
			stringMatch(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: v + " "}}),
			stringMatch(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Suffix{Suffix: " " + v}}),
			stringMatch(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Contains{Contains: " " + v + " "}}),
		)
	case StringClaim:
	}
	return []*typematcherv3.ValueMatcher{stringValue(v)}
}

// listContains matches a list that contains the string v.
func listContains(v string) *typematcherv3.ValueMatcher {
	return &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_ListMatch{ListMatch: &typematcherv3.ListMatcher{
		MatchPattern: &typematcherv3.ListMatcher_OneOf{OneOf: stringValue(v)},
	}}}
}

func stringValue(v string) *typematcherv3.ValueMatcher {
	return stringMatch(&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: v}})
}

func stringMatch(m *typematcherv3.StringMatcher) *typematcherv3.ValueMatcher {
	return &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_StringMatch{StringMatch: m}}
}

func anyValue(ms []*typematcherv3.ValueMatcher) *typematcherv3.ValueMatcher {
	if len(ms) == 1 {
		return ms[0]
	}
	return &typematcherv3.ValueMatcher{MatchPattern: &typematcherv3.ValueMatcher_OrMatch{OrMatch: &typematcherv3.OrMatcher{ValueMatchers: ms}}}
}

// celPredicate returns a predicate that matches if a CEL expression is true. An evaluation error counts as
// false. Never negate this predicate or use it as the condition of a denial, because an evaluation error
// would then let the request through.
func (b *builder) celPredicate(text string) *predicate {
	e, err := parseCEL(text)
	if err != nil {
		b.errs = append(b.errs, fmt.Errorf("cel %q: %w", text, err))
		return single(nil)
	}
	wire, err := proto.Marshal(e)
	if err != nil {
		b.errs = append(b.errs, err)
	}
	same := &celpb.Expr{} // the same message type under its newer name
	if err := proto.Unmarshal(wire, same); err != nil {
		b.errs = append(b.errs, err)
	}
	return b.customMatch(b.typedConfig("attributes", &matcherv3.HttpAttributesCelMatchInput{}), "envoy.matching.matchers.cel_matcher",
		&matcherv3.CelMatcher{ExprMatch: &typev3.CelExpression{CelExprParsed: &celpb.ParsedExpr{Expr: same}}})
}

// timeExpr returns a CEL expression for the conditions that depend on the proxy's clock, or "" if there are
// none. Envoy evaluates the expression at the start of a request or connection:
//
//	until 2027-01-01T00:00:00Z    request.time < timestamp("2027-01-01T00:00:00Z")
//	mon 22:00-06:00 in UTC        (minute >= 1320 && day in [1] || minute < 360 && day in [2])
//	maxAge 5m                     auth_time > -1.0e18 && timestamp(int(auth_time)) + duration("300s") >= request.time
//
// In these examples, minute and day are derived from request.time in the window's time zone. The first
// comparison of auth_time ensures that the claim is a number, because int() alone would also accept the
// string "1700000000".
func (c *Conditions) timeExpr() string {
	var exprs []string
	if !c.Until.IsZero() {
		exprs = append(exprs, fmt.Sprintf("request.time < timestamp(%q)", c.Until.UTC().Format(time.RFC3339Nano)))
	}
	if len(c.Windows) > 0 {
		var windows []string
		for _, w := range c.Windows {
			windows = append(windows, w.expr())
		}
		exprs = append(exprs, "("+strings.Join(windows, " || ")+")")
	}
	if c.Users != nil && c.Users.MaxAge > 0 {
		authTime := fmt.Sprintf(`metadata.filter_metadata[%q][%q]["auth_time"]`, tokenMetadata, payloadKey(c.Users.Provider))
		exprs = append(exprs, fmt.Sprintf(`%[1]s > -1.0e18 && timestamp(int(%[1]s)) + duration("%[2]ds") >= request.time`,
			authTime, int64(c.Users.MaxAge/time.Second)))
	}
	return strings.Join(exprs, " && ")
}

func (w Window) expr() string {
	minute := fmt.Sprintf("request.time.getHours(%[1]q) * 60 + request.time.getMinutes(%[1]q)", w.Zone)
	from := minute + " >= " + strconv.Itoa(w.Start) + w.dayExpr(0)
	before := minute + " < " + strconv.Itoa(w.End)
	if w.End > w.Start {
		return "(" + from + " && " + before + ")"
	}
	return "(" + from + " || " + before + w.dayExpr(1) + ")"
}

// dayExpr returns a CEL clause that checks whether the time window started on one of the weekdays in w.Days.
// The daysAgo parameter is the number of days between the start of the window and the request. It is 1 for
// the part of a window that falls after midnight. The result is "" if every weekday is allowed.
func (w Window) dayExpr(daysAgo int) string {
	if w.Days == nil {
		return ""
	}
	var days []string
	for _, d := range w.Days {
		days = append(days, strconv.Itoa((int(d)+daysAgo)%7))
	}
	slices.Sort(days)
	return fmt.Sprintf(" && request.time.getDayOfWeek(%q) in [%s]", w.Zone, strings.Join(slices.Compact(days), ", "))
}
