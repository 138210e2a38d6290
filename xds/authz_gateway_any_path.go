package xds

import (
	"slices"

	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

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
