package xds

import (
	"slices"

	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// This file estimates the memory that Envoy needs for the routes of sites and services.

// These sizes are in bytes, like those in authz_rbac_cost.go.
const (
	siteCost         = 30_000 // a virtual host with the routes that every site has
	domainCost       = 6000   // a host of a site
	routeCost        = 7000   // a route that forwards requests, without its match
	fallbackCost     = 3000   // the routes that an index repeats for each prefix
	rewriteCost      = 25_000 // a rewrite with its guard
	headerChangeCost = 1000
	originCost       = 1000
	exprCost         = 2500 // a regular expression without its characters
	pathByteCost     = 680  // a character of a path or a query value, with its other spellings
	queryByteCost    = 3800 // a character of a query parameter's name; see otherParameterExpr
	valueByteCost    = 75   // a character of one of several values of a header
	looseSegmentCost = 8000 // a segment in looseSpelling
)

// A routesSize describes some routes.
type routesSize struct {
	routes, cost int64
	// The text field is the length of the literal text. That text is cheap for Envoy, but gives an index or the copies for other
	// spellings as much room as an expression would.
	text int64
}

func (s routesSize) plus(o routesSize) routesSize {
	return routesSize{s.routes + o.routes, s.cost + o.cost, s.text + o.text}
}

func (s routesSize) times(n int64) routesSize {
	return routesSize{n * s.routes, n * s.cost, n * s.text}
}

// room returns the highest cost of routes that are a multiple of the encoded size of s.
func (s routesSize) room(multiple int64) int64 { return multiple * (s.cost + exprByteCost*s.text) }

// literalSize returns the size of texts that a route sends or compares without an expression.
func literalSize(each int64, texts ...string) (s routesSize) {
	for _, text := range texts {
		s.text += int64(len(text))
	}
	s.cost = listCost(each, texts)
	return s
}

// matchSize returns the size of one copy of the result of ruleConditions.
func (r *SiteRule) matchSize() (s routesSize) {
	oneOf := func(values []string) {
		if len(values) == 1 {
			s = s.plus(literalSize(headerChangeCost, values...))
		} else if len(values) > 1 {
			s.cost += exprCost + valueByteCost*(literalSize(0, values...).text+int64(len(values)))
		}
	}
	oneOf(r.Methods)
	for _, h := range r.Headers {
		oneOf(h.Values)
	}
	for _, p := range r.Query {
		s.cost += 2*exprCost + queryByteCost*int64(len(p.Name)) + pathByteCost*(literalSize(0, p.Values...).text+int64(len(p.Values)))
	}
	if r.Merged != nil && r.Merged.Within != nil {
		s.cost += exprCost + pathCost(*r.Merged.Within, r.Merged.WithinClean)
	}
	return s
}

// pathCost returns the cost of a path in an expression. The last parameter is false for exactSpelling.
func pathCost(p Path, loose bool) int64 {
	n := pathByteCost * int64(len(p.Value))
	segments, _ := p.segments()
	for _, s := range segments {
		if loose {
			n += looseSegmentCost
		} else if s == "/" {
			n += exprCost
		}
	}
	return n
}

func (c HeaderChanges) size() routesSize {
	s := literalSize(headerChangeCost/4, c.Remove...)
	for _, values := range [...]map[string]string{c.Set, c.Add} {
		for name, value := range values {
			s = s.plus(literalSize(headerChangeCost/2, name, value))
		}
	}
	return s
}

// size returns the size of one copy of a CORS policy, which may be nil.
func (c *CORS) size() routesSize {
	if c == nil {
		return routesSize{}
	}
	return literalSize(originCost, c.Origins...).plus(literalSize(0, slices.Concat(c.Methods, c.Headers, c.ExposeHeaders)...)).plus(routesSize{cost: routeCost})
}

// size returns the size of a rule's routes, given their number before the paths are added, and what else each of them has.
func (r *SiteRule) size(routes int64, extra routesSize) routesSize {
	each := r.matchSize().plus(r.RequestHeaders.size()).plus(r.ResponseHeaders.size()).plus(extra).plus(routesSize{routes: 1, cost: routeCost})
	for _, name := range r.RequestHeaders.names() {
		each.cost += lookalikeCost(name) / 2
	}
	if to := r.Redirect; to != nil {
		each = each.plus(literalSize(0, to.Path))
	}
	var paths int64
	for _, p := range r.Paths {
		paths += pathCost(p, r.Redirect != nil && r.Redirect.MatchesCleanPath)
	}
	groups := 1 + paths/(maxJoinedExpr*exprByteCost/2) // see spelling.join
	if w := r.Rewrite; w != nil {
		each = each.plus(literalSize(exprCost, w.start()))
		groups, routes = max(groups, int64(len(w.From))), routes+1
		each.cost += (rewriteCost - routeCost) / routes
	}
	if r.Paths != nil {
		each.cost += exprCost
	}
	return each.times(groups).plus(routesSize{cost: paths}).times(routes)
}

// retryCopies returns the number of routes that a rule needs for each backend at a gateway.
func (r *SiteRule) retryCopies() int64 {
	if r.Retry != nil && r.Retry.Attempts > 0 && !r.Retry.NonIdempotent {
		return 2
	}
	return 1
}

// ruleSize returns the size of the result of ruleRoutes.
func (s *Site) ruleSize(r *SiteRule) routesSize {
	backends := int64(len(r.Backends))
	if slices.ContainsFunc(slices.Concat(r.Backends, r.Idle), func(to Backend) bool { return to.Subset != "" }) {
		backends++ // see splitSessions
	}
	routes, extra := max(1, backends*r.retryCopies()+2*int64(len(r.Statuses))), routesSize{}
	switch c := s.routeOf(r).CORS; {
	case c == nil:
	case r.Merged == nil:
		if len(r.Backends) == 0 || r.Statuses != nil {
			extra = literalSize(2*conditionCost, c.ExposeHeaders...) // see CORS.responseHeaders
		}
	case c.trustsOrigins():
		routes, extra = 2*routes, c.size().times(2)
	default:
		extra = c.size()
	}
	return r.size(routes, extra)
}

// maxComparedRules limits the pairs of rules that Site.cost compares. Beyond it, the cost is an upper bound.
const maxComparedRules = 1 << 20

// A sizedGroup holds the estimated size of a routeGroup.
type sizedGroup struct {
	routesSize
	paths []Path // nil if the routes may match any path
}

// spellingSizes returns an upper bound for the copies that siteRoutes adds, given the sizes of the site's rules.
func (s *Site) spellingSizes(own []sizedGroup, total routesSize) (copies []sizedGroup) {
	var limited []limitedRule
	room, compared := total.room(maxSpellingGrowth), 0
	for i := range s.Rules {
		if len(s.Rules[i].Backends) == 0 {
			continue
		}
		rule := newLimitedRule(s, &s.Rules[i])
		for _, other := range limited {
			if compared++; rule.limits.tightenedBy(other.limits) != rule.limits && other.guards(rule.SiteRule) {
				if compared += len(rule.starts) * len(other.starts); rule.mayShare(other) {
					size := other.respelledSize(own[i].routesSize)
					copies, room = append(copies, sizedGroup{size, other.Paths}), room-size.cost
				}
			}
			if room < 0 || compared > maxComparedRules {
				return []sizedGroup{{routesSize: routesSize{cost: total.room(maxSpellingGrowth)}}}
			}
		}
		if rule.limits.perMinute+rule.limits.bodyBytes > 0 && len(rule.Paths)+len(rule.Query) > 0 {
			limited = append(limited, rule)
		}
	}
	return copies
}

// respelledSize returns the size of the result of respelled for a rule and some routes.
func (r *SiteRule) respelledSize(of routesSize) routesSize {
	var paths int64
	for _, p := range r.Paths {
		paths += pathCost(p, true) + looseSegmentCost
	}
	groups := 1 + paths/(maxJoinedExpr*exprByteCost/2)
	return of.plus(r.matchSize().plus(routesSize{cost: exprCost}).times(of.routes)).times(groups).plus(routesSize{cost: paths * of.routes})
}

// indexCost returns an upper bound for the index that setRoutes adds to the groups, whose sizes add up to the given total.
func indexCost(groups []sizedGroup, total routesSize) int64 {
	const fixedGroups = 5 // see siteHost
	if len(groups)+fixedGroups <= maxListedRules && total.cost < maxJoinedExpr*exprByteCost/2 {
		return 0
	}
	byPrefix := map[string]int64{"/": fallbackCost}
	for _, g := range groups {
		if g.paths == nil {
			byPrefix["/"] += g.cost
		}
		for _, p := range g.paths {
			byPrefix[literalPrefix(p)] += g.cost
		}
	}
	var n int64
	for prefix := range byPrefix {
		for end := range len(prefix) {
			n += byPrefix[prefix[:end+1]]
		}
	}
	return min(n, total.room(maxIndexGrowth))
}

// cost returns the cost of the result of siteHost.
func (s *Site) cost() int64 {
	var total routesSize
	groups := make([]sizedGroup, len(s.Rules))
	for i := range s.Rules {
		r := &s.Rules[i]
		if groups[i] = (sizedGroup{s.ruleSize(r), r.Paths}); r.Merged != nil && r.Merged.Within != nil {
			groups[i].paths = []Path{*r.Merged.Within}
		}
		total = total.plus(groups[i].routesSize)
	}
	for _, g := range s.spellingSizes(groups, total) {
		groups, total = append(groups, g), total.plus(g.routesSize)
	}
	n := siteCost + s.CORS.size().cost + total.cost + indexCost(groups, total)
	for i := range s.Routes {
		n += s.Routes[i].CORS.size().cost
	}
	return n
}

// siteCost returns the cost of a site on all public ports.
func (c *Config) siteCost(s *Site) int64 {
	n, b := domainCost*int64(len(s.Hosts)), &builder{c: c}
	for _, hosts := range s.APIHosts {
		n += listCost(valueCost, hosts)
	}
	costs := map[bool]int64{} // by whether the hosts are wildcards
	for _, p := range c.Ingress().Ports {
		for _, hosts := range b.hostGroups(p, s) {
			wildcard := hostpattern.Is(hosts[0].Host)
			if costs[wildcard] == 0 && wildcard {
				costs[wildcard] = s.withCORSOnRoutes().cost()
			} else if costs[wildcard] == 0 {
				costs[wildcard] = s.cost()
			}
			n += costs[wildcard]
		}
	}
	return n
}

// serviceRouteCopies is the usual number of virtual hosts that have the result of callRoutes for one destination.
const serviceRouteCopies = 4

// cost returns the cost of one of a destination's ServiceRoutes.
func (r *ServiceRoute) cost(d *Destination) (n int64) {
	for i := range r.Rules {
		rule, routes := &r.Rules[i], int64(1)
		if d.Affinity.Cookie != "" || d.Affinity.Caller { // see split
			routes += int64(len(rule.Backends))
		}
		const byIdempotence = 2
		n += rule.size(byIdempotence*routes+2*int64(len(rule.Statuses)), routesSize{cost: originCost * int64(len(rule.Backends))}).cost
	}
	return serviceRouteCopies * n
}
