package xds

import (
	"slices"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// A virtual host's wildcard always matches several labels, so gateways and their backends match the wildcards of routes
// with regular expressions instead.

// isForHost matches the requests that a virtual host for the given host would match.
func (b *builder) isForHost(host string) *predicate {
	var spellings []*predicate
	for _, domain := range hostDomains(host) {
		spellings = append(spellings,
			b.matches(b.headerInput(":authority"), ignoringCase(equals(domain))),
			b.matches(b.headerInput(":authority"), ignoringCase(beginsWith(domain+":"))))
	}
	return anyOf(spellings...)
}

// authorityMatches matches the requests whose host matches an expression, in any letter case, with any port and with or without
// a final dot.
func (b *builder) authorityMatches(expr string) *predicate {
	return b.matches(b.headerInput(":authority"), fullMatch(`(?i:`+expr+`)\.?(?::[0-9]*)?`))
}

// wildcardsApply matches the requests whose host any wildcard can match.
func (b *builder) wildcardsApply() *predicate {
	return allOf(b.authorityMatches(hostpattern.MatchableExpr), not(b.authorityMatches(hostpattern.MeshExpr)))
}

// inRegion matches the hosts of a name, apart from those of the more specific names in a list. For a wildcard, the request must
// also match wildcardsApply.
func (b *builder) inRegion(name string, names []string) *predicate {
	if !hostpattern.Is(name) {
		return b.isForHost(name)
	}
	all := []*predicate{b.authorityMatches(hostpattern.Expr(name))}
	for _, other := range names {
		if other != name && hostpattern.Covers(name, other) {
			all = append(all, not(b.inRegion(other, nil)))
		}
	}
	return allOf(all...)
}

// isForHosts matches the requests for which the most specific of all names is among the selected ones.
func (b *builder) isForHosts(selected, all []string) *predicate {
	var hosts []*predicate
	for _, name := range selected {
		if !hostpattern.Is(name) {
			hosts = append(hosts, b.isForHost(name))
			continue
		}
		others := slices.DeleteFunc(slices.Clone(all), func(other string) bool { return slices.Contains(selected, other) })
		hosts = append(hosts, allOf(b.wildcardsApply(), b.inRegion(name, others)))
	}
	return anyOf(hosts...)
}
