package policy

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// If the grants allow both the old and the new path of a URL, a changed rewrite changes no verdict. It can still publish other
// parts of a backend, so this file compares the requests that the backends receive.

// Exposure lists allowed requests that a backend receives through a rule after a rewrite has changed, and that it could not
// receive through the same hosts before.
type Exposure struct {
	Gateway, Route spec.Ref
	Rule           int      // the position of the rule in the route, starting at 0
	Hosts          []string // sorted
	Backend        string   // as namespace/name:port
	// RewriteBefore and RewriteAfter are the results of Rewrite.String for an old rule for the same URLs, and for this rule.
	RewriteBefore, RewriteAfter string
	// Received has the methods and paths as the backend receives them. The grants may have further conditions. It is nil if the
	// routes were too large to compare.
	Received  []Requests
	Grants    []string // sorted
	Anonymous bool     // the grants need no user
}

// Exposures returns what the changes to rewrites since the old index expose. A backend with the weight 0 counts.
func (ix *Index) Exposures(old *Index, now time.Time) (out []Exposure) {
	if !ix.hasRewrites() && !old.hasRewrites() {
		return nil
	}
	ix.walkRoutePairs(old, func(g *Gateway, from, to *route, hosts []string) {
		if from == to || !from.hasRewrite() && !to.hasRewrite() || equal(from, to) {
			return
		}
		x := &exposer{
			ix: ix, old: old, gateway: g, now: now, from: from, to: to, was: newRuleList(from), is: newRuleList(to),
			budget: new(mdd.Budget(maxPortSteps)), known: map[servicePort][]*allowance{},
		}
		for _, rule := range x.is.all {
			for _, e := range x.ofRule(rule) {
				e.Gateway, e.Hosts = g.Ref, hosts
				if out = append(out, e); e.Received == nil {
					return
				}
			}
		}
	})
	return out
}

// hasRewrites reports whether any route has a rewrite.
func (ix *Index) hasRewrites() (found bool) {
	walk(ix.routes, nil, func(r *route) bool {
		found = r.hasRewrite()
		return !found
	})
	return found
}

func (r *route) hasRewrite() bool {
	return slices.ContainsFunc(r.rules, func(rule RouteRule) bool { return rule.Rewrite != nil })
}

// exposer compares two versions of a host's route.
type exposer struct {
	ix, old  *Index
	gateway  *Gateway
	now      time.Time
	from, to *route
	was, is  *ruleList
	budget   *mdd.Budget
	known    map[servicePort][]*allowance // the cache of receivedBefore
}

// ofRule returns the exposures of a new rule. If the budget runs out, the last one has no requests.
func (x *exposer) ofRule(rule *listedRule) (out []Exposure) {
	if rule.index < 0 || len(x.to.listedBackends(rule.index)) == 0 {
		return nil
	}
	reach := x.to.reach(x.is, rule, x.budget)
	e := Exposure{Route: reach.Route, Rule: reach.Rule, RewriteAfter: reach.Rewrite.String()}
	var changed bool
	if e.RewriteBefore, changed = x.otherRewrite(rule, reach); !changed && x.budget.Err() == nil {
		return nil
	}
	seen := map[servicePort]bool{}
	for _, at := range x.ix.portsOfRule(x.to, rule.index) {
		if !seen[at] {
			seen[at], e.Backend = true, at.String()
			out = append(out, x.atPort(e, reach, at)...)
		}
	}
	if x.budget.Err() != nil {
		return []Exposure{e}
	}
	return out
}

// otherRewrite returns the rewrite of an old rule that forwarded some of the requests of a new rule with other paths.
func (x *exposer) otherRewrite(rule *listedRule, reach Reach) (string, bool) {
	for _, other := range x.was.overlapping(rule, x.budget) {
		if other.index < 0 || len(x.from.listedBackends(other.index)) == 0 || x.from.rules[other.index].Rewrite.String() == reach.Rewrite.String() {
			continue
		}
		if twin := x.is.byKey[other.key]; twin != nil && twin.index < rule.index {
			continue // an earlier rule still has those requests
		}
		was := x.from.reach(x.was, other, x.budget)
		if _, found, _ := (search{budget: x.budget, atOnce: defaultDiffLimits.manyGrants}).outside(reach.and(was.Requests), nil); found {
			return was.Rewrite.String(), true
		}
	}
	return "", false
}

// atPort completes an exposure for the anonymous grants of a port, and one for its other grants. It omits the empty ones.
func (x *exposer) atPort(blank Exposure, reach Reach, at servicePort) (out []Exposure) {
	listed, rules := slices.Clone(x.receivedBefore(at)), x.ix.rulesThrough(x.gateway.Ref, at.service, at.port)
	for _, anonymous := range []bool{true, false} {
		e := blank
		for _, rule := range rules {
			if (rule.Users == nil) != anonymous || x.gateway.plain && !anonymous || rule.shadow || rule.Preflight || !rule.Until.IsZero() && !x.now.Before(rule.Until) {
				continue
			}
			anyUser := rule.forAnyUser()
			for _, received := range reach.received() {
				if !mayOverlap(received.Where, anyUser.requests().Where, x.budget) {
					continue
				}
				for _, f := range remainderOfSet(received.and(anyUser.requests()), listed, x.budget) {
					e.Received, e.Grants = append(e.Received, f.withoutRepeats()), append(e.Grants, rule.Grant.String())
					listed = append(listed, &allowance{Requests: f.Requests})
				}
			}
		}
		if e.Grants, e.Anonymous = sortedSet(e.Grants), anonymous; e.Received != nil {
			out = append(out, e)
		}
	}
	return out
}

// receivedBefore returns the requests that the old route could send to a port.
func (x *exposer) receivedBefore(at servicePort) []*allowance {
	out, known := x.known[at]
	if known {
		return out
	}
	for _, rule := range x.was.all {
		if rule.index >= 0 && slices.Contains(x.old.portsOfRule(x.from, rule.index), at) {
			for _, received := range x.from.reach(x.was, rule, x.budget).received() {
				out = append(out, &allowance{Requests: received})
			}
		}
	}
	x.known[at] = out
	return out
}
