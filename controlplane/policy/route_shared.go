package policy

import (
	"iter"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/routemerge"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
)

// The routes of one namespace can share a host. The index flattens each set of such routes into a *merged route*, in which
// the first matching rule handles a request, as in any other route. Index.routeOf returns the merged route for a shared host.
// A merged route has neither a rate limit nor a CORS policy, because each of its rules keeps those of its own route.

// SiteRoute is one of the routes that share the hosts of a Site. Its fields are those of the route's own Site.
type SiteRoute struct {
	Route             spec.Ref
	Rules             []RouteRule
	RequestsPerMinute uint32
	CORS              *CORS
}

// MergedRule holds the fields that only the rules of a merged route have. Such a rule has at most one path. If it has no backends,
// statuses or redirect, the gateway responds with the CORS policy of the rule's route, or with 404 if that has none.
type MergedRule struct {
	Route int // the position in Site.Routes
	Rule  int // the position of the written rule in that route
	// Partial is true if the rule has only some of the requests for its path of the written rule.
	Partial bool
	// Within is a second path that a request must match, or nil. WithinClean is its Redirect.MatchesCleanPath.
	Within      *Path
	WithinClean bool
	Preflight   bool // the rule matches only CORS preflights
}

// matches reports whether a request with a canonical path meets the conditions of m, which may be nil.
func (m *MergedRule) matches(r *Request, path string) bool {
	if m == nil {
		return true
	}
	if m.WithinClean {
		path = cleanPath(path)
	}
	return (m.Within == nil || m.Within.Matches(path)) && (!m.Preflight || r.isPreflight())
}

// clauses is like matches, for sets of requests.
func (m *MergedRule) clauses() (out Match) {
	if m != nil && m.Within != nil {
		if out = append(out, pathClause([]Path{*m.Within}, nil)); m.WithinClean {
			out[0].Field = FieldCleanPath
		}
	}
	if m != nil && m.Preflight {
		out = append(out, Clause{Field: FieldPreflight})
	}
	return out
}

// answersPreflights reports whether the gateway responds to the requests of a merged route's rule itself.
func (rule *RouteRule) answersPreflights() bool {
	return rule.Backends == nil && rule.Statuses == nil && rule.Redirect == nil
}

// written returns the routes that make up r, sorted. r may be nil.
func (r *route) written() []*route {
	if r == nil {
		return nil
	} else if r.members == nil {
		return []*route{r}
	}
	return r.members
}

// includes reports whether r is the other route, or a merged route with that member. r may be nil.
func (r *route) includes(other *route) bool {
	return r == other || r != nil && slices.Contains(r.members, other)
}

// origin returns the written route of one of the rules of r, and the rule's position in that route.
func (r *route) origin(rule int) (*route, int) {
	if m := r.rules[rule].Merged; m != nil {
		return r.members[m.Route], m.Rule
	}
	return r, rule
}

// name returns a text such as "EdgeRoute shop/web".
func (r *route) name() string {
	if r.members == nil {
		return "EdgeRoute " + r.ref.String()
	}
	return "the EdgeRoutes " + phrase.List(stringsOf(r.members, func(m *route) string { return m.ref.String() }), 4)
}

// preflightRoute returns the written route whose CORS policy responds to a request, or nil. r may be nil.
func (r *route) preflightRoute(request *Request) *route {
	if r == nil || !request.isPreflight() {
		return nil
	}
	if r.members != nil {
		path, _ := r.readPath(request.Path)
		i := slices.IndexFunc(r.rules, func(rule RouteRule) bool { return rule.matches(request, path) })
		if i < 0 || !r.rules[i].answersPreflights() {
			return nil
		}
		r, _ = r.origin(i)
	}
	if r.cors == nil {
		return nil
	}
	return r
}

// merge returns the merged route for sorted routes, or nil if they are too large.
func merge(members []*route) *route {
	first := members[0]
	r := &route{ref: first.ref, gateways: first.gateways, hosts: first.hosts, members: members}
	matches := make([]routemerge.Route, len(members))
	for i, m := range members {
		r.services, r.apiHosts, matches[i].CORS = append(r.services, m.services...), append(r.apiHosts, m.apiHosts...), m.cors != nil
		matches[i].Derived = m.derived
		for _, rule := range m.rules {
			matches[i].Rules = append(matches[i].Rules, routemerge.Rule{
				Paths: stringsOf(anyPath(rule.Paths), Path.String), Methods: rule.Methods, Headers: len(rule.Headers), Query: len(rule.Query),
			})
		}
	}
	r.services, r.apiHosts = sortedRefs(r.services), sortedSet(r.apiHosts)
	steps, ok := routemerge.New(matches).Flatten()
	if !ok || steps == nil {
		return nil
	}
	rules := widenedRules(members)
	for _, step := range steps {
		rule, possible := mergedRule(rules, step)
		if !possible {
			continue
		}
		var idle []RouteBackend
		if !rule.answersPreflights() {
			idle = members[step.Route].idle[step.Rule]
		}
		r.rules, r.idle = append(r.rules, rule), append(r.idle, idle)
	}
	return r
}

// widenedRules returns a copy of each route's rules, in which no redirect captures the target of any of the routes.
func widenedRules(members []*route) (out [][]RouteRule) {
	all := &route{}
	for _, m := range members {
		all.rules = append(all.rules, m.rules...)
	}
	for i := range all.rules {
		if to := all.rules[i].Redirect; to != nil {
			all.rules[i].Redirect = new(*to)
		}
	}
	all.widenRedirects()
	for _, m := range members {
		out, all.rules = append(out, all.rules[:len(m.rules)]), all.rules[len(m.rules):]
	}
	return out
}

// mergedRule returns the rule for a step, given the rules of each route. It returns false if no request can match.
func mergedRule(rules [][]RouteRule, step routemerge.Step) (rule RouteRule, possible bool) {
	ruleOf := func(e routemerge.Entry) RouteRule {
		rule := rules[e.Route][e.Rule]
		if rule.Paths != nil {
			rule.Paths = rule.Paths[e.Path : e.Path+1 : e.Path+1]
		}
		return rule
	}
	m := &MergedRule{Route: step.Route, Rule: step.Rule, Partial: step.Kind != routemerge.Whole}
	var within RouteRule
	switch step.Kind {
	case routemerge.Whole:
		rule = ruleOf(step.Entry)
	case routemerge.Intersection:
		rule, within = ruleOf(step.Entry), ruleOf(step.Within)
	case routemerge.ForwardedPreflight:
		rule, within, m.Preflight = ruleOf(step.Entry), ruleOf(step.Within).forPreflights(), true
	case routemerge.Preflight:
		within, m.Preflight = ruleOf(step.Entry).forPreflights(), true
		if !within.matchesCleanPath() {
			rule.Paths, within.Paths = within.Paths, nil
		}
	case routemerge.OtherPreflights:
		within, m.Preflight = RouteRule{}.forPreflights(), true
	}
	if !coversEveryPath(within.Paths) {
		m.Within, m.WithinClean = &within.Paths[0], within.matchesCleanPath()
	}
	rule.Merged = m
	return rule, rule.require(&within)
}

// forPreflights returns the rule with the methods and headers of the preflights that belong to it.
func (rule RouteRule) forPreflights() RouteRule {
	if rule.Methods != nil && !slices.Contains(rule.Methods, "OPTIONS") {
		rule.Headers = append(slices.Clip(rule.Headers), HeaderValues{requestMethodHeader, rule.Methods})
	}
	rule.Methods = []string{"OPTIONS"}
	return rule
}

// require adds the methods, headers and query parameters of another rule to the conditions of a rule. It returns false if
// they contradict each other. Two conditions on one header stay separate, because different lines can meet them.
func (rule *RouteRule) require(other *RouteRule) (possible bool) {
	if rule.Methods == nil {
		rule.Methods = other.Methods
	} else if other.Methods != nil {
		rule.Methods = intersection(rule.Methods, other.Methods) // routemerge has checked that they overlap
	}
	byName := func(a, b HeaderValues) int { return strings.Compare(a.Name, b.Name) }
	if other.Headers != nil {
		rule.Headers = slices.CompactFunc(slices.SortedStableFunc(slices.Values(slices.Concat(rule.Headers, other.Headers)), byName), equal[HeaderValues])
	}
	for _, want := range other.Query {
		rule.Query = slices.Clone(rule.Query)
		if i, found := slices.BinarySearchFunc(rule.Query, want, byName); !found {
			rule.Query = slices.Insert(rule.Query, i, want)
		} else if rule.Query[i].Values = intersection(rule.Query[i].Values, want.Values); rule.Query[i].Values == nil {
			return false
		}
	}
	return true
}

// mergedRoutes holds the merged routes of an index, by their first members. It is immutable.
type mergedRoutes map[*route][]*route

// of returns the route that serves a host with the given claimants. It returns nil if there are none, if they are in
// different namespaces, or if they are too large.
func (m mergedRoutes) of(claimants []*route) *route {
	if len(claimants) == 1 {
		return claimants[0]
	}
	for i := 0; len(claimants) > 0 && i < len(m[claimants[0]]); i++ {
		if r := m[claimants[0]][i]; slices.Equal(r.members, claimants) {
			return r
		}
	}
	return nil
}

// mergedAfter returns the merged routes of the index that results from a change.
func (ix *Index) mergedAfter(next *Index, puts []*spec.Document, deletes []spec.Key) mergedRoutes {
	if next.routes == ix.routes {
		return ix.merged
	}
	namespaces := map[string]bool{}
	note := func(k spec.Key) {
		if k.Kind == spec.KindEdgeRoute && !namespaces[k.Namespace] {
			if ref := (spec.Ref{Namespace: k.Namespace, Name: k.Name}); ix.SharesHosts(ref) || next.SharesHosts(ref) {
				namespaces[k.Namespace] = true
			}
		}
	}
	for _, d := range puts {
		note(d.Key())
	}
	for _, k := range deletes {
		note(k)
	}
	return ix.merged.updated(next, namespaces)
}

// SharesHosts reports whether an EdgeRoute exists, and has a host that another route of its namespace has on the same gateway.
func (ix *Index) SharesHosts(ref spec.Ref) (shares bool) {
	if r, ok := ix.routes.Get(key(ref)); ok {
		ix.sharers(r, func([]*route) { shares = true })
	}
	return shares
}

// sharers calls f with the sorted routes of each host that r shares with other routes of its namespace.
func (ix *Index) sharers(r *route, f func([]*route)) {
	for _, g := range r.gateways {
		for _, host := range r.hosts {
			for _, plain := range []bool{false, true} {
				if !r.hasScheme(plain) {
					continue
				} else if all := ix.routesAt(g, r.ref.Namespace, host, plain); len(all) > 1 {
					f(all)
					// Listener isolation leaves some hosts of a wildcard to the routes that are not derived.
					if rest := slices.DeleteFunc(slices.Clone(all), func(r *route) bool { return r.derived != nil }); len(rest) > 1 && len(rest) < len(all) {
						f(rest)
					}
				}
			}
		}
	}
}

// updated returns the merged routes of an index whose routes have changed in some namespaces. It keeps the merged routes whose
// members are unchanged.
func (m mergedRoutes) updated(ix *Index, namespaces map[string]bool) mergedRoutes {
	if len(namespaces) == 0 {
		return m
	}
	out := mergedRoutes{}
	maps.Copy(out, m)
	maps.DeleteFunc(out, func(first *route, _ []*route) bool { return namespaces[first.ref.Namespace] })
	for namespace := range namespaces {
		walk(ix.routes, []byte(namespace+"\x00"), func(r *route) bool {
			ix.sharers(r, func(members []*route) {
				if members[0] != r || out.of(members) != nil {
					return
				}
				merged := m.of(members)
				if merged == nil {
					merged = merge(members)
				}
				if merged != nil {
					out[r] = append(out[r], merged)
				}
			})
			return true
		})
	}
	return out
}

// walkServing calls f with each route that Index.routeOf returns for any of a gateway's hosts, and with those hosts, until f
// returns false.
func (ix *Index) walkServing(g *Gateway, f func(r *route, hosts []string) bool) {
	walk(ix.routesByGateway, key(g.Ref), func(written *route) bool {
		for r, hosts := range ix.serving(g, written) {
			if r.written()[0] == written && !f(r, hosts) {
				return false
			}
		}
		return true
	})
}

// serving groups the hosts that a gateway serves with a written route by the result of Index.routeOf.
func (ix *Index) serving(g *Gateway, written *route) iter.Seq2[*route, []string] {
	var routes []*route
	hosts := map[*route][]string{}
	for _, host := range ix.regionsOf(g, written) {
		if r := ix.routeOf(g, host); r.includes(written) {
			if hosts[r] = append(hosts[r], host); len(hosts[r]) == 1 {
				routes = append(routes, r)
			}
		}
	}
	return func(yield func(*route, []string) bool) {
		for _, r := range routes {
			if !yield(r, hosts[r]) {
				return
			}
		}
	}
}

// SharedHosts returns the hosts of a gateway that several routes share, sorted.
func (ix *Index) SharedHosts(gateway spec.Ref) (out []string) {
	if g, ok := ix.Gateway(gateway); ok && len(ix.merged) > 0 {
		ix.walkSchemes(g, func(g *Gateway, r *route, hosts []string) bool {
			if r.members != nil {
				out = append(out, stringsOf(hosts, g.address)...)
			}
			return true
		})
	}
	return sortedSet(out)
}

// sharedSites returns the value of Ingress.Shared, given the function that returns a route's Site.
func (ix *Index) sharedSites(g *Gateway, site func(*route) Site) (out []Site) {
	if len(ix.merged) == 0 {
		return nil
	}
	members, seen := map[*route]SiteRoute{}, map[*route]bool{}
	ix.walkSchemes(g, func(_ *Gateway, r *route, _ []string) bool {
		if r.members == nil || seen[r] {
			return true
		}
		seen[r] = true
		s := site(r)
		for _, m := range r.members {
			if _, known := members[m]; !known {
				whole := site(m)
				members[m] = SiteRoute{Route: whole.Route, Rules: whole.Rules, RequestsPerMinute: whole.RequestsPerMinute, CORS: whole.CORS}
			}
			s.Routes = append(s.Routes, members[m])
		}
		out = append(out, s)
		return true
	})
	return out
}

// Served returns the sites as the gateway's proxies serve them, so that each host is in one site. They are the Sites without
// their shared hosts, followed by Shared.
func (in *Ingress) Served() []Site {
	if in.Shared == nil {
		return in.Sites
	}
	shared := map[PublicHost]bool{}
	for i := range in.Shared {
		for _, h := range in.Shared[i].Hosts {
			shared[h] = true
		}
	}
	var out []Site
	for _, s := range in.Sites {
		if s.Hosts = slices.DeleteFunc(slices.Clone(s.Hosts), func(h PublicHost) bool { return shared[h] }); len(s.Hosts) > 0 {
			out = append(out, s)
		}
	}
	return append(out, in.Shared...)
}
