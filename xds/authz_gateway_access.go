package xds

import (
	"net/netip"
	"slices"

	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// This file recognizes, at the callee, the calls that arrive through an edge gateway. The API calls such a gateway an
// Entrance. The user's token is verified in authz_login_token.go.

// A gateway has the identity of a workload, but only a rule that lists this identity may allow it. Excluding the
// Entrances from Callers.Any and Callers.Prefixes is not enough, because Envoy updates a port's gate and policy at
// different moments. The gate could admit a gateway that the policy does not know yet, or no longer knows.
//
// A gateway therefore marks its connections in the SNI. The gate admits a gateway only with that mark, and every version
// of the policy treats a marked connection as a gateway's. Listeners of earlier releases cannot read the SNI, so the
// gateway also marks each request with a header. A workload that uses either mark only loses access.
//
// On a TCP port, gateways have a filter chain and a gate of their own (see tunnelChain).
const (
	gatewayAccessLabel  = "_gateway." // no service has this name, because it is not a DNS label
	gatewayAccessHeader = "x-ztmesh-gateway"
)

// readsServerName reports whether all inbound listeners of the proxy have a TLS inspector.
func (b *builder) readsServerName() bool { return b.marksPeers() || b.host.CountsTraffic }

// markedByGateway matches the traffic that has a gateway's mark.
func (b *builder) markedByGateway() *predicate {
	if !b.readsServerName() {
		return b.matches(b.headerInput(gatewayAccessHeader), fullMatch(".+"))
	}
	return b.matches(b.typedConfig("sni", &networkinputv3.ServerNameInput{}), containing(gatewayAccessLabel))
}

// portGate returns the matcher of the gate in a port's main filter chain.
func (b *builder) portGate(in *Inbound) *onMatch {
	if len(in.GateSet) > 0 {
		in = b.withGateEntries(in)
	}
	workloads, gateways := in.splitGate()
	switch {
	case gateways == nil || !in.Protocol.IsHTTP():
		return b.gateMatcher(workloads)
	case !b.readsServerName():
		return b.gateMatcher(in.Gate)
	}
	return asOnMatch(matcherList(b.gateMatcher(workloads), &fieldMatch{Predicate: b.markedByGateway(), OnMatch: b.gateMatcher(gateways)}))
}

// gatewayCallers returns one predicate for each identity of the port's gateways.
func (b *builder) gatewayCallers(in *Inbound) []*predicate {
	var out []*predicate
	for _, e := range in.Entrances {
		out = append(out, b.callersOf(e)...)
	}
	return out
}

// callersOf returns one predicate for each identity of a gateway.
func (b *builder) callersOf(e Entrance) (out []*predicate) {
	for _, id := range e.IDs {
		out = append(out, b.matches(b.callerInput(), equals(id)))
	}
	return out
}

// denyGatewayRequest returns the denial of a request that no rule allows, or nil if the port has no gateways. If the
// request has lost its user on the way to the rules, the denial names the cause.
func (b *builder) denyGatewayRequest(in *Inbound) *onMatch {
	if len(in.Entrances) == 0 {
		return nil
	}
	var causes []*fieldMatch
	if b.ownTokenCallers(in) != nil {
		causes = append(causes, &fieldMatch{Predicate: b.hasOwnToken(), OnMatch: b.action(ActionToken, rbacv3.RBAC_DENY)})
	}
	return asOnMatch(matcherList(b.action(ActionDefault, rbacv3.RBAC_DENY), append(causes, &fieldMatch{
		Predicate: allOf(b.isCrossSite(), anyOf(b.gatewayCallers(in)...)), OnMatch: b.action(ActionCrossSite, rbacv3.RBAC_DENY),
	})...))
}

// isCrossSite matches a request that a page of another origin has sent to a gateway with the user's login.
// The POST that ends a SAML login or a payment is such a request, so it needs an anonymous grant. If the application answers
// it with a 302 or 303 redirect, the browser's next request has the login again.
func (b *builder) isCrossSite() *predicate {
	return b.matches(b.headerInput(logintoken.CrossSiteHeader), equals("true"))
}

// separateGateways compiles rules with the lower function, in such a way that Callers.Any and Callers.Prefixes never
// match a gateway. The function's result must decide every request.
func (b *builder) separateGateways(in *Inbound, rules []Rule, lower func([]Rule) *onMatch) *onMatch {
	if !slices.ContainsFunc(rules, func(r Rule) bool { return r.Callers.Any || len(r.Callers.Prefixes) > 0 }) {
		return lower(rules)
	}
	return asOnMatch(matcherList(lower(rules), &fieldMatch{
		Predicate: anyOf(append(b.gatewayCallers(in), b.markedByGateway())...),
		OnMatch:   lower(in.gatewayRules(rules)),
	}))
}

// clientPredicate matches the request of a gateway if the client's address is in one of the prefixes. The gateway sets the
// header after a route's own changes. X-Forwarded-For is unsuitable, because Envoy falls back to the gateway's address.
//
// A load balancer may report an IPv4 client in the IPv4-mapped form, which then counts as the IPv4 address.
func (b *builder) clientPredicate(prefixes []string) *predicate {
	const mapped = "::ffff:0.0.0.0/96"
	var ipv4, ipv6 []string
	for _, s := range prefixes {
		if p, _ := netip.ParsePrefix(s); p.Addr().Is4() { // already checked by Validate
			ipv4 = append(ipv4, s, netip.PrefixFrom(netip.AddrFrom16(p.Addr().As16()), 96+p.Bits()).String())
		} else {
			ipv6 = append(ipv6, s)
		}
	}
	client := b.headerInput(logintoken.RealIPHeader)
	var families []*predicate
	if ipv4 != nil {
		families = append(families, b.inRanges(client, ipv4))
	}
	if ipv6 != nil {
		families = append(families, allOf(b.inRanges(client, ipv6), not(b.inRanges(client, []string{mapped}))))
	}
	return anyOf(families...)
}

// anyPathRules returns the matcher for a port's malformed requests, or nil if all of them are denied.
//
// A gateway's request with an ambiguous path is malformed, and so is one with an encoded slash that the port does not allow.
// If the route of its host does not depend on the path, the rules that ignore the path may still allow the request:
//
//	another host or caller, or malformed for another reason  → DENY  form
//	a rule that ignores the path matches                     → ALLOW
//	another rule matches, apart from the path                → DENY  form
//	otherwise                                                → DENY  as with any other path
//
// The last case lets the gateway send a visitor to the login or a step-up.
func (b *builder) anyPathRules(in *Inbound, form requestForm, rules []Rule) *onMatch {
	rules = in.gatewayRules(rules)
	gateways := b.anyPathCallers(in, rules)
	if !form.ambiguous || gateways == nil {
		return nil
	}
	path := b.headerInput(":path")
	excluded := append(b.badAuthorityOrMethod(),
		not(b.matches(path, fullMatch(".*"))), // invalid UTF-8, for which the next expressions would fail
		b.matches(path, fullMatch(logintoken.PrefixLookalikeExpr)))
	if in.RefusesSlashes && !in.EncodedSlashes {
		excluded = append(excluded, b.matches(path, fullMatch(encodedSlashExpr)))
	}
	plain, upgrades := splitUpgrades(rules)
	var webSockets *onMatch
	if len(in.Upgrades) > 0 {
		webSockets = b.lowerWithoutPaths(upgrades, form.unmatched)
	}
	return asOnMatch(matcherList(b.action(ActionForm, rbacv3.RBAC_DENY), &fieldMatch{
		Predicate: allOf(anyOf(gateways...), not(anyOf(excluded...))),
		OnMatch:   asOnMatch(matcherList(b.lowerWithoutPaths(plain, form.unmatched), b.upgradeChecks(webSockets)...)),
	}))
}

// anyPathCallers returns a predicate for the AnyPathHosts of each gateway that has a rule that ignores the path.
func (b *builder) anyPathCallers(in *Inbound, rules []Rule) (out []*predicate) {
	for _, e := range in.Entrances {
		opens := func(r Rule) bool { return ignoresPath(r) && slices.Contains(r.Callers.IDs, e.IDs[0]) }
		if len(e.AnyPathHosts)+len(e.AnyPathPlainHosts) == 0 || !slices.ContainsFunc(rules, opens) {
			continue
		}
		var hosts []*predicate
		plain := b.matches(b.headerInput("x-forwarded-proto"), equals("http"))
		if len(e.AnyPathHosts) > 0 {
			if hosts = append(hosts, b.isForHosts(e.AnyPathHosts, slices.Concat(e.Hosts, e.IdleHosts))); len(e.PlainHosts) > 0 {
				hosts[0] = allOf(not(plain), hosts[0])
			}
		}
		if len(e.AnyPathPlainHosts) > 0 {
			hosts = append(hosts, allOf(plain, b.isForHosts(e.AnyPathPlainHosts, e.PlainHosts)))
		}
		out = append(out, allOf(anyOf(b.callersOf(e)...), anyOf(hosts...)))
	}
	return out
}

// lowerWithoutPaths is like lower for a request whose path cannot be compared. The rules that depend on the path deny the
// requests that they might otherwise have allowed.
func (b *builder) lowerWithoutPaths(rules []Rule, deny *onMatch) *onMatch {
	var allowing, denying []Rule
	l := newLowering(b)
	for _, r := range rules {
		allows := ignoresPath(r)
		r.Paths, r.PathClaims, r.CEL = nil, nil, ""
		if allows {
			allowing = append(allowing, r)
			continue
		}
		if r.Except = slices.DeleteFunc(slices.Clone(r.Except), func(e Except) bool { return e.Paths != nil }); len(r.Except) == 0 {
			r.Except = nil
		}
		denying, l.actions[r.Grant] = append(denying, r), b.action(ActionForm, rbacv3.RBAC_DENY)
	}
	return b.lower(allowing, l.rules(denying, deny))
}
