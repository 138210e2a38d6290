package xds

import (
	"slices"
	"strconv"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	ipv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/ip/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/internal/wire/leasecall"
)

// This file builds the filters with which a caller's proxy authorizes requests to external services.

// ActionMesh is the name of the action that allows an outbound call to another workload in the mesh. The
// callee's proxy authorizes such calls.
const ActionMesh = "mesh"

// egressFilters returns the filters that authorize the workload's calls to external services, which have no
// proxy of their own. The filters match on the route name, so the spelling of the host does not matter.
// Routes to other workloads in the mesh disable these filters.
//
// The filters are identical for every workload. Their policies are separate ECDS resources.
func (b *builder) egressFilters() []*hcmv3.HttpFilter {
	return []*hcmv3.HttpFilter{
		b.httpFilter(routeFilter, setFilterState(routeStateKey, "%ROUTE_NAME%")),
		b.httpFilterByECDS(EgressBlocks, b.denyAllChain()),
		b.httpFilterByECDS(EgressShadow, emptyChain()),
		b.httpFilterByECDS(EgressPolicy, b.denyAllChain()),
	}
}

// skipEgressFilters returns route settings that disable the filters from egressFilters. They are used on
// routes to other mesh workloads, where the callee's proxy authorizes the call. Skipping the filters is only
// an optimization, because the egress policy would allow such calls anyway.
func (b *builder) skipEgressFilters() map[string]*anypb.Any {
	off := b.any(&routev3.FilterConfig{Disabled: true})
	return map[string]*anypb.Any{routeFilter: off, EgressBlocks: off, EgressShadow: off, EgressPolicy: off}
}

// egressPolicies builds the ECDS resources for egressFilters. The policy has this structure:
//
//	route = ext/shop/stripe       → service rules  → ALLOW grant:shop/web-pays
//	route begins svc/                              → ALLOW mesh
//	route begins no-grant                          → ALLOW no-grant
//	otherwise                                      → DENY  default-deny
func (b *builder) egressPolicies() {
	rules, shadow, blocks := map[string]*onMatch{}, map[string]*onMatch{}, map[string]*onMatch{}
	var allRules, shadowRules []Rule
	headers := map[string][]string{} // the protected headers by route
	for i := range b.c.Egress {
		e := &b.c.Egress[i]
		if !e.Protocol.IsHTTP() {
			continue
		}
		route := externalRoute(e.Service)
		rules[route] = b.ifAccepted(e, b.externalRules(e, e.Rules))
		allRules = append(allRules, e.Rules...)
		headers[route] = e.ProtectedHeaders
		if e.Shadow != nil {
			shadow[route] = b.ifAccepted(e, b.externalRules(e, e.Shadow.Rules))
			shadowRules = append(shadowRules, e.Shadow.Rules...)
		}
		if name, ok := e.blockedBy(b.c); ok {
			blocks[route] = b.ifAccepted(e, b.denyByBlock(name))
			// Envoy updates the two filters separately, so the policy must deny the calls until it has the rules that follow the Block.
			rules[route] = blocks[route]
		}
	}
	mesh := b.action(ActionMesh, rbacv3.RBAC_ALLOW)
	otherRoutes := b.byPrefix(b.filterStateInput(routeStateKey), map[string]*onMatch{
		"svc/":        mesh,
		ReasonNoGrant: b.action(ReasonNoGrant, rbacv3.RBAC_ALLOW),
	}, b.action(ActionDefault, rbacv3.RBAC_DENY))

	// Unused filters get an empty chain, which has almost no overhead. If the resource were missing, Envoy
	// would use the filter's default configuration, which denies all requests.
	blockFilter, shadowFilter, policyInputs := emptyChain(), emptyChain(), inputs{}
	if len(blocks) > 0 {
		blockFilter = b.policyChain(inputs{}, &httprbacv3.RBAC{
			Matcher:         asMatcher(b.byExact(b.filterStateInput(routeStateKey), blocks, b.action(actionNoBlock, rbacv3.RBAC_ALLOW))),
			RulesStatPrefix: blockStatPrefix,
		})
	}
	if len(shadow) > 0 {
		shadowFilter = b.policyChain(inputsOf(shadowRules), &httprbacv3.RBAC{
			ShadowMatcher:         asMatcher(b.byExact(b.filterStateInput(routeStateKey), shadow, mesh)),
			ShadowRulesStatPrefix: RBACStatPrefix,
		})
	}
	if len(rules) > 0 {
		policyInputs = inputsOf(allRules)
		policyInputs.routeHeaders = headers
	}
	b.addExtension(EgressBlocks, blockFilter)
	b.addExtension(EgressShadow, shadowFilter)
	policy := b.policyChain(policyInputs, &httprbacv3.RBAC{
		Matcher:         asMatcher(b.byExact(b.filterStateInput(routeStateKey), rules, otherRoutes)),
		RulesStatPrefix: RBACStatPrefix,
	})
	var leases []*corev3.TypedExtensionConfig
	if !b.leasesRequests() {
		leases = b.leaseWebSockets()
	} else if len(rules) > 0 {
		leases = b.leaseExternalRequests(leasecall.Direct)
	}
	b.addExtension(EgressPolicy, filterChain(slices.Concat(chainedFilters(policy), leases, b.linkFilters())...))
}

// externalRules compiles the rules of an external service into a matcher. It ignores the rules' callers,
// because the workload itself is the only possible caller. Upgrade requests have their own rules, as in requestMatcher.
func (b *builder) externalRules(e *Egress, rules []Rule) *onMatch {
	form := formFor(rules, e.EncodedSlashes)
	plain, upgrades := splitUpgrades(form.prepare(rules))
	denyMalformed := b.action(ActionForm, rbacv3.RBAC_DENY)
	fields := []*fieldMatch{{Predicate: b.malformed(form), OnMatch: denyMalformed}}
	for _, u := range e.upgrades() {
		// If no rule matches, Envoy continues with the next field.
		requested := b.matches(b.headerInput("upgrade"), ignoringCase(equals(u)))
		if len(upgrades) > 0 {
			fields = append(fields, &fieldMatch{Predicate: requested, OnMatch: b.externalPaths(form, upgrades)})
		}
		fields = append(fields, &fieldMatch{Predicate: requested, OnMatch: b.denyUnmatched(form)})
	}
	fields = append(fields, &fieldMatch{Predicate: b.matches(b.headerInput("upgrade"), fullMatch(".+")), OnMatch: denyMalformed})
	if form.ambiguous { // the rules come first, but have no fallback
		ambiguous := b.hasAmbiguousPath(form)
		fields = append(fields, &fieldMatch{Predicate: ambiguous, OnMatch: b.externalPaths(form, plain)}, &fieldMatch{Predicate: ambiguous, OnMatch: denyMalformed})
	}
	return asOnMatch(matcherList(b.externalPaths(form, plain), fields...))
}

// externalPaths returns the matcher that applies rules of an external service to a well-formed request.
func (b *builder) externalPaths(form requestForm, rules []Rule) *onMatch {
	l, t := newLowering(b), &pathTree{}
	for i := range rules {
		t.add(&rules[i])
	}
	next := l.paths(t)
	if next == nil {
		next = b.denyUnmatched(form)
	}
	if form.slashes {
		next = b.matchEncodedAndDecoded(form, rules, next, func(l *lowering, r *Rule) *onMatch {
			t := &pathTree{}
			t.add(r)
			return l.paths(t)
		})
	}
	return next
}

// blockedBy looks for a Block that denies every call from the workload to e. It returns the name of the
// Block, if one exists.
func (e *Egress) blockedBy(c *Config) (name string, ok bool) {
	for _, k := range e.Blocks {
		if k.Users == nil && (k.Callers == nil || k.Callers.includes(c, c.ID)) {
			return k.Name, true
		}
	}
	return "", false
}

// keepEgress completes a stand-in with the workload's external services. It omits the callers of their rules and Blocks,
// which name the workload.
func (b *builder) keepEgress(standIn *Config) {
	standIn.Egress, standIn.UngrantedEgress, standIn.InstanceCA = slices.Clone(b.c.Egress), b.c.UngrantedEgress, b.c.InstanceCA
	withoutCallers := func(rules []Rule) []Rule {
		rules = slices.Clone(rules)
		for i := range rules {
			rules[i].Callers = Callers{}
		}
		return rules
	}
	for i := range standIn.Egress {
		e := &standIn.Egress[i]
		name, blocked := e.blockedBy(b.c)
		if e.Rules, e.Blocks = withoutCallers(e.Rules), nil; blocked {
			e.Blocks = []Block{{Name: name}}
		}
		if e.Shadow != nil {
			e.Shadow = &Shadow{withoutCallers(e.Shadow.Rules)}
		}
	}
}

// keepExternalHosts is like keepEgress for a build function that calls externalHosts.
func (b *builder) keepExternalHosts(standIn *Config) {
	if b.keepEgress(standIn); len(b.c.UngrantedEgress) > 0 { // see namesDestination
		hosts := Config{Destinations: b.c.Destinations, UngrantedEgress: b.c.UngrantedEgress}
		standIn.Destinations = hosts.referencedDestinations()
	}
}

// ifAccepted restricts a matcher for an external service with ExplicitOnly to the calls that the application
// addressed to the proxy itself. The result denies all other calls. For any other service, ifAccepted returns
// the matcher unchanged.
//
// A call that was meant for another destination reaches the outbound routes in one of two ways. If the agent
// redirects the call to EgressPort, the listener restores the original destination, which is a virtual
// address. If the call passes through the internal loop listener, the call has no destination port.
func (b *builder) ifAccepted(e *Egress, next *onMatch) *onMatch {
	if !e.ExplicitOnly {
		return next
	}
	explicit := b.matches(b.typedConfig("port", &networkinputv3.DestinationPortInput{}), equals(strconv.Itoa(EgressPort)))
	if virtual := b.c.Interception.Virtual; b.host.Intercepts && virtual != "" {
		explicit = allOf(explicit, not(b.customMatch(b.typedConfig("address", &networkinputv3.DestinationIPInput{}),
			"envoy.matching.matchers.ip", &ipv3.Ip{CidrRanges: ranges([]string{virtual}), StatPrefix: "zt"})))
	}
	return asOnMatch(matcherList(next, &fieldMatch{Predicate: not(explicit), OnMatch: b.action(ActionNotAccepted, rbacv3.RBAC_DENY)}))
}
