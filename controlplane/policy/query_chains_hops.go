package policy

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/mdd"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Each try method in this file takes one kind of hop, provided that the policy and the current round allow it. The methods
// combine the same checks as Index.rules, but for a single caller, because building a Rule takes time in proportion to
// the number of its callers.

// tryCall takes a hop from a workload or a federated identity to a workload.
func (s *chainSearch) tryCall(l *chainLink, from, to *chainNode, goal *chainGoal) {
	if admitted := to.callee.admittedCallers; admitted != nil && !admitted.contains(from.caller) {
		return
	}
	p := s.portFor(l, to, goal, nil)
	if p == nil {
		return
	}
	if at, open := s.guard(from, from, to, p); open {
		s.take(from, to, needsAt(l.grant, to.callee), func(h *Hop) { s.describe(h, l.grant, to.callee, at) })
	}
}

// tryEntry takes a hop that a grant allows a gateway. The caller is the gateway's visitors, or the gateway itself, which
// can ignore its routes.
func (s *chainSearch) tryEntry(l *chainLink, gateway, from, to *chainNode, goal *chainGoal) {
	served := to
	if to.external != nil {
		served = to.entered
	}
	if s.visited(s.farEnd(from, to)) || !s.ix.mayEnter(served.callee, gateway.ref) {
		return
	}
	var hosts []string
	p := s.portFor(l, served, goal, func(p *Port) bool {
		if from == s.anonymous {
			hosts = s.visitorHosts(l.grant, gateway.ref, served.callee, p, goal)
		}
		return (from == gateway || hosts != nil) && s.ix.opensTo(l.grant, served.callee, p, gateway.ref)
	})
	if p == nil {
		return
	}
	if at, open := s.guard(gateway, from, to, p); open {
		s.take(from, to, needsAt(l.grant, served.callee), func(h *Hop) {
			if s.describe(h, l.grant, served.callee, at); from == s.anonymous {
				h.Gateway, h.Access.Hosts = gateway.ref, hosts
			}
		})
	}
}

// tryException takes a hop from non-mesh callers to a workload.
func (s *chainSearch) tryException(to *chainNode, goal *chainGoal) {
	if to.callee == nil || s.visited(s.farEnd(s.anonymous, to)) {
		return
	}
	for i := range to.callee.workload.Ports {
		p := &to.callee.workload.Ports[i]
		if goal != nil && (goal.port != p.Name || goal.upgrade && !p.WebSocket) {
			continue
		}
		for _, e := range s.ix.Plaintext(to.ref, p.Name) {
			if !s.now.Before(e.Until) || !s.permits(NeedsAddress) {
				continue
			}
			if at, open := s.guard(s.anonymous, s.anonymous, to, p); open {
				s.take(s.anonymous, to, NeedsAddress, func(h *Hop) { h.Exception, h.Access = e.Exception, at.byException(e, false) })
			}
			return
		}
	}
}

// tryExternal takes a hop from a workload to an external service.
func (s *chainSearch) tryExternal(l *chainLink, from, to *chainNode, goal *chainGoal) {
	if s.visited(s.farEnd(from, to)) || goal != nil && !goal.grants[l.grant.ref] {
		return
	}
	at, open := s.guardExternal(from, to, goal != nil && goal.tunnel)
	if open {
		s.take(from, to, 0, func(h *Hop) {
			s.describe(h, l.grant, nil, at)
			h.Gateway, h.Access.Hosts = to.external.external.Via, at.hosts
		})
	}
}

// tryForwarding takes a hop from an egress gateway to one of its services. The gateway gets the service and its
// Credential only while some workload may call the service.
func (s *chainSearch) tryForwarding(gateway, to *chainNode) {
	if !s.visited(s.farEnd(gateway, to)) && s.forwards(gateway, to) {
		s.take(gateway, to, 0, nil)
	}
}

// forwards is like Index.forwards, but stops at the first caller.
func (s *chainSearch) forwards(gateway, to *chainNode) bool {
	if _, blocked := s.ix.BlockOf(gateway.ref, s.now); blocked || to.external == nil {
		return false
	}
	for _, l := range to.externalLinks {
		for _, callers := range l.callers {
			for _, from := range callers.nodes {
				if _, open := s.guardExternal(from, to, false); open {
					return true
				}
			}
		}
	}
	return false
}

// tryCredentials takes the hops to the Credential of an external service, or to those that a workload or a gateway holds.
// If the second parameter is not nil, it takes only the hop to that Credential.
func (s *chainSearch) tryCredentials(from, only *chainNode) {
	try := func(credential spec.Ref, needs Needs, via spec.Ref) {
		to := s.node(PartyCredential, credential)
		if (only == nil || to == only) && !s.visited(s.farEnd(from, to)) && s.permits(needs) {
			s.take(from, to, needs, func(h *Hop) { h.Gateway = via })
		}
	}
	switch from.Kind {
	case PartyExternal:
		if from.external == nil {
			return
		}
		for _, use := range s.ix.credentialUses(from.ref) {
			var needs Needs
			if from.external.external.Via != (spec.Ref{}) {
				needs = NeedsGateway
			}
			try(use.Credential, needs, from.external.external.Via)
		}
	case PartyWorkload, PartyGateway:
		for _, credential := range s.heldBy(from, only) {
			try(credential, 0, spec.Ref{})
		}
	}
}

// heldBy returns the Credentials whose values a workload or a gateway holds, except for those of the external services
// that a workload calls. It may omit the Credentials that the round does not need.
func (s *chainSearch) heldBy(n, only *chainNode) []spec.Ref {
	if n.knowsHeld {
		return n.held
	}
	proxy, hasProxy := s.ix.ForwardProxyCredential()
	if hasProxy && only != nil {
		hasProxy = only.ref == proxy.Credential
	} else if hasProxy && n.Kind == PartyWorkload && s.visited(s.node(PartyCredential, proxy.Credential)) {
		return nil
	}
	if n.knowsHeld = true; hasProxy && s.ix.usesForwardProxy(n.ref, s.now) {
		n.held = append(n.held, proxy.Credential)
	}
	if n.Kind != PartyGateway {
		return n.held
	}
	for _, c := range s.ix.Certificates(n.ref) {
		if c.Credential != (spec.Ref{}) {
			n.held = append(n.held, c.Credential)
		}
	}
	walk(s.ix.byGateway, key(n.ref), func(service spec.Ref) bool {
		for _, use := range s.ix.credentialUses(service) {
			if s.forwards(n, s.node(PartyExternal, service)) || s.ix.admitsPeople(n.ref, service, s.now) {
				n.held = append(n.held, use.Credential)
			}
		}
		return true
	})
	return n.held
}

// needsAt returns the needs of the hops that a grant allows to a workload. A CORS preflight does not count as a hop.
func needsAt(g *grant, c *callee) Needs {
	switch {
	case g.onRequest != nil:
		return NeedsToken | NeedsApproval
	case c.users(g) != nil:
		return NeedsToken
	}
	return 0
}

// portFor returns the first port of a workload on which a grant allows requests in this round, or nil. The goal and the
// function, either of which may be nil, exclude further ports.
func (s *chainSearch) portFor(l *chainLink, to *chainNode, goal *chainGoal, usable func(*Port) bool) *Port {
	if goal != nil && !goal.grants[l.grant.ref] || !s.permits(needsAt(l.grant, to.callee)) {
		return nil
	}
	for i := range to.callee.workload.Ports {
		p := &to.callee.workload.Ports[i]
		if _, ok := s.ix.matchAt(l.grant, to.callee, p); ok && (goal == nil || goal.port == p.Name) && (usable == nil || usable(p)) {
			return p
		}
	}
	return nil
}

// guard returns a port with its Blocks, and reports whether none of them denies the hop. The first parameter has the
// identity that the port sees.
func (s *chainSearch) guard(identity, from, to *chainNode, p *Port) (at guardedPort, open bool) {
	at.evaluatedPort = evaluatedPort{ref: to.ref, port: p}
	if to.callee != nil {
		at.asksAuthorizer = to.callee.workload.Authorizer != nil && p.Protocol != TCP
		at.blocks = s.blocks.between(identity.caller.workload, &to.callee.target, spec.Ref{})
	} else {
		at.external = to.external
		at.blocks = s.blocks.between(identity.caller.workload, new(to.external.target()), to.external.external.Via)
	}
	caller := &identity.caller
	if identity == s.anonymous {
		caller = nil
	}
	b, blocked := at.blockOf(caller)
	if n := s.farEnd(from, to); blocked && !slices.Contains(n.stoppedBy, b.Name) {
		n.stoppedBy = append(n.stoppedBy, b.Name)
	}
	return at, !blocked
}

// guardExternal is like guard for a caller that has a grant for an external service. It also checks that the caller's
// proxy routes any host to the service. If the last parameter is true, the route must accept connections too.
func (s *chainSearch) guardExternal(from, to *chainNode, tunnel bool) (at guardedPort, open bool) {
	e := to.external.external
	if from.Kind != PartyWorkload || e.Via == (spec.Ref{}) && s.ix.lacksProxyCredential(from.ref, e) {
		return at, false
	}
	own, ok := s.ix.asOfferedTo(from.caller, *e)
	if !ok {
		return at, false
	}
	// Index.Externals gives the same result, but examines all of the caller's external services.
	called := []External{own}
	for _, ref := range s.rivalsOf(to) {
		if rival, ok := s.ix.externalFor(from.caller, ref, false); ok {
			called = append(called, rival)
		}
	}
	if called = withoutConflicts(called); len(called) == 0 || called[0].Service != to.ref || tunnel && called[0].ExplicitOnly {
		return at, false
	}
	at, open = s.guard(from, from, to, externalPort(e))
	at.hosts = called[0].Destinations()
	return at, open
}

func (s *chainSearch) rivalsOf(n *chainNode) []spec.Ref {
	if n.rivals != nil {
		return n.rivals
	}
	var all []spec.Ref
	for _, host := range n.external.external.indexedHosts() {
		for _, entry := range matchingEntries(host) {
			walk(s.ix.byHost, aliasKey(entry), func(ref spec.Ref) bool {
				all = append(all, ref)
				return true
			})
		}
	}
	n.rivals = slices.DeleteFunc(sortedRefs(all), func(ref spec.Ref) bool { return ref == n.ref })
	return n.rivals
}

// ruleWithoutCallers returns the rule of a grant on a port, with no callers other than gateways. The callee is nil for an
// external service.
func (s *chainSearch) ruleWithoutCallers(g *grant, c *callee, p *Port) Rule {
	bare := *g
	bare.callers = callerSpec{Callers: Callers{Gateways: g.callers.Gateways}}
	r := s.ix.rule(&bare, g.matchOn(p))
	if c != nil {
		r.Users = s.ix.usersOf(c.users(g))
		r.PathClaims, _ = s.ix.pathClaims(r.Users, r.Paths)
	}
	return r
}

// describe adds the grant to a hop. The callee is nil for an external service.
func (s *chainSearch) describe(h *Hop, g *grant, c *callee, at guardedPort) {
	r := s.ruleWithoutCallers(g, c, at.port)
	h.Grant, h.Access = g.ref, at.access(r)
	if c != nil && c.allowsPreflights && r.Upgrades == nil && at.port.Protocol != TCP && !g.isApproval() && !r.OnRequest {
		h.Access.Conditions = append(h.Access.Conditions, "CORS preflights need no user")
	}
}

// visitorHosts returns the hosts under which a gateway forwards any request that a grant allows on a port, sorted.
func (s *chainSearch) visitorHosts(g *grant, gateway spec.Ref, c *callee, p *Port, goal *chainGoal) (hosts []string) {
	if p.Protocol == TCP {
		return c.hosts(p.Name)
	}
	gw, _ := s.ix.Gateway(gateway)
	for _, name := range c.names {
		walk(s.ix.routesByService, key(name), func(r *route) bool {
			for _, gw := range gw.schemes() {
				for r, served := range s.ix.serving(gw, r) {
					if rule := s.ruleWithoutCallers(g, c, p); (!gw.plain || rule.Users == nil) && s.routesAny(r, servicePort{name, p.Name}, rule, goal) {
						hosts = append(hosts, stringsOf(served, gw.address)...)
					}
				}
			}
			return true
		})
	}
	if hosts = sortedSet(hosts); goal != nil && goal.anyPath != "" {
		return intersection(hosts, s.ix.hostsForPath(gateway, c, p, goal.anyPath))
	}
	return hosts
}

// routesAny reports whether a route sends a port any request that a rule allows. It returns true if the sets are too large
// to compare, so that no hop is hidden.
func (s *chainSearch) routesAny(r *route, to servicePort, rule Rule, goal *chainGoal) bool {
	rule = rule.forAnyUser()
	allowed := rule.requests()
	for _, h := range rule.Headers {
		allowed.Where = allowed.Where.with(headerClause(FieldHeader, h.Name, h.Values))
	}
	if goal != nil {
		allowed = allowed.and(goal.requests)
	}
	if s.routes[r] == nil {
		s.routes[r] = newRuleList(r)
	}
	leadsThere := func(b RouteBackend) bool {
		if b.Service != to.service {
			return false
		}
		port, ok := s.ix.backendPort(b)
		return ok && port == to.port
	}
	rules, budget := s.routes[r], new(mdd.Budget(maxPortSteps))
	for _, listed := range rules.all {
		if listed.index < 0 || !slices.ContainsFunc(r.rules[listed.index].Backends, leadsThere) {
			continue
		}
		sent, possible := r.rules[listed.index].undo(allowed)
		if !possible {
			continue
		}
		routed := Requests{Where: listed.match}
		for _, earlier := range before(rules.overlapping(listed, budget), listed) {
			routed.Except = append(routed.Except, earlier.match)
		}
		both := sent.and(routed)
		if hasPlainExample(both, rule) {
			return true
		}
		if _, found, err := newEffort(spec.MeshNamespace).outside(both, nil); found || err != nil || budget.Err() != nil {
			return true
		}
	}
	return false
}

// hasPlainExample reports whether a set contains the simplest request that a rule allows. Most sets do, and testing one
// request is far cheaper than searching the set.
func hasPlainExample(set Requests, rule Rule) bool {
	r := Request{Method: "GET"}
	if rule.Methods != nil {
		r.Method = rule.Methods[0]
	}
	var ok bool
	first := anyPath(rule.Paths)[0]
	if r.Path, ok = commonPath(first, first); !ok {
		return false
	}
	return set.holds(&probe{r, r.Path, r.Path})
}
