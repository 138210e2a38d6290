package policy

import (
	"cmp"
	"fmt"
	"math"
	"net/netip"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file expresses the step-by-step checks of decide.go as clauses. TestDiff verifies that the clauses and
// the checks agree.

// allowance is the set of requests that one rule or Exception allows.
type allowance struct {
	Requests
	reason string // same format as Decision.Reason
	id     string // the result of Requests.key
}

// requests returns the methods, paths, and upgrades that a rule allows on a non-TCP port.
func (rule *Rule) requests() Requests {
	upgrade := Clause{Field: FieldUpgrade, Not: rule.Upgrades == nil}
	out := Requests{Where: Match{upgrade}}
	if rule.Methods != nil {
		out.Where = append(out.Where, stringClause(FieldMethod, rule.Methods...))
	}
	if rule.Upgrades != nil {
		out.Where = append(out.Where, stringClause(FieldMethod, "GET"))
	}
	if rule.Paths != nil {
		out.Where = append(out.Where, pathClause(rule.Paths, rule.PathClaims))
	}
	for _, x := range rule.Except {
		var m Match
		if x.Methods != nil {
			m = append(m, stringClause(FieldMethodAnyCase, x.Methods...))
		}
		if x.Paths != nil {
			m = append(m, newClause(FieldPathAnyCase, x.Paths, Path.String))
		}
		out.Except = append(out.Except, m)
	}
	if rule.exceptsPaths() {
		out.Except = append(out.Except, Match{{Field: FieldOddPath}})
	}
	return out
}

func pathClause(paths []Path, claims []Claim) Clause {
	list := make([]userPath, len(paths))
	for i, p := range paths {
		list[i].Path = p
		for _, s := range p.ClaimSegments() {
			list[i].claims = append(list[i].claims, claims[slices.IndexFunc(claims, func(c Claim) bool { return c.Name == s.Claim })])
		}
	}
	return newClause(FieldPath, list, userPath.String)
}

// side is the spec before or after a change.
type side struct {
	*Index
	name  string // "before" or "after"
	other *Index
}

// The label method returns the value for Clause.Side, which identifies the spec that defines the clause's
// provider, claim, or authorizer. The result is "before" or "after", depending on which side of the change s
// represents. If the definition is the same on both sides, the caller passes true and the result is "".
func (s side) label(same bool) string {
	if same {
		return ""
	}
	return s.name
}

// tokenClause returns a clause about the JWTs that the given providers accept, or that name them if f is FieldIssuer.
func (s side) tokenClause(f Field, providers ...string) Clause {
	verifying := func(p *Provider) *Provider {
		if f == FieldIssuer {
			return &Provider{Name: p.Name, Issuer: p.Issuer}
		}
		return &Provider{
			Name: p.Name, Issuer: p.Issuer, Audiences: p.Audiences, ClientClaim: p.ClientClaim, SubjectClaim: p.SubjectClaim,
			InlineKeys: p.InlineKeys, KeysURI: p.KeysURI, CA: p.CA, ClockSkew: p.ClockSkew,
		}
	}
	var verifiers []verifier
	label := ""
	for _, name := range providers {
		p, _ := s.Provider(name)
		there, known := s.other.Provider(name)
		v := verifier{verifying(p), s.label(!known || equal(verifying(p), verifying(there)))}
		verifiers, label = append(verifiers, v), cmp.Or(label, v.side)
	}
	c := newClause(f, verifiers, func(v verifier) string { return v.Name })
	c.Side = label
	return c
}

// conditionClauses returns a clause for each condition.
func (s side) conditionClauses(c Conditions) []Clause {
	var out []Clause
	if c.Preflight {
		out = append(out, Clause{Field: FieldPreflight})
	}
	if u := c.Users; u != nil {
		out = append(out, s.tokenClause(FieldUser, u.Provider))
		for _, claim := range u.Claims {
			out = append(out, s.claimClause(u.Provider, claim))
		}
		if u.MaxAge > 0 {
			out = append(out, newClause(FieldLoginWithin, []time.Duration{u.MaxAge}, spec.FormatDuration))
		}
	}
	for _, h := range c.Headers {
		out = append(out, headerClause(FieldHeader, h.Name, h.Values))
	}
	if c.Windows != nil {
		out = append(out, newClause(FieldWindow, c.Windows, Window.String))
	}
	if !c.Until.IsZero() {
		out = append(out, beforeClause(c.Until))
	}
	if c.Sources != nil {
		out = append(out, newClause(FieldSource, c.Sources, netip.Prefix.String))
	}
	if c.CEL != nil {
		out = append(out, newClause(FieldCEL, []*spec.Expr{c.CEL}, (*spec.Expr).String))
	}
	return out
}

func (s side) claimClause(provider string, claim UserClaim) Clause {
	c := stringClause(FieldClaim, claim.Values...)
	c.Name, c.claim = claim.Name, claim.Claim
	c.Side = s.label(!s.redefines(provider, claim.Claim))
	return c
}

// labelPaths returns a copy of the path clause c. A path can refer to a JWT claim whose definition differs
// between the specs before and after a change. In that case, labelPaths sets the copy's Side field to record
// which definition applies.
func (s side) labelPaths(provider string, c Clause) Clause {
	c.parsed = slices.Clone(c.parsed)
	for i, p := range parsedOf[userPath]([]Clause{c}) {
		if p.redefined = slices.ContainsFunc(p.claims, func(claim Claim) bool { return s.redefines(provider, claim) }); p.redefined {
			c.parsed[i], c.Side = p, s.name
		}
	}
	return c
}

// redefines reports whether the other spec declares a provider's claim differently.
func (s side) redefines(provider string, claim Claim) bool {
	there, known := s.other.Provider(provider)
	if !known {
		return false
	}
	if claim.Name == subjectClaim.Name {
		return !equal(there.subject(), claim)
	}
	declared, is := there.Claims[claim.Name]
	return is && !equal(declared, claim)
}

// ruleAllowance returns the requests that a rule allows on a port.
func (s side) ruleAllowance(p *Port, rule *Rule) *allowance {
	var r Requests
	if p.Protocol != TCP {
		r = rule.requests()
	}
	for i, c := range r.Where {
		if c.pathClaims() != nil {
			r.Where[i] = s.labelPaths(rule.Users.Provider, c)
		}
	}
	if rule.approval != nil {
		r.Where = append(r.Where, stringClause(FieldApproval, rule.approval.String()))
	}
	r.Where = r.Where.with(s.conditionClauses(rule.Conditions)...)
	return &allowance{r, reason.ByGrant(rule.Grant.String()), r.key()}
}

// exceptionAllowance returns the plaintext requests that an Exception allows on a port.
func (s side) exceptionAllowance(p *Port, e Plaintext) *allowance {
	r := Requests{Where: s.conditionClauses(Conditions{Sources: e.CIDRs, Until: e.Until})}
	if p.Protocol != TCP && !p.WebSocket {
		r.Where = append(r.Where, Clause{Field: FieldUpgrade, Not: true})
	}
	r.Where = r.Where.with()
	return &allowance{r, reason.ByException(e.Exception.String()), r.key()}
}

// blockMatch returns the requests that a Block denies, assuming that the Block applies to the caller. The last
// parameter lists the providers whose JWTs the port verifies.
func (s side) blockMatch(b Block, verified []Provider) Match {
	m := Match{}.with(s.conditionClauses(Conditions{Until: b.Until})...)
	if b.Users == nil {
		return m
	}
	field := FieldIssuer
	if slices.ContainsFunc(verified, func(p Provider) bool { return p.Name == b.Users.Provider }) {
		field = FieldUser // the port denies the provider's invalid JWTs anyway
	}
	return m.with(s.tokenClause(field, b.Users.Provider), s.claimClause(b.Users.Provider, UserClaim{b.Users.Claim(), b.Users.Subjects}))
}

// instanceClause returns a clause about the instances at a plaintext caller's address.
func instanceClause(f Field, text string, has func(Instance) bool) Clause {
	return Clause{Field: f, Values: []string{text}, parsed: []any{has}}
}

// mayOverlap is a fast, conservative overlap test. If it returns false, no request matches both m and o.
func (m Match) mayOverlap(o Match) bool {
	for i := range m {
		for j := range o {
			if a, b := &m[i], &o[j]; (a.Field == b.Field || a.hasPatterns() && b.hasPatterns()) && a.Name == b.Name && a.excludes(*b) {
				return false
			}
		}
	}
	return true
}

// hasPatterns reports whether the clause holds only if one of its patterns matches the result of cleanPath.
func (c *Clause) hasPatterns() bool { return c.Field == FieldPath || c.Field == FieldCleanPath }

// excludes reports whether clauses c and o are obviously mutually exclusive. Both clauses must have the same
// field and name, or both must have patterns.
func (c Clause) excludes(o Clause) bool {
	switch {
	case c.Not || o.Not:
		return c.Field == FieldUpgrade && c.Not != o.Not
	case c.hasPatterns():
		return !some(c, func(a userPath) bool {
			return some(o, func(b userPath) bool { return !a.clashesWith(b.Path) && a.Intersects(b.Path) })
		})
	case c.Field == FieldSource:
		return !some(c, func(a netip.Prefix) bool { return some(o, a.Overlaps) })
	case c.Field == FieldClaim && (c.claim.hasSeveral() || c.claim.Kind != o.claim.Kind || !slices.Equal(c.claim.Path, o.claim.Path)):
		return false
	case c.Field == FieldMethod, c.Field == FieldHeader, c.Field == FieldQuery, c.Field == FieldUser, c.Field == FieldIssuer, c.Field == FieldClaim:
		return intersection(c.Values, o.Values) == nil
	}
	return false
}

// clashesWith reports whether p and o have different literal segments at one position. It allocates nothing, which
// matters because every pair of a port's paths is compared.
func (p Path) clashesWith(o Path) bool {
	literal := func(segment string) bool { return segment != "" && segment[0] != '*' && segment[0] != '{' }
	for a, b := p.Pattern, o.Pattern; a != "" && b != ""; {
		var x, y string
		x, a = cutSegment(a)
		if y, b = cutSegment(b); x != y && literal(x) && literal(y) {
			return true
		}
	}
	return false
}

// breadth estimates the fraction of all requests that m matches. Subtracting broader sets first produces
// shorter descriptions.
func (m Match) breadth() float64 {
	out := 1.0
	for _, c := range m {
		part := float64(len(c.Values)+1) / 64
		if c.hasPatterns() {
			part = 0
			for _, p := range parsedOf[userPath]([]Clause{c}) {
				part += p.breadth()
			}
		}
		out *= math.Tanh(part)
	}
	return out
}

func (p Path) breadth() float64 {
	out := 0.25 / float64(1+len(p.ClaimSegments()))
	for _, s := range p.segments() {
		switch s {
		case anyRest:
			out *= 4
		case anySegment:
			out /= 2
		default:
			out /= 512
		}
	}
	return out
}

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
