package xds

import (
	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
)

// authorityExpr matches a Host header that contains a single host with an optional port. The policy requires
// this form because route matching treats everything after the last colon as the port and ignores it. An
// attacker could otherwise hide a second host in the ignored part, and the application might act on that
// host. The expression also forbids "," and "@", because either character can introduce a second host. A ","
// joins two headers, and an "@" separates user information from a host. A host may contain colons only if
// it is an IPv6 address in brackets.
const authorityExpr = `(?:[^:,@]*|\[[0-9a-fA-F:.]+\])(?::[0-9]*)?`

// malformedChecks returns a matcher that denies malformed requests and upgrades, and has no fallback. If the last parameter
// is not nil, it decides WebSocket upgrades.
func (b *builder) malformedChecks(comparesPaths, slashes bool, webSockets *onMatch) *matcherv3.Matcher {
	denyMalformed := b.action(ActionForm, rbacv3.RBAC_DENY)
	validPath := b.hasStoredPath()
	if !comparesPaths { // see requestInputs
		validPath = anyOf(b.hasNormalPath(), validPath)
	}
	fields := []*fieldMatch{{Predicate: b.malformedWith(validPath, slashes), OnMatch: denyMalformed}}
	if webSockets != nil {
		fields = append(fields, &fieldMatch{
			Predicate: b.matches(b.headerInput("upgrade"), ignoringCase(equals("websocket"))),
			OnMatch:   webSockets,
		})
	}
	fields = append(fields, &fieldMatch{Predicate: b.matches(b.headerInput("upgrade"), fullMatch(".+")), OnMatch: denyMalformed})
	return matcherList(nil, fields...)
}

// The malformed method returns a predicate that matches malformed requests. These requests are denied before any rule
// is evaluated. A request with an ambiguous path counts as malformed; authz_path_normalization.lua marks it by storing
// an empty path.
func (b *builder) malformed(slashes bool) *predicate {
	return b.malformedWith(b.hasStoredPath(), slashes)
}

// malformedWith is like malformed, but takes the predicate that recognizes an unambiguous path.
func (b *builder) malformedWith(validPath *predicate, slashes bool) *predicate {
	predicates := []*predicate{
		not(validPath),
		not(b.matches(b.headerInput(":authority"), fullMatch(authorityExpr))),
		b.matches(b.headerInput(":method"), ignoringCase(equals("CONNECT"))),
		b.matches(b.headerInput(":method"), ignoringCase(equals("TRACE"))),
	}
	if !slashes {
		predicates = append(predicates, b.matches(b.filterStateInput(decodedPathStateKey), beginsWith("/")))
	}
	return anyOf(predicates...)
}
