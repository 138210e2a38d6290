package policy

import (
	"cmp"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
)

// This file extends the comparison of routes to wildcards and to plain HTTP. A gatewayDiff compares one scheme. The names of
// both specs divide a wildcard into regions, and each spec treats all hosts of a region alike.

// gatewayDiffs returns the comparisons for the schemes that a gateway has in either spec.
func (d *differ) gatewayDiffs(ref spec.Ref, changes []Change) []*gatewayDiff {
	https := d.newGatewayDiff(ref, changes)
	if !slices.ContainsFunc(https.gateways[:], func(s *gatewaySide) bool { return s.gateway != nil && s.gateway.hasPlain }) {
		return []*gatewayDiff{https}
	}
	plain := d.newGatewayDiff(ref, changes)
	plain.plain = true
	for _, s := range plain.gateways {
		if s.login = ""; s.gateway != nil {
			s.gateway = s.gateway.WithScheme(true)
		}
	}
	return []*gatewayDiff{https, plain}
}

// splitRegions divides the hosts that side a serves with a route at the names of both sides.
func (g *gatewayDiff) splitRegions(a, b *gatewaySide, r *route, hosts []string) []string {
	if !hostpattern.Is(hosts[0]) {
		return hosts
	}
	if g.names == nil {
		g.names = map[string]bool{}
		for _, s := range g.gateways {
			if s.gateway != nil {
				s.addNames(g.names, s.gateway, false)
			}
		}
	}
	regions := func() []string {
		return slices.DeleteFunc(slices.Sorted(maps.Keys(g.names)), func(name string) bool {
			return hostpattern.Region(name, listed(hosts)) == "" || a.routeOf(a.gateway, name) != r
		})
	}
	origins := a.site(r).origins // a listed origin is cross-site for all hosts but its own
	for _, name := range regions() {
		if hostpattern.Is(name) && b.gateway != nil {
			origins = slices.Concat(origins, b.site(b.routeOf(b.gateway, name)).origins)
		}
	}
	for _, origin := range origins {
		if host := hostOfURL(origin); host != "" && !hostpattern.Is(host) {
			g.names[host] = true
		}
	}
	return regions()
}

// joinRegions describes the hosts of each group that has a wildcard with as few names as possible, and replaces the hosts
// with an example.
func (g *gatewayDiff) joinRegions(groups map[string]*hostGroup) {
	var children map[string][]string
	for _, h := range groups {
		if !hostpattern.Is(h.hosts[0]) {
			continue
		}
		if children == nil {
			children = map[string][]string{}
			for name := range g.names {
				parent := hostpattern.Parent(name, has(g.names))
				children[parent] = append(children[parent], name)
			}
		}
		for _, name := range h.hosts {
			if !listed(h.hosts)(hostpattern.Parent(name, has(g.names))) {
				h.wildcards = append(h.wildcards, name)
			}
			h.except = append(h.except, slices.DeleteFunc(slices.Clone(children[name]), listed(h.hosts))...)
		}
		h.except, h.hosts = sortedSet(h.except), []string{hostpattern.Example(h.hosts[0], has(g.names))}
	}
}

// listedHosts returns the values of the FieldHost clause of a group's sets.
func (h *hostGroup) listedHosts() []string {
	if h.wildcards != nil {
		return h.wildcards
	}
	return h.hosts
}

// example returns a URL of one of the group's hosts, without a method or path.
func (h *hostGroup) example(host string) PublicRequest {
	r := PublicRequest{Host: host, Plain: h.plain}
	if h.byPort || h.ports != nil && h.ports[0] != spec.SchemePort(h.plain) {
		r.Port = h.ports[0]
	}
	return r
}

// describeHost sets the fields of a group that depend on more than the routes of a host.
func (h *hostGroup) describeHost(host string) {
	h.unmatched = ReasonListener
	if b := h.b; b.gateway != nil {
		url := h.example(host)
		v, _ := b.answerInRegion(b.listenersFor(b.gateway, url), url, "/")
		h.unmatched = cmp.Or(v.Reason, ReasonRoute)
	}
	h.challenges = h.a.answersChallenges(h.a.gateway, host) || h.b.answersChallenges(h.b.gateway, host)
}

// ownPaths returns the requests that the sets omit, because the gateway may answer ACME challenges there.
func (h *hostGroup) ownPaths() []Match {
	if !h.challenges {
		return nil
	}
	return []Match{challengePaths}
}

// asSent returns a client's request as the clauses of a public set see it, and reports whether its scheme, host and port
// belong to the set.
func (p *Public) asSent(r Request) (Request, bool) {
	hasPort := p.hasPortOf(r.Authority)
	if r.Authority, _ = hostAndPort(r.Authority); p.Plain {
		r.Token = r.Token.overPlainHTTP()
	}
	region := hostpattern.Region(r.Authority, func(name string) bool { return listed(p.Hosts)(name) || listed(p.ExceptHosts)(name) })
	return r, hasPort && r.PlainHTTP == p.Plain && (r.Authority == "" || listed(p.Hosts)(region) && !hostpattern.Is(r.Authority))
}

// withoutUsers returns what a allows from a gateway that removes all logins and JWTs.
func (a *access) withoutUsers() *access {
	out := *a
	out.allowances, out.denials, out.badToken = nil, withoutUser(a.denials), nil
	if a.badToken != nil { // the port also rejects the bearer tokens that remain
		out.badToken = []Match{{{Field: FieldBadToken}}}
	}
	for _, al := range a.allowances {
		if r, ok := al.withoutUser(); ok {
			out.allowances = append(out.allowances, &allowance{r, al.reason, r.key()})
		}
	}
	return &out
}

// withoutUser returns the requests that are in r once their logins and JWTs have been removed. It returns false if there are none.
func (r Requests) withoutUser() (Requests, bool) {
	where := withoutUser([]Match{r.Where})
	if where == nil {
		return Requests{}, false
	}
	return Requests{where[0], withoutUser(r.Except)}, true
}

// withoutUser evaluates the clauses about the user for a request without one. It drops the matches that are then false.
// A FieldBadToken clause without providers stands for a bearer token that is not a JWT.
func withoutUser(matches []Match) (out []Match) {
next:
	for _, m := range matches {
		rest := Match{}
		for _, c := range m {
			if c.Field == FieldPath && c.pathClaims() != nil {
				var kept []int
				for i, p := range c.parsed {
					if p.(userPath).claims == nil {
						kept = append(kept, i)
					}
				}
				c = c.pick(kept)
			}
			switch needsToken := c.namesProviders() || c.Field == FieldClaim || c.Field == FieldLoginWithin || c.Field == FieldPath && c.Values == nil; {
			case c.Field == FieldBadToken:
				rest = append(rest, Clause{Field: FieldBadToken, Not: c.Not})
			case !needsToken:
				rest = append(rest, c)
			case !c.Not:
				continue next
			}
		}
		out = append(out, rest)
	}
	return out
}
