package policy

import (
	"cmp"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// This file follows a call through a ServiceRoute. The route only selects the workloads that evaluate the call. It restricts
// nobody, because a caller can also call each of the service's workloads directly.

// RoutedCall is the rule of a ServiceRoute that handles a request.
type RoutedCall struct {
	Route *ServiceRoute
	Rule  int // the position of the rule, starting at 0, or -1 if no rule matches
	Port  string
	// Backends includes those with the weight 0. If no rule matches, the only backend is the service.
	Backends []RouteBackend
	RuleName string // empty if the rule has no name
}

// action returns a rule with the call's backends and statuses.
func (c *RoutedCall) action() *RouteRule {
	if c.Rule < 0 {
		return &RouteRule{Backends: c.Backends}
	}
	return &c.Route.Rules[c.Rule]
}

// RouteOfCall returns the rule that the caller's proxy applies to a request, or nil if it applies no route. The last
// parameter is that of RouteOfPort. The result is also nil for an ambiguous path that might select any of several rules.
func (ix *Index) RouteOfCall(r Request, kubernetesService string) *RoutedCall {
	call := ix.MatchRoute(r, kubernetesService)
	if call == nil {
		return nil
	}
	if caller, known := ix.principal(r.CallerID); !known || !ix.followsRoutes(caller, r.Service, call.Port) {
		return nil
	}
	return call
}

// MatchRoute is like RouteOfCall, but assumes that the caller's proxy has the route.
func (ix *Index) MatchRoute(r Request, kubernetesService string) *RoutedCall {
	if ix.routedServices.Len() == 0 || r.TCP || r.Plaintext {
		return nil
	}
	if ports := ix.portsBy(r.Service); r.Port == "" && len(ports) == 1 {
		r.Port = ports[0].Name
	}
	route := ix.RouteOfPort(r.Service, r.Port, kubernetesService)
	path, _, valid := matchedPath(r.Path)
	if route == nil || !valid || wasAmbiguous(path) && slices.ContainsFunc(route.Rules, func(rule RouteRule) bool { return rule.Paths != nil }) {
		return nil
	}
	i := slices.IndexFunc(route.Rules, func(rule RouteRule) bool { return rule.matches(&r, path) })
	call := &RoutedCall{Route: route, Rule: i, Port: r.Port, Backends: route.backendsOf(i)}
	if i >= 0 {
		call.RuleName = route.ruleNames[i]
	}
	return call
}

// followsRoutes reports whether a caller's proxy receives the routes of a service's port.
func (ix *Index) followsRoutes(caller principal, service spec.Ref, port string) bool {
	return caller.isWorkload() && !caller.gateway && ix.declared(caller) &&
		slices.ContainsFunc(ix.destinationsOf(edge{caller, service}), func(d Destination) bool { return d.Port.Name == port })
}

// callableFromPod returns the workloads of a Service that a caller can reach through a Kubernetes Service, sorted. Such a call
// needs no grant for the Service itself. The result is nil unless the caller and one of those workloads run in pods.
func (ix *Index) callableFromPod(caller principal, service spec.Ref, port string) []spec.Ref {
	if caller.gateway || !ix.runsInPods(caller.workload) {
		return nil
	}
	callable := slices.DeleteFunc(ix.servingPort(service, port), func(w spec.Ref) bool { return !ix.followsRoutes(caller, w, port) })
	if !slices.ContainsFunc(callable, ix.runsInPods) {
		return nil
	}
	return callable
}

func (ix *Index) runsInPods(workload spec.Ref) bool {
	w, ok := ix.Workload(workload)
	return ok && w.inPods
}

// workloadsFromPod is like workloadsBehind, for a caller that has the given result of callableFromPod. Its proxy skips each
// backend with a workload that it may not call, and uses the pods of the Kubernetes Service if no backend or status remains.
func (ix *Index) workloadsFromPod(service spec.Ref, rule *RouteRule, port string, callable []spec.Ref) (out []spec.Ref) {
	forbidden := func(w spec.Ref) bool { return !slices.Contains(callable, w) }
	for _, b := range rule.Backends {
		switch workloads := ix.servingPort(b.Service, port); {
		case b.Weight == 0:
		case b.Service == service && b.Subset == "":
			return callable
		case !slices.ContainsFunc(workloads, forbidden):
			out = append(out, workloads...)
		}
	}
	if out == nil && rule.Statuses == nil {
		return callable
	}
	return sortedRefs(out)
}

// Receivers is like Resolve, but returns only the workloads to which the caller's proxy can send a request. The second
// parameter is that of RouteOfPort.
func (ix *Index) Receivers(r Request, kubernetesService string) []spec.Ref {
	if call := ix.RouteOfCall(r, kubernetesService); call != nil {
		return ix.workloadsBehind(call.Backends, call.Port, false)
	}
	if caller, known := ix.principal(r.CallerID); known && kubernetesService != "" && !ix.followsRoutes(caller, r.Service, r.Port) {
		if callable := ix.callableFromPod(caller, r.Service, r.Port); callable != nil {
			if call := ix.MatchRoute(r, kubernetesService); call != nil {
				return ix.workloadsFromPod(r.Service, call.action(), call.Port, callable)
			}
			return callable
		}
	}
	return ix.Resolve(r.Service)
}

// DecideCall evaluates a request at each of its Receivers. It returns the first denial, or else the first decision.
func (ix *Index) DecideCall(r Request, kubernetesService string) Decision {
	return ix.decideAt(ix.Receivers(r, kubernetesService), r, kubernetesService)
}

func (ix *Index) decideAt(workloads []spec.Ref, r Request, kubernetesService string) (first Decision) {
	if len(workloads) == 0 {
		if call := ix.MatchRoute(r, kubernetesService); call != nil && call.action().Statuses != nil {
			return denyByStatus(spec.KindServiceRoute, call.Route.Ref, call.Rule, call.action().StatusShares())
		}
		return ix.Decide(r) // which reports that the service is not declared
	}
	for i, w := range workloads {
		r.Service = w
		if d := ix.Decide(r); !d.Allowed {
			return d
		} else if i == 0 {
			first = d
		}
	}
	return first
}

// CanRoute describes where a ServiceRoute sends the request of Can, which has the same parameters. It returns nil if no
// route applies or the test is invalid.
func CanRoute(ix *Index, namespace string, t *ztv1.Test, now time.Time) *ztv1.CallRoute {
	r, err := ix.testRequest(namespace, t, now)
	call := ix.RouteOfCall(r, "")
	if err != nil || call == nil {
		return nil
	}
	out := &ztv1.CallRoute{Name: call.Route.Ref.String(), Rule: uint32(call.Rule + 1)}
	for _, b := range call.Backends {
		if b.Weight > 0 {
			d := ix.decideAt(ix.servingPort(b.Service, call.Port), r, "")
			out.Backends = append(out.Backends, &ztv1.CallBackend{
				Service: b.Service.String(), Subset: b.Subset, Percent: call.Percent(b), Allowed: d.Allowed, Reason: d.Reason,
			})
		}
	}
	for _, s := range call.action().StatusShares() {
		out.Backends = append(out.Backends, &ztv1.CallBackend{Percent: s.Percent, Reason: reason.ByStatus(s.Status)})
	}
	return out
}

// Percent returns a backend's share of the requests.
func (c *RoutedCall) Percent(b RouteBackend) float64 { return c.action().Percent(b.Weight) }

// testedWorkloads returns the workloads that must give a test's verdict. A request that must be allowed follows its route,
// to the backends with the weight 0 too, so that a change of weights never breaks a test. A request that must be denied
// has to be denied everywhere.
func (ix *Index) testedWorkloads(t *ztv1.Test, r Request) []spec.Ref {
	if call := ix.RouteOfCall(r, ""); call != nil && t.GetWant() == verdict(Decision{Allowed: true}) {
		return ix.workloadsBehind(call.Backends, call.Port, true)
	}
	return ix.Resolve(r.Service)
}

// routedHints explains why a test fails at a workload that does not receive the test's request.
func (ix *Index) routedHints(t *ztv1.Test, r Request, at spec.Ref) []string {
	switch call := ix.RouteOfCall(r, ""); {
	case call == nil || slices.Contains(ix.workloadsBehind(call.Backends, call.Port, false), at):
		return nil
	case t.GetWant() == verdict(Decision{}):
		return []string{"ServiceRoute " + call.Route.Ref.String() + " sends the request elsewhere, but the caller can also call " + at.String() + " directly"}
	}
	return []string{"a backend with the weight 0 counts too"}
}

// routedQuery holds the requests of a WhoCan query that a route sends to one workload's port.
type routedQuery struct {
	plain []Requests // without the headers and query parameters that a rule requires
	other []Requests // those that a rule sends to the workload because of such a header or parameter
}

// routedTo divides the requests of q that a caller's proxy sends to a port. It returns nil if no route applies.
func (ix *Index) routedTo(q *query, caller *principal, at *guardedPort) *routedQuery {
	if caller == nil || ix.routedServices.Len() == 0 || at.ref == q.Service || wasAmbiguous(q.path) {
		return nil
	}
	route := ix.RouteOfPort(q.Service, at.port.Name, "")
	if route == nil || !ix.followsRoutes(*caller, q.Service, at.port.Name) {
		return nil
	}
	return q.routed(ix, route, at)
}

// The routed method implements routedTo. It caches the result, which is the same for all callers.
func (q *query) routed(ix *Index, route *ServiceRoute, at *guardedPort) *routedQuery {
	port := servicePort{at.ref, at.port.Name}
	if out := q.routes[port]; out != nil {
		return out
	}
	out, literal := &routedQuery{}, !q.anyRequest && !q.pattern
	var earlier []Match
	add := func(list *[]Requests, rule int, m Match) {
		if slices.Contains(ix.workloadsBehind(route.backendsOf(rule), port.port, false), port.service) {
			*list = append(*list, Requests{m, slices.Clip(earlier)})
		}
	}
	sent := &Request{Method: q.Method, Path: q.Path, Upgrade: q.Upgrade}
	unmatched := true
	for i := 0; i < len(route.Rules) && unmatched; i++ {
		rule := route.Rules[i]
		broad := RouteRule{Paths: rule.Paths, Methods: rule.Methods}
		m := requestSet{methods: rule.Methods, paths: rule.Paths}.match()
		switch {
		case literal && !broad.matches(sent, q.path):
		case literal && rule.matches(sent, q.path):
			add(&out.plain, i, m)
			unmatched = false
		case literal && rule.Headers == nil: // the query does not match
		case rule.Headers != nil || rule.Query != nil:
			add(&out.other, i, m)
		default:
			add(&out.plain, i, m)
			earlier, unmatched = append(earlier, m), len(m) > 0
		}
	}
	if unmatched {
		add(&out.plain, -1, nil)
	}
	if q.routes == nil {
		q.routes = map[servicePort]*routedQuery{}
	}
	q.routes[port] = out
	return out
}

// gapAmong is like the gap method, but considers only the requests in the given sets.
func (q *query) gapAmong(sets []Requests, at evaluatedPort, rules []Rule, named string) (g gap, err error) {
	if len(sets) == 0 {
		return gap{}, nil
	}
	if !q.anyRequest && !q.pattern {
		return q.gap(at, rules, named)
	}
	g, known := q.gaps[named]
	if known {
		return g, nil
	}
	s := q.statement()
	asked, allowed := Requests{Where: s.parts[0].match().with(Clause{Field: FieldUpgrade, Not: !s.upgrade})}, make([]Requests, len(rules))
	for i := range rules {
		allowed[i] = rules[i].requests()
	}
	g.example = example{at: at, upgrade: s.upgrade}
	for i := 0; i < len(sets) && !g.found && err == nil; i++ {
		g.found, err = g.find(asked.and(sets[i]), allowed, s.effort)
	}
	q.gaps[named] = g
	return g, err
}

// gapOf returns a request of q that reaches a port and that the rules do not allow there. The second result is true if there
// is such a request only with the headers or query parameters that a rule requires. r is nil if no route applies.
func (r *routedQuery) gapOf(q *query, at evaluatedPort, rules []Rule, named string) (g gap, conditional bool, err error) {
	if r == nil {
		g, err = q.gap(at, rules, named)
		return g, false, err
	}
	g, err = q.gapAmong(r.plain, at, rules, named+" plain")
	other, otherErr := q.gapAmong(r.other, at, rules, named+" other")
	return g, !g.found && other.found, cmp.Or(err, otherErr)
}

// isEmpty reports whether a route sends none of the query's requests to the port.
func (r *routedQuery) isEmpty() bool { return r != nil && len(r.plain)+len(r.other) == 0 }
