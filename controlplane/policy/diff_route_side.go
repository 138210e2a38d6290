package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file expresses the steps of Index.Visit as access sets. TestDiffWithRoutes verifies that the two agree.

// gatewaySide is a gateway either before or after a change.
type gatewaySide struct {
	side
	differ  *differ
	callers *callerCache
	ref     spec.Ref
	gateway *Gateway // nil if the gateway does not exist
	login   string   // the provider of its login

	sites    map[*route]*routeSide
	backends map[servicePort]*backendAccess
	ids      map[string]int // numbers the distinct access sets of both sides
}

// backendAccess is what one port of a workload allows from a gateway.
type backendAccess struct {
	*access
	headers []string             // the headers that its grants test; sorted
	origins []string             // the values that they list for the Origin header
	undone  map[string]*numbered // by the description of the changes to those headers and to the path
}

// numbered is an access set with a number that only equal sets share.
type numbered struct {
	*access
	id int
}

// routeSide is a route either before or after a change. It has no rules if the gateway does not serve the host.
type routeSide struct {
	*gatewaySide
	route    *route // nil if there is none
	outcomes map[int]*outcome
	origins  []string // every origin that the route or a grant behind it lists
	list     *ruleList
}

// outcome is what becomes of the requests that a rule handles. Its access sets describe the requests that clients send.
type outcome struct {
	backends  []servicePort // as the rule names them; nil if the gateway responds itself
	workloads []servicePort
	changes   HeaderChanges
	rewrite   *Rewrite
	each      []*access // the distinct access sets of the workloads
	key       string    // equal for outcomes that allow the same requests
	unrouted  string    // see Public.Unrouted
	every     *access   // the cache of the all method
	route     *route    // the written route of a merged route's rule; otherwise nil
}

// nothing is the outcome of the requests that reach no backend.
func nothing(reason string) *outcome { return &outcome{unrouted: reason, every: &access{}} }

// isLike reports whether two outcomes of a route forward the same requests to the same backends, with the same changes.
func (o *outcome) isLike(other *outcome) bool {
	return o.key == other.key && slices.Equal(o.backends, other.backends) && o.changes.equal(other.changes) &&
		o.route == other.route && o.unrouted == other.unrouted && o.rewrite.String() == other.rewrite.String()
}

func (g *gatewaySide) listensFor(host string) bool {
	return g.gateway != nil && g.gateway.listeners.For(host) != nil
}

// site returns a route as the gateway serves it. The route may be nil.
func (g *gatewaySide) site(r *route) *routeSide {
	if s := g.sites[r]; s != nil {
		return s
	}
	s := &routeSide{gatewaySide: g, route: r, outcomes: map[int]*outcome{}}
	if g.sites[r] = s; r == nil {
		return s
	}
	if r.cors != nil {
		s.outcomes[-1], s.origins = preflightOutcome(r.cors), slices.Clone(r.cors.Origins)
	}
	seen := map[servicePort]bool{}
	for i := range r.rules {
		s.outcomes[i] = g.outcomeIn(r, i)
		s.origins = append(s.origins, originsIn(r.rules[i].conditions())...)
		for _, p := range s.outcomes[i].workloads {
			if !seen[p] {
				seen[p], s.origins = true, append(s.origins, g.backend(p).origins...)
			}
		}
	}
	for _, member := range r.members {
		if member.cors != nil {
			s.origins = append(s.origins, member.cors.Origins...)
		}
	}
	s.origins = sortedSet(s.origins)
	return s
}

func (s *routeSide) rules() *ruleList {
	if s.list == nil {
		s.list = newRuleList(s.route).pruned(func(a, b *listedRule) bool { return s.outcomes[a.index].isLike(s.outcomes[b.index]) })
	}
	return s.list
}

func originsIn(m Match) []string {
	return valuesOf(slices.DeleteFunc(m.of(FieldHeader), func(c Clause) bool { return c.Name != originHeader }))
}

// preflightOutcome returns the gateway's answer to CORS preflights.
func preflightOutcome(c *CORS) *outcome {
	r := Requests{Where: Match{{Field: FieldUpgrade, Not: true}}}
	if !slices.Contains(c.Origins, "*") {
		r.Where = r.Where.with(headerClause(FieldHeader, originHeader, c.Origins))
	}
	return &outcome{each: []*access{{allowances: []*allowance{{r, ReasonGateway, r.key()}}, slashes: true}}, key: r.key()}
}

func (g *gatewaySide) outcome(rule *RouteRule) *outcome {
	if rule.Redirect != nil {
		return nothing(ReasonRedirect)
	}
	if rule.Backends == nil {
		return nothing(ReasonStatus)
	}
	o := &outcome{changes: rule.RequestHeaders, rewrite: rule.Rewrite}
	var ids []int
	for _, b := range g.resolveRule(*rule, func(servicePort) bool { return false }).Backends {
		named, workloads := servicePort{b.Service, b.Port}, g.workloadsOf(b)
		if workloads == nil || g.reachesOnlyMembers(g.ref, named) {
			workloads = []servicePort{{}} // which allows nothing
		}
		o.backends, o.workloads = append(o.backends, named), append(o.workloads, workloads...)
	}
	for _, p := range o.workloads {
		if a := g.sentTo(g.backend(p), o.changes, o.rewrite); !slices.Contains(ids, a.id) {
			ids, o.each = append(ids, a.id), append(o.each, a.access)
		}
	}
	slices.Sort(ids)
	o.key = fmt.Sprint(ids)
	return o
}

// backend returns what a port allows from the gateway, in terms of the requests that the port receives.
func (g *gatewaySide) backend(at servicePort) *backendAccess {
	if b := g.backends[at]; b != nil {
		return b
	}
	p := &portSide{side: g.side, portPolicy: g.ports(at.service, g.differ.now)[portKey{at.port, false}]}
	b := &backendAccess{access: p.access(p.treatment(ID(g.trustDomain, g.ref), g.callers, g.differ.sharesHost)), undone: map[string]*numbered{}}
	b.hosts = nil                           // a port accepts the hosts of the routes that lead to it
	if b.badToken != nil && g.login != "" { // a port accepts the gateway's logins, whichever bearer tokens it verifies
		b.badToken = []Match{{g.tokenClause(FieldBadToken, sortedSet(append([]string{g.login}, b.badToken[0][0].Values...))...)}}
	}
	if g.gateway != nil && g.gateway.plain {
		b.access = b.withoutUsers()
	}
	for _, al := range b.allowances {
		b.origins = append(b.origins, originsIn(al.Where)...)
		for _, c := range al.Where {
			b.headers = append(b.headers, c.headersRead()...)
		}
	}
	b.headers, g.backends[at] = sortedSet(b.headers), b
	return b
}

// sentTo returns the requests that a backend allows once a route has changed their headers and their path.
func (g *gatewaySide) sentTo(b *backendAccess, changes HeaderChanges, rewrite *Rewrite) *numbered {
	changes = changes.only(b.headers)
	described := changes.describe() + rewrite.String()
	if n := b.undone[described]; n != nil {
		return n
	}
	a := *b.access
	a.allowances = nil
	rewrite.adapt(&a)
	for _, al := range b.allowances {
		if sent, ok := undoChanges(changes, rewrite, al.Requests); ok {
			a.allowances = append(a.allowances, &allowance{sent, al.reason, sent.key()})
		}
	}
	key := ""
	if a.allowances != nil {
		key = fmt.Sprint(allowancesKey(a.allowances), a.slashes, a.anyPath, Requests{Except: slices.Concat(a.denials, a.badToken)}.key())
	}
	if _, known := g.ids[key]; !known {
		g.ids[key] = len(g.ids)
	}
	n := &numbered{&a, g.ids[key]}
	b.undone[described] = n
	return n
}

// allowancesKey returns a string that is equal for lists with the same sets.
func allowancesKey(list []*allowance) string {
	return strings.Join(sortedSet(stringsOf(list, func(al *allowance) string { return al.id })), "\x05")
}

// The all method returns the requests that every workload of an outcome allows.
func (o *outcome) all(budget *mdd.Budget) *access {
	if o.every != nil {
		return o.every
	}
	every := o.each[0]
	for _, a := range o.each[1:] {
		every = every.and(a, budget)
	}
	if budget.Err() == nil {
		o.every = every
	}
	return every
}

// The and method returns the requests that both access sets allow.
func (a *access) and(b *access, budget *mdd.Budget) *access {
	both := &access{denials: distinct(a.denials, b.denials), badToken: distinct(a.badToken, b.badToken), slashes: a.slashes && b.slashes}
	in := func(of *access) func(*allowance) bool {
		return func(al *allowance) bool {
			budget.Spend(len(of.allowances) / stepsOfClause)
			return slices.ContainsFunc(of.allowances, func(o *allowance) bool { return o.id == al.id })
		}
	}
	onlyB := slices.DeleteFunc(slices.Clone(b.allowances), in(a))
	for _, x := range a.allowances {
		if in(b)(x) {
			both.allowances = append(both.allowances, x)
			continue
		}
		for _, y := range onlyB {
			if mayOverlap(x.Where, y.Where, budget) && budget.Spend(stepsOfJoin) {
				r := x.and(y.Requests)
				both.allowances = append(both.allowances, &allowance{r, x.reason + " " + y.reason, r.key()})
			}
		}
	}
	return both
}

// distinct returns the matches of both lists, without those of the second list that the first one has.
func distinct(first, second []Match) []Match {
	known := stringsOf(first, Match.key)
	return slices.Concat(first, slices.DeleteFunc(slices.Clone(second), func(m Match) bool { return slices.Contains(known, m.key()) }))
}

// portalRoot is the parent of the paths that a gateway serves itself. It is an ordinary path, but a confusing example.
var portalRoot = strings.TrimSuffix(spec.PortalPrefix, "/")

// portalPaths matches the paths that a gateway serves itself.
var portalPaths = Match{
	pathClause([]Path{newPath(spec.PortalPrefix + anyRest)}, nil),
	pathClause([]Path{newPath(portalRoot)}, nil).negated(),
}

func (s *routeSide) trustedOrigins() []string {
	if s.route == nil {
		return nil
	}
	return s.route.cors.trustedOrigins()
}

// crossSite returns the requests whose login the gateway withholds as cross-site requests, among those whose origin satisfies a clause.
func (s *routeSide) crossSite(origin Clause) []Match {
	if s.login == "" {
		return nil
	}
	m := Match{s.tokenClause(FieldUser, s.login), origin}
	return []Match{m.with(stringClause(FieldMethod, safeMethods...).negated()), m.with(Clause{Field: FieldUpgrade})}
}

// unforwarded returns the requests that reach no backend, or none with their login, whichever rule matches them.
func (s *routeSide) unforwarded() []Match {
	return append(s.crossSite(stringClause(FieldOtherOrigin, s.trustedOrigins()...)), portalPaths)
}

// stricterThan returns the requests for a host that are cross-site requests for s, but not for the other side.
func (s *routeSide) stricterThan(other *routeSide, host string) []Match {
	if s.login != other.login {
		return s.crossSite(stringClause(FieldOtherOrigin, s.trustedOrigins()...))
	}
	origins := slices.DeleteFunc(slices.Clone(other.trustedOrigins()), func(origin string) bool {
		return slices.Contains(s.trustedOrigins(), origin) || isOriginOf(origin, host)
	})
	if len(origins) == 0 {
		return nil
	}
	return s.crossSite(headerClause(FieldHeader, originHeader, origins))
}
