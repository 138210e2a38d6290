package xds

import (
	"cmp"
	"maps"
	"slices"
	"strconv"
	"strings"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file builds the RBAC filters of an HTTP port, and the filters that prepare their inputs. The rules themselves
// are compiled in authz_rbac_tree.go.

// Names of policy actions, which appear in logs and responses. Package reason builds the names that refer to a
// Grant, a Block or an Exception.
const (
	ActionDefault = reason.ActionDefault // no rule matched
	ActionForm    = reason.Form          // the request is malformed or ambiguous
	ActionToken   = reason.Token         // the JWT was issued to a different client, gateway or host

	// ActionIntercepts is the name of the RBAC action that denies plaintext calls from the address of an
	// instance that intercepts its outbound traffic. Applications on such an instance call services through
	// their own proxy, so a plaintext call from its address means that a process is bypassing that proxy.
	ActionIntercepts = reason.Intercepts

	// ActionCrossSite is the name of the RBAC action that denies a request that a page of another origin sent to a gateway
	// with the user's login, unless a rule allows the request without a user.
	ActionCrossSite = reason.CrossSite

	actionNoBlock = "no-block"
	actionGate    = "gate"
)

// RBACStatPrefix is the prefix for counters and metadata keys. The policy filter and the shadow filter both
// use it, as in "zt_enforced_effective_policy_id" and "zt_shadow_effective_policy_id".
const RBACStatPrefix = "zt_"

// policy returns the filter that enforces the rules of an HTTP port.
//
// The filter repeats the Blocks of callers, which callerBlocks has normally applied already. If a proxy loses that filter but
// gets the next policy late or rejects it, the rules that a Block was overriding therefore still allow nothing.
// This does not cover Blocks of users or plaintext callers, or a proxy that has accepted no policy since the Block was added.
func (b *builder) policy(in *Inbound) proto.Message {
	n := requestInputs(in.Rules)
	// A header that a rule reads must be protected by the same resource, so that both take effect together.
	if !b.removesLookalikesEarly() || slices.ContainsFunc(in.Rules, func(r Rule) bool { return r.Headers != nil || r.CEL != "" }) {
		n = n.withHeaders(in.ProtectedHeaders)
	}
	m := b.denyBlocked(in.Blocks, asOnMatch(b.requestMatcher(in, in.Rules)))
	return b.policyChain(n, &httprbacv3.RBAC{Matcher: asMatcher(m), RulesStatPrefix: RBACStatPrefix})
}

// The shadow method returns the filter that evaluates a port's shadow rules. The filter is a separate ECDS
// resource, so an error in the shadow rules cannot affect enforcement.
func (b *builder) shadow(in *Inbound) proto.Message {
	if in.Shadow == nil {
		return emptyChain()
	}
	return b.policyChain(requestInputs(in.Shadow.Rules), &httprbacv3.RBAC{
		ShadowMatcher:         b.requestMatcher(in, in.Shadow.Rules),
		ShadowRulesStatPrefix: RBACStatPrefix,
	})
}

// requestMatcher returns a matcher that checks that a request is well-formed and then applies the rules.
// Upgrade requests are matched against their own rules:
//
//	malformed           → DENY form, unless anyPathRules decides
//	upgrade: websocket  → rules with Upgrades, then default-deny
//	upgrade: other      → DENY form
//	                    → rules without Upgrades, then default-deny
func (b *builder) requestMatcher(in *Inbound, rules []Rule) *matcherv3.Matcher {
	form := formFor(rules, in.EncodedSlashes)
	form.skipsNormal, form.ambiguous = !comparePaths(rules), form.ambiguous && b.c.Authorizer == nil
	form.unmatched = b.denyGatewayRequest(in)
	form.secondChance = b.anyPathRules(in, form, rules)
	plain, upgrades := splitUpgrades(form.prepare(rules))
	var m *matcherv3.Matcher
	switch {
	case len(in.Upgrades) > 0:
		m = b.malformedChecks(form, b.inboundRules(in, form, upgrades), b.gatewayCallers(in))
	case len(in.Entrances) > 0:
		m = b.malformedChecks(form, nil, b.gatewayCallers(in))
	default:
		m = b.sharedMalformedChecks(form)
	}
	m.OnNoMatch = b.inboundRules(in, form, plain)
	return m
}

// splitUpgrades returns the rules for ordinary requests, and the rules for upgrade requests.
func splitUpgrades(rules []Rule) (plain, upgrades []Rule) {
	for _, r := range rules {
		if r.Upgrades == nil {
			plain = append(plain, r)
		} else {
			upgrades = append(upgrades, r)
		}
	}
	return plain, upgrades
}

// inboundRules compiles the rules of a port into a matcher. If a path contains encoded slashes, a rule must
// match both the encoded and the decoded path, because only some applications decode those slashes.
func (b *builder) inboundRules(in *Inbound, form requestForm, rules []Rule) *onMatch {
	return b.separateGateways(in, rules, func(rules []Rule) *onMatch {
		next := b.lower(rules, b.denyUnmatched(form))
		if !in.EncodedSlashes {
			return next
		}
		return b.matchEncodedAndDecoded(form, rules, next, func(l *lowering, r *Rule) *onMatch {
			t := newCallerTree[pathTree](b)
			t.add(r.Callers, func(p *pathTree) { p.add(r) })
			return callerMatcher(b, t, l.paths, nil)
		})
	})
}

// matchEncodedAndDecoded returns a matcher that authorizes requests whose paths contain encoded slashes. Such a
// request is allowed only if a single rule matches its path both before and after the slashes are decoded.
// Requests without encoded slashes fall through to the matcher in the next parameter.
//
// The lowerRule parameter is a function that compiles one rule into a matcher for the undecoded path.
func (b *builder) matchEncodedAndDecoded(form requestForm, rules []Rule, next *onMatch, lowerRule func(*lowering, *Rule) *onMatch) *onMatch {
	if !slices.ContainsFunc(rules, func(r Rule) bool { return r.Paths != nil }) {
		return next
	}
	var lowered []*fieldMatch
	hasSlashes := b.matches(b.filterStateInput(decodedPathStateKey), beginsWith("/"))
	for i := range rules {
		r := &rules[i]
		matches := hasSlashes
		if r.Paths != nil {
			matches = b.matchesDecodedPath(r)
		}
		lowered = append(lowered, &fieldMatch{Predicate: matches, OnMatch: lowerRule(newLowering(b), r)})
	}
	return asOnMatch(matcherList(next, &fieldMatch{Predicate: hasSlashes, OnMatch: asOnMatch(matcherList(b.denyUnmatched(form), lowered...))}))
}

// matchesDecodedPath returns a predicate for the requests whose decoded path is one of a rule's paths. It compares the paths one by
// one, because a second path tree would need a copy for each action of the first.
func (b *builder) matchesDecodedPath(r *Rule) *predicate {
	decoded, t := newLowering(b), &pathTree{}
	decoded.pathKey = decodedPathStateKey
	t.nest(r.onlyPaths())
	var paths []*predicate
	b.eachAction(decoded.paths(t), nil, func(conditions []*predicate, _ *onMatch) { paths = append(paths, allOf(conditions...)) })
	return anyOf(paths...)
}

// onlyPaths returns a copy of r that keeps only the paths and the fields needed to match them.
func (r *Rule) onlyPaths() *Rule {
	out := &Rule{Grant: r.Grant, Paths: r.Paths, PathClaims: r.PathClaims}
	if r.PathClaims != nil {
		out.Users = &Users{Provider: r.Users.Provider}
	}
	return out
}

// denyAllHTTP returns the default configuration of a policy filter. It denies all requests, because its
// action is ALLOW and it has no policies.
func denyAllHTTP() *httprbacv3.RBAC {
	return &httprbacv3.RBAC{Rules: &rbacv3.RBAC{Action: rbacv3.RBAC_ALLOW}, RulesStatPrefix: RBACStatPrefix}
}

// policyChain combines a policy filter with the filters that prepare the policy's inputs. All of these
// filters form a single resource, so Envoy always updates them together.
func (b *builder) policyChain(n inputs, rbac *httprbacv3.RBAC) proto.Message {
	var filters []*corev3.TypedExtensionConfig
	if len(n.claims) > 0 {
		filters = append(filters, b.filterConfig("state", n.claimFilter()))
	}
	if n.path {
		filters = append(filters, b.sharedPathFilters(n)...)
	}
	if n.preflight {
		filters = append(filters, b.preflightFilter())
	}
	if len(n.headers) > 0 {
		filters = append(filters, b.filterConfig("headers", b.sharedMessage("lookalikes", strings.Join(n.headers, "\n"), func(*builder) proto.Message {
			return removeLookalikeHeaders(n.headers)
		})))
	}
	filters = append(filters, b.routeHeaderFilters(n.routeHeaders)...)
	return filterChain(append(filters, b.filterConfig("rbac", rbac))...)
}

// tokenChain returns the filters that strip claim headers from a request and then verify its JWT.
// Verification may set those headers again from the verified claims.
func (b *builder) tokenChain(in *Inbound) proto.Message {
	var protected []string
	if b.removesLookalikesEarly() {
		protected = in.ProtectedHeaders
	}
	filters := []*corev3.TypedExtensionConfig{b.filterConfig("reserved", b.sharedMessage("user headers", strings.Join(protected, "\n"), func(*builder) proto.Message {
		return removeUserHeaders(protected)
	}))}
	if len(b.c.StripHeaders) > 0 {
		filters = append(filters, b.filterConfig("strip", b.removeClaimHeaders()))
	}
	return filterChain(slices.Concat(filters, b.tokenFilters(in), b.userHeaderFilters(in), b.forwardingFilters(in))...)
}

// removesLookalikesEarly reports whether tokenChain removes the lookalikes of a port's protected headers, which saves a
// second pass over the headers in the policy. Proxies of earlier releases keep both passes, because Envoy could run the
// new policy with the old tokenChain for a moment when the servers are upgraded.
func (b *builder) removesLookalikesEarly() bool { return b.host.CountsTraffic }

// tokenFilters returns the filters that verify a bearer token or a login token.
func (b *builder) tokenFilters(in *Inbound) []*corev3.TypedExtensionConfig {
	if len(b.c.Providers)+len(in.Entrances) == 0 {
		return nil
	}
	jwt := b.jwtFilter()
	var filters []*corev3.TypedExtensionConfig
	if len(in.Entrances) > 0 {
		b.verifyLogins(jwt, in)
		filters = append(filters, b.filterConfig("repeated", b.invalidateRepeatedLogins()))
	}
	filters = append(filters, b.verifyUnlessOwnToken(in, jwt)...)
	if others := b.denyUnfitTokens(); others != nil {
		filters = append(filters, b.filterConfig("client", others))
	}
	return append(filters, b.loginFilters(in)...)
}

// denyAllChain returns a filter that denies all requests. Policy filters use it as their default while their
// ECDS resource is missing.
func (b *builder) denyAllChain() proto.Message {
	return b.sharedMessage("deny all", "", func(b *builder) proto.Message { return b.policyChain(inputs{}, denyAllHTTP()) })
}

// routeHeaderFilters returns the filters that remove the lookalikes of each route's protected headers. A
// filter runs only on its own routes, because one service's grants must not remove headers from the calls to
// another service. Routes with the same protected headers share a filter.
func (b *builder) routeHeaderFilters(headers map[string][]string) []*corev3.TypedExtensionConfig {
	routes := map[string][]*predicate{} // by comma-separated list of headers
	for _, route := range slices.Sorted(maps.Keys(headers)) {
		list := strings.Join(headers[route], ",")
		routes[list] = append(routes[list], b.matches(b.filterStateInput(routeStateKey), equals(route)))
	}
	var out []*corev3.TypedExtensionConfig
	for _, list := range slices.Sorted(maps.Keys(routes)) {
		if list == "" {
			continue
		}
		name, filter := "headers", removeLookalikeHeaders(strings.Split(list, ","))
		if len(routes) > 1 {
			name += "/" + strconv.Itoa(len(out))
			filter = b.skipIf(not(anyOf(routes[list]...)), name, filter)
		}
		out = append(out, b.filterConfig(name, filter))
	}
	return out
}

// tokenMetadata is the metadata namespace in which jwt_authn stores verified JWTs.
const tokenMetadata = "envoy.filters.http.jwt_authn"

// The inputs type describes the filter state that a matcher reads. Earlier filters must copy these values
// into the filter state, because Envoy's map matchers can look up only plain strings. Map matchers cannot
// read dynamic metadata, and cannot strip the query from the :path header.
type inputs struct {
	path       bool
	checkOnly  bool // whether the path is only checked for being well formed, so that a normalized path needs no copy
	attributes bool // whether CEL expressions need normalized attributes
	preflight  bool // whether CORS preflights must be marked
	segments   int  // number of leading path segments to store
	tails      map[int]bool
	claims     map[claimKey]bool
	pathClaims []segmentClaim
	headers    []string // headers whose lookalikes must be removed
	// routeHeaders is like headers, but has a separate list for each route to an external service.
	routeHeaders map[string][]string
}

// withHeaders returns a copy of n that also protects the given headers against spoofing. Request headers with
// lookalike names, such as x_user for x-user, are removed (see removeLookalikeHeaders).
func (n inputs) withHeaders(headers []string) inputs {
	n.headers = headers
	return n
}

// claimKey identifies one claim of one provider, for example "corp:realm:role". A claim has no key if its
// path contains characters that are special in Envoy's format strings. Rules that use a claim without a key
// are evaluated one by one.
type claimKey string

func newClaimKey(provider string, path []string) (claimKey, bool) {
	for _, s := range path {
		if s == "" || strings.Trim(s, claimBytes) != "" {
			return "", false
		}
	}
	return claimKey(provider + ":" + strings.Join(path, ":")), true
}

// stateKey returns the filter state key that stores the claim as text. The text is "-" if the JWT lacks the
// claim. Different values, such as 5 and "5", can have the same text. After looking up a rule by text, the
// policy therefore also compares the typed value.
func (k claimKey) stateKey() string { return "zt.claim:" + string(k) }

func (k claimKey) format() string {
	return "%DYNAMIC_METADATA(" + tokenMetadata + ":" + payloadKey("") + string(k) + ")%"
}

// inputsOf returns the inputs that the matcher for these rules needs.
func inputsOf(rules []Rule) inputs {
	n := inputs{path: true, tails: map[int]bool{}, claims: map[claimKey]bool{}}
	for i := range rules {
		for _, p := range rules[i].Paths {
			if p.Kind == UserPattern {
				n.pathClaims = append(n.pathClaims, rules[i].segmentClaims(p.Value)...)
			}
			n.addPath(p.withoutClaims())
		}
		for _, e := range rules[i].Except {
			for _, p := range e.Paths {
				n.segments = max(n.segments, len(exceptSegments(p)))
			}
		}
		for _, k := range rules[i].claimKeys() {
			n.claims[k.key] = true
		}
		n.attributes = n.attributes || rules[i].CEL != ""
		n.preflight = n.preflight || rules[i].Preflight
	}
	return n
}

// requestInputs is like inputsOf, but for a single result of requestMatcher.
func requestInputs(rules []Rule) inputs {
	n := inputsOf(rules)
	n.checkOnly = !comparePaths(rules)
	return n
}

// comparePaths reports whether any of the rules may depend on the path of a request.
func comparePaths(rules []Rule) bool {
	return slices.ContainsFunc(rules, func(r Rule) bool { return r.Paths != nil || len(r.Except) > 0 || r.CEL != "" })
}

// addPath records which parts of a request path must be stored in the filter state so that the segment trie
// can match pattern p. These parts are the leading segments and the remainder of the path. A pattern that
// does not need the trie adds nothing.
func (n *inputs) addPath(p Path) {
	if _, ok := p.simple(); ok {
		return
	}
	pat := newPattern(p.Value)
	n.segments = max(n.segments, len(pat.segments))
	if !pat.rest || pat.tail != "" {
		n.tails[len(pat.segments)] = true
	}
}

// claimFilter returns a filter that copies claims to the filter state, so that the policy can look up rules
// by claim value.
func (n inputs) claimFilter() proto.Message {
	m := &httpsetstatev3.Config{}
	for _, k := range slices.Sorted(maps.Keys(n.claims)) {
		m.OnRequestHeaders = append(m.OnRequestHeaders, filterStateValue(k.stateKey(), k.format()))
	}
	return m
}

// keyedClaim is a claim that serves as a map key for looking up rules.
type keyedClaim struct {
	key    claimKey
	values []string
}

// claimKeys returns the string claims that serve as map keys for the rule, sorted by key. The result includes
// at most one multivalued claim, because a map with every combination of values could become huge. If the
// rule has several multivalued claims, the claim with the most values is chosen. The policy compares the
// remaining claims after the map lookup. Each value has a copy of the rule's conditions, which list all values
// again, so a claim with too many values is no key.
func (r *Rule) claimKeys() []keyedClaim {
	if r.Users == nil {
		return nil
	}
	var keys []keyedClaim
	for _, c := range r.Users.Claims {
		if k, ok := newClaimKey(r.Users.Provider, c.Path); ok && c.Kind == StringClaim {
			keys = append(keys, keyedClaim{k, c.Values})
		}
	}
	slices.SortFunc(keys, func(a, b keyedClaim) int {
		return cmp.Or(strings.Compare(string(a.key), string(b.key)), slices.Compare(a.values, b.values))
	})
	keys = slices.CompactFunc(keys, func(a, b keyedClaim) bool { return a.key == b.key })
	widest := 0
	for _, k := range keys {
		widest = max(widest, len(k.values))
	}
	found := widest > 1 && int64(widest)*r.conditionsCost() > maxRepeatedCost
	return slices.DeleteFunc(keys, func(k keyedClaim) bool {
		if len(k.values) == 1 {
			return false
		}
		drop := found || len(k.values) < widest
		found = found || !drop
		return drop
	})
}

func (b *builder) pathInput() *input { return b.filterStateInput(pathStateKey) }

// claimInput returns an input that reads a claim of a verified JWT from dynamic metadata.
func (b *builder) claimInput(provider string, path ...string) *input {
	return b.payloadInput(payloadKey(provider), path...)
}

// payloadInput is like claimInput for the JWT that has the given key in tokenMetadata.
func (b *builder) payloadInput(payload string, path ...string) *input {
	in := &networkinputv3.DynamicMetadataInput{Filter: tokenMetadata}
	for _, key := range append([]string{payload}, path...) {
		in.Path = append(in.Path, &networkinputv3.DynamicMetadataInput_PathSegment{
			Segment: &networkinputv3.DynamicMetadataInput_PathSegment_Key{Key: key},
		})
	}
	return b.typedConfig("claim", in)
}
