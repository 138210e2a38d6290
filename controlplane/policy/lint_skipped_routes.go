package policy

import (
	"cmp"
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// SkippedRoute describes public requests to a service whose route would treat them differently if a workload sent them.
type SkippedRoute struct {
	Warning             // about the EdgeRoute
	Service    spec.Ref // the service or Kubernetes Service that the workload would call
	Port, Rule string   // the names of the workloads' port and of the ServiceRoute's rule
}

// SkippedRoutes returns what the requests of an EdgeRoute skip. If the key names a service instead, the result covers all
// EdgeRoutes that can lead to its workloads.
func (ix *Index) SkippedRoutes(k spec.Key) (out []SkippedRoute) {
	ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
	if r, ok := ix.routes.Get(key(ref)); ok && k.Kind == spec.KindEdgeRoute {
		return ix.skippedBy(r)
	} else if k.Kind != spec.KindEdgeRoute {
		_, edge := ix.routesTowards(ref)
		for _, r := range edge {
			out = append(out, ix.skippedBy(r)...)
		}
	}
	return out
}

// unfollowedRoutes warns once about each service whose route the requests of an EdgeRoute skip.
func (l *linter) unfollowedRoutes(r *route) {
	if l.edgeRoutes[r] {
		return
	}
	if l.edgeRoutes == nil {
		l.edgeRoutes = map[*route]bool{}
	}
	l.edgeRoutes[r] = true
	reported := map[spec.Ref]bool{}
	for _, s := range l.ix.skippedBy(r) {
		if !reported[s.Service] {
			l.out, reported[s.Service] = append(l.out, s.Warning), true
		}
	}
}

// dialed returns the name under which a workload calls the instances of a backend. A subset of pods is a Kubernetes Service.
func (b RouteBackend) dialed() spec.Ref {
	return spec.Ref{Namespace: b.Service.Namespace, Name: cmp.Or(b.Subset, b.Service.Name)}
}

// routeBehind returns the route of the calls to a backend's dialed name, or nil. Its precedence is that of routesOf.
func (ix *Index) routeBehind(b RouteBackend, port string) (r *ServiceRoute) {
	for _, w := range ix.Resolve(b.Service) {
		for _, service := range append(ix.ServicesOf(w), w) {
			if r = ix.RouteOfPort(service, port, b.dialed().Name); r != nil {
				return r
			}
		}
	}
	return nil
}

func (ix *Index) skippedBy(r *route) (out []SkippedRoute) {
	if !ix.HasServiceRoutes() {
		return nil
	}
	public := newRuleList(&route{rules: r.rules}).all
	for i, edge := range r.rules {
		requests, earlier, backends := public[i], public[:i], r.listedBackends(i)
		if edge.Rewrite != nil { // the service gets other paths
			requests, earlier = &listedRule{paths: anyPath(nil)}, nil
		}
		for _, b := range backends {
			port, _ := ix.backendPort(b)
			inner := ix.routeBehind(b, port) // nil has no rules
			for j, rule := range inner.ruleList().all {
				effect := inner.missedBy(j, edge, b, backends)
				if effect != "" && rule.match.mayOverlap(requests.match) && !slices.ContainsFunc(earlier, func(e *listedRule) bool { return e.covers(rule) }) {
					from, to := fmt.Sprintf("EdgeRoute %s spec.rules[%d]", r.ref, i), fmt.Sprintf("ServiceRoute %s spec.rules[%d]", inner.Ref, j)
					hint := "Repeat that rule's matches and " + effect + " in the EdgeRoute, including any backend with the weight 0."
					if r.derived != nil {
						from, hint = r.ruleNames[i], "List the same matches and backendRefs in the public route, with the same timeouts, retries and filters."
					}
					if inner.derived {
						to, hint = inner.ruleNames[j], hint+" Alternatively, add the Gateway to the parentRefs of the Service's route, and remove the public rule."
					}
					out = append(out, SkippedRoute{Warning{
						spec.WarnUnfollowedRoute,
						spec.Key{Kind: spec.KindEdgeRoute, Namespace: r.ref.Namespace, Name: r.ref.Name},
						fmt.Sprintf("spec.rules[%d].to", i),
						fmt.Sprintf("gateways do not follow the route of the service %s, so the requests of %s skip the %s of %s", b.dialed(), from, effect, to), hint,
					}, b.dialed(), port, inner.ruleNames[j]})
				}
				if rule.covers(requests) {
					break
				}
			}
		}
	}
	return out
}

// missedBy names the part of a rule that a public rule lacks, or returns "". That rule has the listed backends, and leads to r
// through one of them.
func (r *ServiceRoute) missedBy(rule int, edge RouteRule, through RouteBackend, listed []RouteBackend) string {
	missing := func(b RouteBackend) bool {
		elsewhere := b.Service != r.Service && b.Subset == "" || b.Subset != "" && !slices.Contains(strings.Split(through.Without, ","), b.Subset)
		return elsewhere && !slices.ContainsFunc(listed, func(o RouteBackend) bool { return o.dialed() == b.dialed() })
	}
	switch own := r.Rules[rule]; {
	case r.derived && (through.Weight == 0 || r.ruleNames[rule] == ""): // the rule without a name rejects the unmatched calls
	case slices.ContainsFunc(own.Backends, missing), own.Statuses != nil && edge.Statuses == nil:
		return "backends"
	case (own.Timeout > 0 || own.Retry != nil) && edge.Timeout == 0 && edge.Retry == nil:
		return "timeout or retries"
	case r.derived && !equal(own.ResponseHeaders, HeaderChanges{}) && equal(edge.ResponseHeaders, HeaderChanges{}):
		return "response headers"
	}
	return ""
}
