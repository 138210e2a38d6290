package spec

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/internal/routemerge"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file checks the routes of one namespace that share a host.

const maxRedirects = 20 // browsers follow no more

// routeSlot is a host with one scheme.
type routeSlot struct{ scheme, host string }

func routeSlots(route *ztv1.EdgeRoute) (out []routeSlot) {
	for _, scheme := range []string{"https", "http"} {
		if slices.Contains(route.GetSchemes(), scheme) || scheme == "https" && len(route.GetSchemes()) == 0 {
			for _, host := range route.GetHosts() {
				out = append(out, routeSlot{scheme, host})
			}
		}
	}
	return out
}

// routeGroup is a set of routes that share one or more hosts.
type routeGroup struct {
	routes []*Document // sorted
	slots  []routeSlot // sorted
	order  *routemerge.Order
	steps  []routemerge.Step // nil if the routes are too large
}

// routeGroups returns the groups among the routes of one namespace on a gateway.
func routeGroups(routes []*Document) (groups []*routeGroup) {
	if len(routes) < 2 {
		return nil
	}
	bySlot := map[routeSlot][]*Document{}
	for _, d := range slices.SortedFunc(slices.Values(routes), func(a, b *Document) int { return a.Key().Compare(b.Key()) }) {
		for _, slot := range routeSlots(d.GetEdgeRoute()) {
			if listed := bySlot[slot]; listed == nil || listed[len(listed)-1] != d {
				bySlot[slot] = append(listed, d)
			}
		}
	}
	var shared []routeSlot
	for slot, members := range bySlot {
		if len(members) > 1 {
			shared = append(shared, slot)
		}
	}
	slices.SortFunc(shared, func(a, b routeSlot) int { return cmp.Or(cmp.Compare(a.host, b.host), cmp.Compare(a.scheme, b.scheme)) })
	byMembers := map[string]*routeGroup{}
	for _, slot := range shared {
		var names strings.Builder
		for _, d := range bySlot[slot] {
			names.WriteString(d.Ref().Name + " ")
		}
		g := byMembers[names.String()]
		if g == nil {
			g = &routeGroup{routes: bySlot[slot]}
			byMembers[names.String()], groups = g, append(groups, g)
		}
		g.slots = append(g.slots, slot)
	}
	return groups
}

func (g *routeGroup) flatten() {
	routes := make([]routemerge.Route, len(g.routes))
	for i, d := range g.routes {
		routes[i].CORS, routes[i].Derived = d.GetEdgeRoute().GetCors() != nil, d.GetMetadata().GetDerivedFrom()
		for _, rule := range d.GetEdgeRoute().GetRules() {
			match := routemerge.Rule{Paths: rulePaths(rule), Headers: len(rule.GetHeaders()), Query: len(rule.GetQuery())}
			match.Methods = append(match.Methods, rule.GetMethods()...)
			routes[i].Rules = append(routes[i].Rules, match)
		}
	}
	g.order = routemerge.New(routes)
	if steps, ok := g.order.Flatten(); ok {
		g.steps = steps
	}
}

func (g *routeGroup) rule(e routemerge.Entry) *ztv1.RouteRule {
	return g.routes[e.Route].GetEdgeRoute().GetRules()[e.Rule]
}

// path returns an entry's path in the form of rulePaths.
func (g *routeGroup) path(e routemerge.Entry) string {
	if paths := g.rule(e).GetPaths(); len(paths) > 0 {
		_, path := pathClaims(paths[e.Path])
		return path
	}
	return "/**"
}

// sharedHosts holds the results of checking the routes of one namespace on a gateway against each other.
type sharedHosts struct {
	entries, bytes int    // what the groups add to the totals of excessOf
	excess         string // set if one group is too large
	problems       map[*Document][]Problem
}

// sharedHostsOf checks a namespace's routes once for each gateway.
func (c *setChecker) sharedHostsOf(share gatewayShare) *sharedHosts {
	s := c.sharedHosts[share]
	if s != nil {
		return s
	}
	s = &sharedHosts{problems: map[*Document][]Problem{}}
	c.sharedHosts[share] = s
	for _, g := range routeGroups(c.routes[share]) {
		switch g.flatten(); {
		case len(g.routes) > routemerge.MaxRoutes:
			s.excess = fmt.Sprintf("%d routes for the host %s; the limit is %d", len(g.routes), g.slots[0].host, routemerge.MaxRoutes)
		case g.steps == nil:
			s.excess = fmt.Sprintf("too many overlapping rules for the host %s, which they share; list the most specific rules of each route first", g.slots[0].host)
		}
		if s.addSize(g); s.excess != "" || s.entries > maxRouteEntries || s.bytes > maxRouteBytes {
			break
		}
		s.findIdentical(c, g, share.gateway)
		for _, slot := range g.slots {
			s.findLoops(g, slot)
		}
	}
	return s
}

// addSize counts the steps that flattening adds to a group's routes, and the expressions that the group needs for itself.
func (s *sharedHosts) addSize(g *routeGroup) {
	expressionsOf := func(e routemerge.Entry) int {
		rule := g.rule(e)
		return expressionBytes(&ztv1.RouteRule{Paths: []string{g.path(e)}, Query: rule.GetQuery(), Rewrite: rule.GetRewrite(), RequestHeaders: rule.GetRequestHeaders()})
	}
	for _, step := range g.steps {
		if step.Kind == routemerge.OtherPreflights {
			continue
		}
		size, expressions := 0, expressionsOf(step.Entry)
		switch step.Kind {
		case routemerge.Intersection, routemerge.ForwardedPreflight:
			size, expressions = proto.Size(g.rule(step.Within)), expressions+expressionsOf(step.Within)
			fallthrough
		case routemerge.Preflight:
			s.entries, size = s.entries+len(g.slots), size+proto.Size(g.rule(step.Entry))+proto.Size(g.routes[step.Route].GetEdgeRoute().GetCors())
		}
		copies := ruleCopies(g.rule(step.Entry))
		if cors := g.routes[step.Route].GetEdgeRoute().GetCors(); cors.GetCredentials() { // the trusted origins have routes of their own
			copies, size = 2*copies, size+proto.Size(cors)
		}
		if s.bytes += copies * (len(g.slots)*size + expressions); s.bytes > maxRouteBytes {
			return
		}
	}
}

// report records a problem, unless another host of the route has already caused one in the same field.
func (s *sharedHosts) report(d *Document, code, path, hint, format string, args ...any) {
	if !slices.ContainsFunc(s.problems[d], func(p Problem) bool { return p.Code == code && p.Path == path }) {
		s.problems[d] = append(s.problems[d], d.newProblem(code, path, hint, format, args...))
	}
}

// findIdentical reports the rules of different routes that have the same match. Only the names of the routes would decide
// between them. Derived routes are exempt, because the Gateway API defines their precedence.
func (s *sharedHosts) findIdentical(c *setChecker, g *routeGroup, gateway Ref) {
	type match struct{ path, conditions string }
	first, conditions := map[match]routemerge.Entry{}, map[*ztv1.RouteRule]string{}
	for _, step := range g.steps {
		if step.Kind != routemerge.Whole || g.routes[step.Route].IsDerived() {
			continue
		}
		rule := g.rule(step.Entry)
		if _, known := conditions[rule]; !known {
			conditions[rule] = conditionsKey(rule)
		}
		m := match{g.path(step.Entry), conditions[rule]}
		keep, taken := first[m]
		if !taken {
			first[m] = step.Entry
		}
		if !taken || keep.Route == step.Route {
			continue
		}
		change := step.Entry
		if d, _ := c.resolveClash(g.routes[keep.Route], g.routes[change.Route]); d == g.routes[keep.Route] {
			change, keep, first[m] = keep, change, change
		}
		s.report(g.routes[change.Route], codeRouteHostTwice, itemPath(rulesPath, change.Rule), "Give one of the rules other paths, methods, headers or query parameters, or remove it.",
			"rule %d matches the same requests for %s%s on EdgeGateway %s as rule %d of %s",
			change.Rule+1, g.slots[0].host, m.path, gateway, keep.Rule+1, g.routes[keep.Route].Key())
	}
}

// conditionsKey returns a string that is equal for rules with the same methods, headers and query parameters.
func conditionsKey(rule *ztv1.RouteRule) string {
	set := func(list []string) []string { return slices.Compact(slices.Sorted(slices.Values(list))) }
	key := fmt.Sprintf("%q", set(rule.GetMethods()))
	for _, conditions := range []map[string]*ztv1.Strings{rule.GetHeaders(), rule.GetQuery()} {
		for _, name := range sortedKeys(conditions) {
			key += fmt.Sprintf("%q%q", name, set(conditions[name].GetValues()))
		}
		key += ";"
	}
	return key
}

// findLoops reports the redirects that lead back to their rule through another route. It follows one request for each path
// of a redirect.
func (s *sharedHosts) findLoops(g *routeGroup, slot routeSlot) {
	for _, start := range g.steps {
		if start.Kind != routemerge.Whole || g.rule(start.Entry).GetRedirect() == nil {
			continue
		}
		if other, loops := g.loopOf(start.Entry, slot); loops {
			s.report(g.routes[start.Route], codeRedirectLoop, itemPath(rulesPath, start.Rule)+".redirect", "Narrow the paths of one of the rules, or add a rule for the target.",
				"the redirect leads through rule %d of %s back to the same rule, so clients of %s would follow it forever", other.Rule+1, g.routes[other.Route].Key(), slot.host)
		}
	}
}

// loopOf reports whether a request for an entry keeps returning to that entry through another route, and returns the first
// entry of such a route. A loop through a derived route does not count.
func (g *routeGroup) loopOf(start routemerge.Entry, slot routeSlot) (other routemerge.Entry, loops bool) {
	at, other := start, start
	method, path := append(slices.Clip(g.rule(at).GetMethods()), "GET")[0], strings.NewReplacer("**", "x", "*", "x").Replace(g.path(at))
	for range maxRedirects {
		if g.routes[at.Route].IsDerived() {
			return other, false
		}
		redirect := g.rule(at).GetRedirect()
		host, port, _ := RedirectTarget(redirect)
		if redirect == nil || cmp.Or(redirect.GetScheme(), "https") != slot.scheme || cmp.Or(host, slot.host) != slot.host || port != 0 && port != SchemePort(IsPlainRedirect(redirect)) {
			return other, false
		}
		if prefix := redirect.GetPrefix(); prefix != "" {
			path = cmp.Or(strings.TrimSuffix(prefix, "/")+strings.TrimPrefix(path, strings.TrimSuffix(g.path(at), "/**")), "/")
		}
		if path = cmp.Or(redirect.GetPath(), path); redirect.GetStatus() < 307 {
			method = "GET"
		}
		var handled bool
		if at, handled = g.order.Handler(method, path); !handled || IsPortalPath(path) {
			return other, false
		}
		if other == start && at.Route != start.Route {
			other = at
		}
		loops = loops || at == start && other != start
	}
	return other, loops
}
