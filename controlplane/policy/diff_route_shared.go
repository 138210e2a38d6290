package policy

import (
	"cmp"
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file compares the routes that share a host.

// outcomeIn returns the outcome of one of a route's rules.
func (g *gatewaySide) outcomeIn(r *route, rule int) (o *outcome) {
	written, _ := r.origin(rule)
	switch {
	case !r.rules[rule].answersPreflights():
		o = g.outcome(&r.rules[rule])
	case written.cors != nil:
		o = preflightOutcome(written.cors)
	default:
		o = nothing(ReasonRoute)
	}
	if written != r {
		o.route = written
	}
	return o
}

// of returns a side that has only the name and the CORS policy that apply to one of the outcomes of s.
func (s *routeSide) of(o *outcome) *routeSide {
	if o.route == nil {
		return s
	}
	return &routeSide{gatewaySide: s.gatewaySide, route: o.route}
}

// shadowedRules warns about the rules of a route that receive no request on a host, because of the other routes there.
func (l *linter) shadowedRules(written *route, g *Gateway) {
	for r, hosts := range l.ix.serving(g, written) {
		if r == written {
			continue
		}
		if l.shadowed == nil {
			l.shadowed = map[*route]map[writtenRule]writtenRule{}
		}
		if l.shadowed[r] == nil {
			l.shadowed[r] = r.shadowed()
		}
		for i := range written.rules {
			if by, ok := l.shadowed[r][writtenRule{written, i}]; ok {
				tie := "Of two equally specific rules, that of the route whose name sorts first wins."
				if written.derived != nil {
					tie = "A more specific hostname wins first. Of two equally specific rules, that of an ordinary EdgeRoute or of the older route wins."
				}
				l.add(spec.WarnRuleShadowed, spec.KindEdgeRoute, written.ref, fmt.Sprintf("spec.rules[%d]", i),
					fmt.Sprintf("the rule receives no requests for %s on EdgeGateway %s, because rule %d of EdgeRoute %s takes precedence", g.address(hosts[0]), g.Ref, by.position+1, by.route.ref),
					"Make the rule more specific than the other rule, or remove it. "+tie)
			}
		}
	}
}

// writtenRule identifies a rule of a written route.
type writtenRule struct {
	route    *route
	position int
}

// shadowed returns the written rules of a merged route that receive no request, each with a rule of another route that takes
// some of its requests. It omits the rules that are too expensive to compare.
func (r *route) shadowed() map[writtenRule]writtenRule {
	writtenAs := func(rule *listedRule) (w writtenRule) {
		w.route, w.position = r.origin(rule.index)
		return w
	}
	rules, budget := forwardingRules(r), new(mdd.Budget(defaultDiffLimits.minimalSteps))
	takers, reached := map[writtenRule]writtenRule{}, map[writtenRule]bool{}
	for _, rule := range rules.all {
		own := writtenAs(rule)
		if reached[own] {
			continue
		}
		var earlier []Requests
		for _, other := range before(rules.overlapping(rule, budget), rule) {
			if earlier = append(earlier, Requests{Where: other.match}); writtenAs(other).route != own.route {
				takers[own] = writtenAs(other)
			}
		}
		if reached[own] = earlier == nil || budget.Err() != nil; !reached[own] {
			_, found, err := search{budget: budget, atOnce: defaultDiffLimits.manyGrants}.outside(Requests{Where: rule.match}, earlier)
			reached[own] = found || err != nil
		}
		if reached[own] {
			delete(takers, own)
		}
	}
	return takers
}

// Move is a set of requests that another route handles after a change.
type Move struct {
	Gateway spec.Ref
	Hosts   []string // sorted
	Requests
	From, To         spec.Ref
	FromRule, ToRule int // the positions of the rules in their routes, starting at 0
}

// Moves returns the requests that change their route on the hosts that several routes share, in this index or the old one.
// It omits the preflights to which a gateway responds itself. If some hosts were too large to compare, it lists them too.
func (ix *Index) Moves(old *Index) (moves []Move, skipped []string) {
	if len(ix.merged)+len(old.merged) == 0 {
		return nil, nil
	}
	ix.walkRoutePairs(old, func(g *Gateway, from, to *route, hosts []string) {
		if from.members == nil && to.members == nil || equal(from, to) {
			return
		}
		found, complete := movesBetween(from, to)
		for _, m := range found {
			m.Gateway, m.Hosts = g.Ref, hosts
			moves = append(moves, m)
		}
		if !complete {
			skipped = append(skipped, hosts...)
		}
	})
	return moves, sortedSet(skipped)
}

// walkRoutePairs calls f with the hosts that both indexes serve, grouped by their old and their new route. The hosts are
// results of Gateway.address.
func (ix *Index) walkRoutePairs(old *Index, f func(g *Gateway, from, to *route, hosts []string)) {
	ix.gatewaySchemes(func(g *Gateway) bool {
		was, existed := old.Gateway(g.Ref)
		if !existed {
			return true
		}
		was = was.WithScheme(g.plain)
		ix.walkServing(g, func(to *route, hosts []string) bool {
			for len(hosts) > 0 {
				from := old.routeOf(was, hosts[0])
				elsewhere := func(host string) bool { return old.routeOf(was, host) != from }
				alike := stringsOf(slices.DeleteFunc(slices.Clone(hosts), elsewhere), g.address)
				if hosts = slices.DeleteFunc(hosts, func(host string) bool { return !elsewhere(host) }); from != nil {
					f(g, from, to, alike)
				}
			}
			return true
		})
		return true
	})
}

// movesBetween returns the moves between two versions of a host's routes, sorted by the rules that receive the requests.
func movesBetween(from, to *route) (moves []Move, complete bool) {
	budget := new(mdd.Budget(maxPortSteps))
	was, is := forwardingRules(from), forwardingRules(to)
	for _, rule := range is.all {
		others := was.overlapping(rule, budget)
		for i, other := range others {
			loser, fromRule := from.origin(other.index)
			winner, toRule := to.origin(rule.index)
			if twin := is.byKey[other.key]; loser.ref != winner.ref && (twin == nil || twin.index >= rule.index) {
				first := slices.Concat(common(before(is.overlapping(rule, budget), rule), is.overlapping(other, budget)), common(others[:i], was.overlapping(other, budget)))
				for _, f := range remainderOf(rule.match.and(other.match), first, budget) {
					moves = append(moves, Move{Requests: f.Requests, From: loser.ref, To: winner.ref, FromRule: fromRule, ToRule: toRule})
				}
			}
			if budget.Err() != nil {
				return nil, false
			} else if other.covers(rule) {
				break
			}
		}
	}
	slices.SortStableFunc(moves, func(a, b Move) int { return cmp.Or(a.To.Compare(b.To), a.ToRule-b.ToRule) })
	return moves, true
}

// remainderOf returns the requests of a match that none of the rules matches. It can fail only by exhausting the budget.
func remainderOf(m Match, rules []*listedRule, budget *mdd.Budget) []finding {
	listed := make([]*allowance, len(rules))
	for i, rule := range rules {
		listed[i] = &allowance{Requests: Requests{Where: rule.match}}
	}
	return remainderOfSet(Requests{Where: m}, listed, budget)
}

// remainderOfSet returns the requests of a set that are in none of the listed sets. It can fail only by exhausting the budget.
func remainderOfSet(r Requests, listed []*allowance, budget *mdd.Budget) []finding {
	s, _ := (&differ{budget: budget, limits: defaultDiffLimits}).newSubtraction(&access{}, &access{}, nil)
	s.many = true
	found, _ := s.remainder(&allowance{Requests: r, id: "rest"}, listed)
	return found
}

// forwardingRules returns the rules of a route without the gateway's responses to preflights.
func forwardingRules(r *route) *ruleList {
	out := newRuleList(nil)
	for _, rule := range newRuleList(r).all {
		if rule.index >= 0 && !r.rules[rule.index].answersPreflights() {
			out.insert(rule)
		}
	}
	return out
}
