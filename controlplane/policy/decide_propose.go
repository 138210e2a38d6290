package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// ProposeGrant returns the result of SmallestGrant if that grant is safe to offer as the fix for a denied request.
// Otherwise, it returns nil and a sentence that says why not.
//
// Whoever sent the request chose its method and path, so a proposal never has a wildcard. The exception is the path
// pattern in ids, which the caller of this method derives from several requests. It may be empty.
func (ix *Index) ProposeGrant(r Request, ids string) (grant *spec.Document, whyNot string) {
	const withheld = "no grant is proposed, because "
	literal := !strings.Contains(r.Path, anySegment)
	if ids != "" && literal {
		r.Path = ids
	}
	grant, exact, reasons := ix.SmallestGrant(r)
	_, isGateway := ix.GatewayCaller(r.CallerID)
	switch {
	case grant == nil && isGateway && r.Token.State != TokenValid:
		return nil, withheld + strings.Join(reasons, "; ")
	case grant == nil:
		return nil, "adding a grant would not be enough to allow the request: " + strings.Join(reasons, "; ")
	}
	from, to := grant.GetGrant().GetFrom(), grant.GetGrant().GetTo()
	if from.GetUsers() == nil {
		r.Token = Token{}
	}
	switch bypassed := ix.BypassedGrant(r); {
	case bypassed != "":
		return nil, withheld + "it would bypass " + bypassed + "; meet that condition, or edit that grant"
	case from.GetUsers() != nil && len(from.GetUsers().GetSubjects()) == 0:
		return nil, withheld + "the user's subject is unknown, so it would allow every user of the provider"
	case !exact && (ids == "" || !literal || to.GetMethods() == nil || !slices.Equal(to.GetPaths(), []string{ids})):
		return nil, withheld + "only a wildcard could match this method and path, and the caller chose them; write the pattern that you intend"
	}
	return grant, ""
}

// BypassedGrant names a grant and its restriction that a new grant for a request would bypass, or returns "" if there is
// none. Such a grant covers the request's caller, port and path, with any method. The new grant is assumed to name the
// request's user if the request has one, and to have no other conditions.
func (ix *Index) BypassedGrant(r Request) (bypassed string) {
	for _, r.Service = range ix.Resolve(r.Service) {
		e, ok := ix.evaluationOf(r)
		if !ok {
			continue
		}
		check := func(g *grant) bool {
			if restriction := e.restrictionOf(g); restriction != "" {
				bypassed = fmt.Sprintf("grant %s, which %s", g.ref, restriction)
			}
			return bypassed == ""
		}
		if e.callee == nil {
			walk(ix.byService, key(e.target.ref), check)
		} else {
			ix.grantsTo(e.callee, check)
		}
		if bypassed != "" {
			break
		}
	}
	return bypassed
}

// restrictionOf describes how a grant restricts the caller's access to the request's path, or returns "" if it does not.
func (e *evaluation) restrictionOf(g *grant) string {
	f := g.matchOn(e.port)
	if g.document.GetLearn() || g.isApproval() || !e.reaches(g) || !f.ok || !e.index.resolveCallers(g.callers).contains(e.caller) {
		return ""
	}
	if rule := e.index.rule(g, f); !e.request.TCP {
		rule.PathClaims, _ = e.index.pathClaims(rule.Users, rule.Paths)
		anyUser, asked := rule.forAnyUser(), PathOf(e.path)
		switch {
		case !anyUser.path(e.path, Token{}) && !slices.ContainsFunc(anyUser.Paths, func(p Path) bool { return asked.Matches(p.String()) }):
			return ""
		case rule.excepts(e.request.Method, e.path):
			return "excludes the request with \"except\""
		case slices.ContainsFunc(rule.Paths, func(p Path) bool { return p.Kind == OfUser && p.ForAnyUser().Matches(e.path) }):
			return "limits users to their own paths"
		}
	}
	if g.onRequest != nil {
		return "requires an approval"
	}
	c := g.conditions
	if c.Users.onlySelects(e.request.Token) {
		c.Users = nil
	}
	if texts := c.texts(); texts != nil {
		return "has a condition (" + strings.Join(texts, ", ") + ")"
	}
	return ""
}

// onlySelects reports whether the condition only selects people of the token's provider, which a grant for the token's
// subject does too. Any other claim may describe how the user has logged in, as acr does.
func (u *Users) onlySelects(t Token) bool {
	return u != nil && t.State == TokenValid && u.Provider == t.Provider && u.MaxAge == 0 &&
		!slices.ContainsFunc(u.Claims, func(c UserClaim) bool { return c.Name != subjectClaim.Name && c.Name != "groups" })
}
