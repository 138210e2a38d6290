package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// String describes who approves the requests for a grant, and for how long.
func (t *onRequest) String() string {
	return fmt.Sprintf("by %s, for at most %s", strings.TrimPrefix(t.approvers.String(), "for "), spec.FormatDuration(t.maxDuration))
}

// covers reports whether t permits every approval that o permits.
func (t *onRequest) covers(o *onRequest) bool {
	wide, narrow := t.approvers, o.approvers
	implied := func(c UserClaim) bool {
		return slices.ContainsFunc(narrow.Claims, func(n UserClaim) bool {
			return n.Name == c.Name && len(intersection(n.Values, c.Values)) == len(n.Values)
		})
	}
	return t.maxDuration >= o.maxDuration && wide.Provider == narrow.Provider &&
		(wide.MaxAge == 0 || narrow.MaxAge > 0 && narrow.MaxAge <= wide.MaxAge) &&
		!slices.ContainsFunc(wide.Claims, func(c UserClaim) bool { return !implied(c) })
}

// possibleRulesOf returns the enforced rules of a port, and the rules that approvals could add to them.
func (ix *Index) possibleRulesOf(c *callee, p *Port) []Rule {
	return ix.rulesOf(c, p, func(g *grant) bool { return !g.shadow })
}

// withNarrowerApprovals repeats each rule whose grant has narrower onRequest terms in the other spec, with those terms.
// Diff treats different terms as unrelated, so it would otherwise report that wider terms also deny requests.
func (s side) withNarrowerApprovals(rules []Rule) []Rule {
	for i := 0; i < len(rules); i++ {
		r := rules[i]
		if r.approval == nil {
			continue
		}
		if g, ok := s.other.grants.Get(key(r.Grant)); ok && g.onRequest != nil && r.approval.covers(g.onRequest) && !g.onRequest.covers(r.approval) {
			r.approval = g.onRequest
			i++
			rules = slices.Insert(rules, i, r)
		}
	}
	return rules
}

// gatewayNames returns the names of all gateways, sorted.
func (ix *Index) gatewayNames() (out []spec.Ref) {
	ix.Gateways(func(g *Gateway) bool {
		out = append(out, g.Ref)
		return true
	})
	return out
}

// NeedsApproval reports whether the requests in c are or were allowed only after an approval.
func (c *Change) NeedsApproval() bool {
	return slices.ContainsFunc(c.Where.of(FieldApproval), func(clause Clause) bool { return !clause.Not })
}

// Anonymous reports whether c includes requests that arrive at a service through a gateway without a user.
func (c *Change) Anonymous() bool {
	return c.Gateway && c.Service != (spec.Ref{}) && !slices.ContainsFunc(c.Where, func(clause Clause) bool { return !clause.Not && clause.namesProviders() })
}
