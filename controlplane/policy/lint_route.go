package policy

import (
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The route method warns about the hosts that a gateway does not serve with a route, and about the backends that a
// gateway cannot reach. A stored spec can have these problems, because a gateway's owner may change it at any time.
func (l *linter) route(r *route) bool {
	warn := func(path, message, hint string) {
		l.add(spec.WarnRoute, spec.KindEdgeRoute, r.ref, path, message, hint)
	}
	for i := range r.rules {
		l.ruleTimeout(spec.KindEdgeRoute, r.ref, i, r.rules[i].Timeout, r.listedBackends(i))
	}
	l.unfollowedRoutes(r)
	for _, ref := range r.gateways {
		g, ok := l.ix.Gateway(ref)
		if !ok {
			warn("spec.gateways", fmt.Sprintf("the route is not served by EdgeGateway %s, which does not exist", ref), "Declare the gateway, or remove it from the route.")
			continue
		}
		served := l.routeHosts(r, g)
		for _, p := range l.ix.backendPorts(r) {
			if problem, hint := l.ix.TargetProblem(ref, p.service); served != nil && problem != "" {
				warn("spec.rules", fmt.Sprintf("the requests for %s are denied, because %s", p.service, problem), "To allow them, "+hint+".")
			} else if served != nil && l.ix.reachesOnlyMembers(ref, p) {
				warn("spec.rules", fmt.Sprintf("the requests for %s:%s are denied, because the grants for %s name only the Service's members", p.service, p.port, ref),
					fmt.Sprintf("Add %s to to.services of one of those Grants.", p.service.Name))
			} else if served != nil && !l.ix.reaches(ref, p) {
				warn("spec.rules", fmt.Sprintf("the requests for %s:%s are denied, because no grant allows requests through %s", p.service, p.port, ref),
					fmt.Sprintf("Add a Grant%s with \"gateways: [%s]\" and either users or \"anonymous: true\".", r.grantLocation(p), ref))
			}
		}
		if served != nil {
			l.routeGrants(r, ref)
			l.plainBackends(r, ref, served)
			l.redirectLoops(r, g, served)
		}
		for _, g := range g.schemes() {
			l.shadowedRules(r, g)
		}
		if secure := l.ix.servedHosts(g, r); secure != nil {
			l.routeCertificates(r, g, secure)
			l.routeAPIHosts(r, g, secure)
		}
	}
	return true
}

// grantLocation returns the words with which a hint names the namespace of a backend, or "" if it is the route's namespace.
func (r *route) grantLocation(p servicePort) string {
	if p.service.Namespace == r.ref.Namespace {
		return ""
	}
	return " in namespace " + p.service.Namespace
}

// RoutesTo returns the keys of the routes that have one of the workloads or external services behind a backend, sorted.
func (ix *Index) RoutesTo(workloads []spec.Ref) (keys []spec.Key) {
	for i := 0; i < len(workloads) && ix.routes.Len() > 0; i++ {
		if c, ok := ix.entered(workloads[i]); ok {
			for _, name := range c.names {
				walk(ix.routesByService, key(name), func(r *route) bool {
					keys = append(keys, spec.Key{Kind: spec.KindEdgeRoute, Namespace: r.ref.Namespace, Name: r.ref.Name})
					return true
				})
			}
		}
	}
	slices.SortFunc(keys, spec.Key.Compare)
	return slices.Compact(keys)
}

// routeLinter checks the rules of a route against the grants for one gateway. It reports each cause only at the first rule.
type routeLinter struct {
	*linter
	ref      spec.Ref
	rules    []RouteRule
	listed   *ruleList
	gateway  spec.Ref
	ports    map[servicePort]*grantedPort
	reported map[string]bool
	compared int // the work spent on comparing grants; see maxCounted
}

// grantedPort summarizes the grants that name a gateway on a workload's port.
type grantedPort struct {
	allowances []*allowance        // of the grants that are not in shadow mode
	key        string              // equal if the allowances are
	testers    map[string]spec.Ref // the first grant that tests each header
}

// routeGrants warns about the rules that change a header that a grant tests, or whose backends have different grants.
// Backends with the weight 0 count, so that the warning comes before a canary receives requests.
func (l *linter) routeGrants(r *route, gateway spec.Ref) {
	rl := &routeLinter{
		linter: l, ref: r.ref, rules: r.rules, listed: newRuleList(r), gateway: gateway,
		ports: map[servicePort]*grantedPort{}, reported: map[string]bool{},
	}
	for i := range r.rules {
		var workloads []servicePort
		for _, b := range r.listedBackends(i) {
			workloads = append(workloads, l.ix.workloadsOf(b)...)
		}
		for _, at := range workloads {
			rl.changedHeaders(i, at)
		}
		rl.split(i, workloads)
	}
}

func (l *routeLinter) granted(at servicePort) *grantedPort {
	if g := l.ports[at]; g != nil {
		return g
	}
	g := &grantedPort{testers: map[string]spec.Ref{}}
	_, port := l.ix.enteredPort(at.service, at.port)
	for _, rule := range slices.Backward(l.ix.rulesThrough(l.gateway, at.service, at.port)) {
		al := side{l.ix, "", l.ix}.ruleAllowance(port, &rule)
		if !rule.shadow {
			g.allowances = append(g.allowances, al)
		}
		for _, c := range al.Where {
			for _, name := range c.headersRead() {
				g.testers[name] = rule.Grant
			}
		}
	}
	g.key, l.ports[at] = allowancesKey(g.allowances), g
	return g
}

// first reports whether a cause has not been passed to it before.
func (l *routeLinter) first(cause ...any) bool {
	key := fmt.Sprintln(cause...)
	seen := l.reported[key]
	l.reported[key] = true
	return !seen
}

func (l *routeLinter) changedHeaders(rule int, at servicePort) {
	c := l.rules[rule].RequestHeaders
	check := func(field, verb, effect string, names []string) {
		for _, name := range names {
			grant, tested := l.granted(at).testers[name]
			if !tested || !l.first(field, name, grant) {
				continue
			}
			tester := "Grant " + grant.String()
			if grant.Namespace != l.ref.Namespace {
				tester = "a Grant of namespace " + grant.Namespace
			}
			l.add(spec.WarnRouteHeader, spec.KindEdgeRoute, l.ref, fmt.Sprintf("spec.rules[%d].requestHeaders.%s", rule, field),
				fmt.Sprintf("the route %s header %s, which %s tests at %s, so the grant %s", verb, name, tester, at, effect),
				"If the grant is meant to test what the client sent, remove the header from requestHeaders or test another header.")
		}
	}
	check("set", "sets", "sees the route's value, whatever the client sends", slices.Sorted(maps.Keys(c.Set)))
	check("add", "adds", "sees the route's value, after any value that the client sends", slices.Sorted(maps.Keys(c.Add)))
	check("remove", "removes", "never sees the header", c.Remove)
}

// The split method compares the grants as they are written, and ignores those that the rule's requests cannot match.
func (l *routeLinter) split(rule int, workloads []servicePort) {
	match := l.rules[rule].conditions().with(pathClause(anyPath(l.rules[rule].Paths), nil))
	relevant := func(at servicePort) string {
		return allowancesKey(slices.DeleteFunc(slices.Clone(l.granted(at).allowances), func(al *allowance) bool {
			sent, ok := l.rules[rule].undo(al.Requests)
			return !ok || !sent.Where.mayOverlap(match) || l.takenEarlier(rule, sent.Where)
		}))
	}
	for i := 1; i < len(workloads) && l.compared < maxCounted; i++ {
		a, b := workloads[0], workloads[i]
		if l.granted(a).key == l.granted(b).key {
			continue
		}
		l.compared += stepsOfClause * len(anyPath(l.rules[rule].Paths)) * (len(l.granted(a).allowances) + len(l.granted(b).allowances))
		if relevant(a) != relevant(b) && l.first(a, b) {
			l.add(spec.WarnRouteSplit, spec.KindEdgeRoute, l.ref, fmt.Sprintf("spec.rules[%d].to", rule),
				fmt.Sprintf("%s and %s have different grants for the rule's requests through %s, so a verdict can depend on which one receives a request", a, b, l.gateway),
				"Give the workloads the same Grants for the gateway, for example by listing all of them in to.services.")
		}
	}
}

// takenEarlier reports whether one of the rules that precede a rule obviously receives all requests of a match.
func (l *routeLinter) takenEarlier(rule int, m Match) bool {
	requests := matchAsRule(m)
	l.compared += rule
	return slices.ContainsFunc(before(l.listed.all, &listedRule{index: rule}), func(earlier *listedRule) bool { return earlier.covers(requests) })
}

// matchAsRule returns a match in the form that listedRule.covers compares.
func matchAsRule(m Match) *listedRule {
	requests := &listedRule{conditions: m}
	for _, p := range parsedOf[userPath](slices.DeleteFunc(m.of(FieldPath), func(c Clause) bool { return c.Not })) {
		requests.paths = append(requests.paths, p.Path)
	}
	requests.paths = anyPath(requests.paths)
	return requests
}

// gatewayGrant warns about a grant that cannot work as written through one of its gateways.
func (l *linter) gatewayGrant(g *grant) {
	warn := func(path, message, hint string) {
		l.add(spec.WarnGatewayGrant, spec.KindGrant, g.ref, path, message, hint)
	}
	for _, ref := range g.callers.Gateways {
		if l.excludedPorts(g, ref); isGatewayWildcard(ref) || !slices.Contains(g.listedGateways, ref) {
			continue // a wildcard may select no gateway, or gateways that are meant for other namespaces
		}
		problem, hint := l.ix.whyNotThrough(ref, g.ref.Namespace)
		if problem != "" && (!g.wide() || !l.ix.IsGateway(ref)) {
			warn("spec.from.gateways", fmt.Sprintf("the grant allows nothing through %s, because %s", ref, problem), "To allow the requests again, "+hint+".")
		} else if provider := l.ix.loginProvider(ref); g.onRequest != nil && (provider != g.conditions.Users.Provider || provider != g.onRequest.approvers.Provider) {
			warn("spec.onRequest", fmt.Sprintf("access cannot be requested and approved at %s, because the users or the approvers cannot log in there", ref),
				"Use the provider of the gateway's login in from.users and in onRequest.approvers, or add a login to the gateway.")
		}
		if problem == "" {
			l.targets(g, ref)
		}
	}
	if g.callers.Gateways == nil || g.conditions.Users != nil {
		return
	}
	for _, ref := range l.ix.namesOf(g) {
		if c, ok := l.ix.entered(ref); ok && c.requiredProvider != "" {
			warn("spec.from.anonymous", fmt.Sprintf("requests to %s still need a user, because its segment requires a user from %s", ref, c.requiredProvider),
				"Replace anonymous with users, or move the workload out of the Segment.")
			return
		}
	}
}

// whyNotThrough explains why the grants for a namespace cannot use a gateway. The result is empty if they can.
func (ix *Index) whyNotThrough(gateway spec.Ref, namespace string) (problem, hint string) {
	switch g, ok := ix.Gateway(gateway); {
	case !ok:
		return fmt.Sprintf("EdgeGateway %s does not exist", gateway), "declare the gateway, or change from.gateways"
	case g.derived && !g.HasListeners():
		return fmt.Sprintf("EdgeGateway %s has no listeners", gateway), "ask the gateway's owners to correct the listeners of its Gateway"
	case !g.Admits(namespace):
		return fmt.Sprintf("no listener of EdgeGateway %s admits namespace %s", gateway, namespace),
			fmt.Sprintf("ask the gateway's owners to add %s to the namespaces of a listener", namespace)
	}
	return "", ""
}
