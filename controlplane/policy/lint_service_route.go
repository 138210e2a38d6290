package policy

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// The serviceRoute method warns about a ServiceRoute, and about the EdgeRoutes that lead around it.
func (l *linter) serviceRoute(written *ServiceRoute) bool {
	var ports []string
	reported := map[[2]spec.Ref]bool{}
	for _, p := range l.ix.portsBy(written.Service) {
		if r := l.ix.RouteOfPort(written.Service, p.Name, written.KubernetesService); r != nil && r.Ref == written.Ref {
			l.differentGrants(r, p.Name, reported)
			ports = append(ports, p.Name)
		}
	}
	for i, rule := range written.Rules {
		var backends []RouteBackend
		for _, b := range rule.Backends {
			for _, b.Port = range ports {
				backends = append(backends, b)
			}
		}
		l.ruleTimeout(spec.KindServiceRoute, written.Ref, i, rule.Timeout, backends)
	}
	l.sharedCanary(written)
	_, edge := l.ix.routesTowards(written.Service)
	for _, r := range edge {
		l.unfollowedRoutes(r)
	}
	return true
}

// differentGrants warns about the rules that divide requests among workloads with different grants. Backends with the weight
// 0 count, so that the warning comes before a canary receives requests.
func (l *linter) differentGrants(r *ServiceRoute, port string, reported map[[2]spec.Ref]bool) {
	granted, compared := map[spec.Ref][]*allowance{}, 0
	rules, pods := r.ruleList().all, l.ix.callersOfSeveral(r.Service, port)
	for i, rule := range r.Rules {
		if !slices.ContainsFunc(rule.Backends, func(b RouteBackend) bool { return b.Service != r.Service }) {
			continue // the same workloads would share the requests without the route
		}
		workloads := l.ix.workloadsBehind(rule.Backends, port, true)
		relevant := func(w spec.Ref) string {
			if _, known := granted[w]; !known {
				granted[w] = l.ix.grantedThroughService(r.Service, w, port, pods)
			}
			compared += stepsOfClause * len(anyPath(rule.Paths)) * len(granted[w])
			return allowancesKey(slices.DeleteFunc(slices.Clone(granted[w]), func(al *allowance) bool {
				return !al.Where.mayOverlap(rules[i].match) || slices.ContainsFunc(rules[:i], func(earlier *listedRule) bool { return earlier.covers(matchAsRule(al.Where)) })
			}))
		}
		for j := 1; j < len(workloads) && compared < maxCounted; j++ {
			if pair := [2]spec.Ref{workloads[0], workloads[j]}; !reported[pair] && relevant(pair[0]) != relevant(pair[1]) {
				reported[pair] = true
				l.add(spec.WarnRoutedSplit, spec.KindServiceRoute, r.Ref, fmt.Sprintf("spec.rules[%d].to", i),
					fmt.Sprintf("%s and %s have different grants for the rule's requests at port %s, so a verdict can depend on which one receives a request", pair[0], pair[1], port),
					fmt.Sprintf("Give the workloads the same Grants, for example by naming the Service %s in to.services instead of its workloads.", r.Service.Name))
			}
		}
	}
}

// callersOfSeveral returns the callers with grants for several of a Service's workloads, if any of those workloads runs in
// pods. A route divides their calls to a Kubernetes Service, even if no grant names the Service.
func (ix *Index) callersOfSeveral(service spec.Ref, port string) (several Callers) {
	workloads := ix.servingPort(service, port)
	if !slices.ContainsFunc(workloads, ix.runsInPods) {
		return several
	}
	var seen Callers
	for _, w := range workloads {
		var own Callers
		for _, r := range ix.Rules(w, port) {
			own = own.union(r.Callers)
		}
		several, seen = several.union(seen.intersect(own)), seen.union(own)
	}
	return several
}

// grantedThroughService returns what a workload's port allows from the given callers, and from those that may call a Service.
// The ID of each allowance includes its callers. A grant for other callers, such as a monitor of one workload, does not concern
// a route.
func (ix *Index) grantedThroughService(service, workload spec.Ref, port string, callers Callers) (out []*allowance) {
	rules := ix.Rules(workload, port)
	for _, r := range rules {
		if g, _ := ix.grants.Get(key(r.Grant)); g.wide() || slices.Contains(g.services, service) {
			callers = callers.union(r.Callers)
		}
	}
	_, p := ix.port(workload, port)
	for _, r := range rules {
		both := r.Callers.intersect(callers)
		if both.Gateways = nil; !both.empty() {
			al := side{ix, "", ix}.ruleAllowance(p, &r)
			al.id += strings.Join(both.items(), ",")
			out = append(out, al)
		}
	}
	return out
}

// sharedCanary warns about a route that selects a workload by a header, although that workload also receives its share of
// the requests without the header. The route is not a mistake if it says where those requests go, or if it names every
// workload, as a route does that lets callers choose a version.
func (l *linter) sharedCanary(r *ServiceRoute) {
	var named []spec.Ref
	for _, rule := range r.Rules {
		for _, b := range rule.Backends {
			named = append(named, b.Service)
		}
	}
	members := l.ix.Resolve(r.Service)
	stable := slices.IndexFunc(members, func(m spec.Ref) bool { return !slices.Contains(named, m) })
	rules := r.ruleList().all
	for i, rule := range r.Rules {
		canary := slices.IndexFunc(rule.Backends, func(b RouteBackend) bool { return b.Service != r.Service && b.Subset == "" })
		if stable < 0 || canary < 0 || rule.Headers == nil {
			continue
		}
		decides := func(other *listedRule) bool {
			return r.Rules[other.index].Headers == nil && !slices.Contains(r.unlisted, other.index) && other.match.mayOverlap(rules[i].match)
		}
		if !slices.ContainsFunc(rules[i:], decides) {
			l.add(spec.WarnSharedCanary, spec.KindServiceRoute, r.Ref, fmt.Sprintf("spec.rules[%d]", i),
				fmt.Sprintf("%s also receives requests without header %s, because the requests that no rule sends elsewhere go to all workloads of %s",
					rule.Backends[canary].Service, rule.Headers[0].Name, r.Service),
				fmt.Sprintf("Add a last rule with \"to: [{service: %s}]\". If all workloads should share those requests, name %s in that rule instead.", members[stable].Name, r.Service.Name))
			return
		}
	}
}
