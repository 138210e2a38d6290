package policy

import (
	"iter"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// This file lists what one user can reach through a gateway. Unlike HostAccess, it evaluates Blocks and all conditions, so
// it reports only access for which it has found a request that Decide allows, or would allow after a step-up or an approval.
// It does not call Decide, whose cost grows with the number of hosts that lead to a service.
// It asks no external authorizer, which can still deny a listed service.

// Reachable is the host of a route or a TCP port that a user can use or request. StepUp is set only if Admitted is false.
// Requestable has the grants that would allow a request that is denied now, so it can be set in either case.
type Reachable struct {
	HostAccess
	Host string // the public host or wildcard, or the service's mesh name
	Port uint32 // the public port, or the service's port
	// Path is a page that the user can load, possibly after the step-up or, if there is no other access, after an approval.
	// It is empty for a TCP port, and if the grants allow only other methods or paths with wildcards.
	Path string
}

// maxSamples limits the requests that are evaluated for one host, and maxSamplePaths those for one list of paths.
const maxSamples, maxSamplePaths = 64, 4

// ReachableSites returns the hosts of a gateway's routes that a user can use or request, sorted. It uses the CallerID, Token,
// Source and Time of the request. The token must have all of the user's claims.
//
// An anonymous grant counts only if it opens a path that the route names, or "/", because a webhook or a health check does not
// make an application usable.
func (ix *Index) ReachableSites(gateway spec.Ref, user Request) iter.Seq[Reachable] {
	return func(yield func(Reachable) bool) {
		q := ix.newReach(gateway, user)
		for _, host := range ix.PublicHosts(gateway) { // site omits those that have no HTTPS route
			if found := q.site(host); found.any() && !yield(found) {
				return
			}
		}
	}
}

// ReachableTunnels is like ReachableSites for the TCP ports behind a gateway. They are sorted by service and port name.
func (ix *Index) ReachableTunnels(gateway spec.Ref, user Request) iter.Seq[Reachable] {
	return func(yield func(Reachable) bool) {
		q := ix.newReach(gateway, user)
		user.TCP = true
		for _, d := range ix.Destinations(gateway) {
			if d.Port.Protocol != TCP {
				continue
			}
			found := Reachable{Host: plainHost(d.Service), HostAccess: q.evaluate(user, q.rules(servicePort{d.Service, d.Port.Name}))}
			for _, found.Port = range ix.portNumbers(&d) {
				if found.any() && !yield(found) {
					return
				}
			}
		}
	}
}

// GrantsToRequestForPage returns the grants with onRequest whose approval would allow a request that a client has sent to a
// gateway, possibly after a step-up. The result is sorted, and is nil if a grant already allows the request.
func (ix *Index) GrantsToRequestForPage(gateway spec.Ref, r Request) []spec.Ref {
	g, ok := ix.Gateway(gateway)
	if !ok {
		return nil
	}
	served := ix.routeOf(g, r.Authority)
	if served == nil {
		return nil
	}
	return ix.newReach(gateway, r).request(served, r).Requestable
}

func (a HostAccess) any() bool { return a.Admitted || a.StepUp != nil || a.Requestable != nil }

// reach evaluates the requests of one user at a gateway.
type reach struct {
	index   *Index
	gateway spec.Ref
	user    Request
	named   map[*grant]bool
	byPort  map[servicePort][]Rule
}

func (ix *Index) newReach(gateway spec.Ref, user Request) *reach {
	return &reach{index: ix, gateway: gateway, user: user, named: map[*grant]bool{}, byPort: map[servicePort][]Rule{}}
}

// names reports whether an enforced grant for the gateway names the user or needs no user.
func (q *reach) names(g *grant) bool {
	if g.shadow || !slices.Contains(g.callers.Gateways, q.gateway) {
		return false
	}
	named, known := q.named[g]
	if !known {
		named = g.conditions.Users == nil || q.index.usersOf(g.conditions.Users).names(q.user.Token)
		q.named[g] = named
	}
	return named
}

// rules returns the rules that name the user on a port, at those workloads of the service from which no Block excludes the user.
func (q *reach) rules(at servicePort) []Rule {
	out, known := q.byPort[at]
	if known {
		return out
	}
	ix := q.index
	for _, member := range ix.Resolve(at.service) {
		if c, p := ix.enteredPort(member, at.port); p != nil {
			if rules := ix.rulesOf(c, p, q.names); rules != nil && !slices.ContainsFunc(ix.blocksAt(c.target), q.isBlockedBy) {
				out = append(out, rules...)
			}
		}
	}
	out = slices.DeleteFunc(out, func(r Rule) bool { return r.Preflight || !slices.Contains(r.Callers.Gateways, q.gateway) })
	if len(out) > 0 && !ix.reaches(q.gateway, at) {
		out = nil
	}
	q.byPort[at] = out
	return out
}

func (q *reach) isBlockedBy(b Block) bool {
	return b.activeAt(q.user.Time) && (b.Users.has(q.user.Token) || b.Users == nil && b.denies(q.index.principalOf(q.gateway)))
}

// rulesBehind returns the rules of all backends of a route's rule.
func (q *reach) rulesBehind(routed *RouteRule) (out []Rule) {
	for _, b := range routed.Backends {
		if port, ok := q.index.backendPort(b); ok {
			out = append(out, q.rules(servicePort{b.Service, port})...)
		}
	}
	return out
}

// evaluate returns the access that rules give to one request.
func (q *reach) evaluate(r Request, rules []Rule) (a HostAccess) {
	path, decoded, _ := matchedPath(r.Path)
	for i := range rules {
		rule := &rules[i]
		if !r.TCP && (!rule.allows(&r, path, decoded) || wasAmbiguous(path) && !rule.ignoresPath()) {
			continue
		}
		g, _ := q.index.grants.Get(key(rule.Grant))
		s, stronger := strengthen(r, g.document.GetFrom().GetUsers())
		switch s.Grant = rule.Grant; {
		case rule.unmet(&stronger) != nil:
		case rule.OnRequest:
			a.Requestable = append(a.Requestable, rule.Grant)
		case s.String() == "":
			return HostAccess{Admitted: true}
		case a.StepUp == nil || s.effort() < a.StepUp.effort():
			a.StepUp = &s
		}
	}
	a.Requestable = sortedRefs(a.Requestable)
	return a
}

// request returns the access of one request to a host of a route.
func (q *reach) request(served *route, r Request) HostAccess {
	path, valid := served.readPath(r.Path)
	i := slices.IndexFunc(served.rules, func(rule RouteRule) bool { return rule.matches(&r, path) })
	if !valid || i < 0 || spec.IsPortalPath(path) {
		return HostAccess{}
	}
	if r.knowsSource() {
		r.Headers = append(slices.Clip(r.Headers), Header{logintoken.RealIPHeader, r.source().String()})
	}
	if r.Path, valid = served.rules[i].Rewrite.forward(r.Path); !valid {
		return HostAccess{}
	}
	r.Headers = served.rules[i].RequestHeaders.apply(r.Headers)
	return q.evaluate(r, q.rulesBehind(&served.rules[i]))
}

// site returns the access at a host. A page that the user can load takes precedence over other requests.
func (q *reach) site(host string) Reachable {
	g, _ := q.index.Gateway(q.gateway)
	served := q.index.routeOf(g, host)
	if served == nil { // the login host
		return Reachable{}
	}
	var best Reachable
	var requestable []spec.Ref
	for _, s := range q.samples(served) {
		r := q.user
		r.Authority, r.Method, r.Path, r.Upgrade = host, s.method, s.path, s.upgrade
		found := Reachable{HostAccess: q.request(served, r)}
		if s.isPage {
			found.Path = s.path
		}
		if requestable = append(requestable, found.Requestable...); found.rank() > best.rank() {
			best = found
		}
	}
	if best.any() {
		best.Host, best.Port, best.Requestable = host, g.publicHost(host).PublicPort, sortedRefs(requestable)
	}
	return best
}

func (r Reachable) rank() (n int) {
	switch {
	case r.Admitted:
		n = 4
	case r.StepUp != nil:
		n = 3
	case r.Requestable != nil:
		return 1 + min(len(r.Path), 1)
	default:
		return 0
	}
	return n + 2*min(len(r.Path), 1)
}

// A sampleRequest is a request that a rule may allow.
type sampleRequest struct {
	method, path, upgrade string
	isPage                bool // the request is a GET for a path without invented segments
}

// samples returns requests for the paths that a route and the user's rules name. The root comes first.
func (q *reach) samples(served *route) (out []sampleRequest) {
	for i := range served.rules {
		routed := &served.rules[i]
		for _, rule := range q.rulesBehind(routed) {
			if out == nil {
				out = []sampleRequest{{method: "GET", path: "/", isPage: true}}
			}
			paths := routed.Rewrite.entryPaths(firstPaths(anyPath(routed.Paths)))
			if rule.Users != nil {
				paths = slices.Concat(paths, firstPaths(routed.Rewrite.sentPaths(rule.Paths)))
			}
			for _, p := range paths {
				s := q.sample(&rule, routed, p)
				if len(out) == maxSamples {
					return out
				} else if (s.isPage || rule.Users != nil) && !slices.Contains(out, s) {
					out = append(out, s)
				}
			}
		}
	}
	return out
}

func firstPaths(paths []Path) []Path { return paths[:min(len(paths), maxSamplePaths)] }

func (q *reach) sample(rule *Rule, routed *RouteRule, p Path) sampleRequest {
	s := sampleRequest{method: "GET"}
	for _, method := range slices.Concat([]string{"GET"}, rule.Methods, routed.Methods) {
		if rule.method(method) && (routed.Methods == nil || slices.Contains(routed.Methods, method)) {
			s.method = method
			break
		}
	}
	if rule.Upgrades != nil {
		s.upgrade = rule.Upgrades[0]
	}
	s.isPage = s.method == "GET" && s.upgrade == ""
	segments := strings.Split(strings.TrimSuffix(p.Pattern, "/"+anyRest), "/")
	for i, segment := range segments {
		if name, ok := placeholder(segment); ok && p.Kind == OfUser {
			segments[i], _ = q.index.ClaimOf(q.user.Token, name)
		} else if segment == anySegment {
			segments[i], s.isPage = "x", false
		}
	}
	s.path = strings.Join(segments, "/")
	return s
}
