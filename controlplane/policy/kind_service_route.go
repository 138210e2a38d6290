package policy

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// ServiceRoute is a parsed ServiceRoute document. It must not be modified.
type ServiceRoute struct {
	Ref, Service      spec.Ref
	Ports             []string // sorted; nil selects all ports that are not TCP ports
	KubernetesService string   // if set, the route applies only to the calls to this Kubernetes Service
	// Rules has the rules in order. Their backends have no Port, and include those with the weight 0. A rule that lists no
	// backend has Service as its only backend.
	Rules []RouteRule

	unlisted  []int // the positions of the rules that list no backend
	ruleNames []string
	derived   bool
}

func (c *change) addServiceRoute(d *spec.Document) {
	ref, written := d.Ref(), d.GetServiceRoute()
	service, err := spec.ParseRef(written.GetService(), ref.Namespace)
	if err != nil || service.Namespace != ref.Namespace {
		return
	}
	r := &ServiceRoute{Ref: ref, Service: service, Ports: sortedSet(written.GetPorts()), KubernetesService: written.GetKubernetesService(), derived: d.IsDerived()}
	for i, w := range written.GetRules() {
		all := newRouteRule(ref.Namespace, false, w)
		rule := RouteRule{ // the other fields are invalid here
			Paths: all.Paths, Methods: all.Methods, Headers: all.Headers, Query: all.Query,
			Backends: r.orService(append(all.Backends, newBackends(ref.Namespace, false, w, true)...), all.Statuses), Statuses: all.Statuses,
			Timeout: all.Timeout, Retry: all.Retry, ResponseHeaders: all.ResponseHeaders,
		}
		for j := range rule.Backends {
			rule.Backends[j].Port = ""
		}
		slices.SortStableFunc(rule.Backends, compareBackends)
		r.ruleNames = append(r.ruleNames, w.GetName())
		if r.Rules = append(r.Rules, rule); len(w.GetTo()) == 0 {
			r.unlisted = append(r.unlisted, i)
		}
	}
	c.serviceRoutes.Insert(key(ref), r)
	c.routedServices.Insert(pairKey(key(service), ref), r)
}

func compareBackends(a, b RouteBackend) int {
	return cmp.Or(a.Service.Compare(b.Service), cmp.Compare(a.Subset, b.Subset))
}

// orService returns the backends, or the route's own service if neither they nor a status can receive requests.
func (r *ServiceRoute) orService(backends []RouteBackend, statuses map[uint32]uint32) []RouteBackend {
	if statuses != nil || slices.ContainsFunc(backends, func(b RouteBackend) bool { return b.Weight > 0 }) {
		return backends
	}
	return []RouteBackend{{Service: r.Service, Weight: 1}}
}

func (c *change) removeServiceRoute(ref spec.Ref) {
	if r, ok := c.serviceRoutes.Delete(key(ref)); ok {
		c.routedServices.Delete(pairKey(key(r.Service), ref))
	}
}

// The serviceRoute method adds the callers of the service that a changed ServiceRoute applies to.
func (d *delta) serviceRoute(ref spec.Ref) {
	for _, side := range d.sides() {
		if r, ok := side.serviceRoutes.Get(key(ref)); ok {
			d.service(r.Service)
			d.callee(r.Service)
		}
	}
}

// RouteOfPort returns the route for the calls to a service's HTTP or gRPC port, or nil if there is none. The last parameter
// is the name of the Kubernetes Service that the caller has dialed, or empty for a name in the mesh.
//
// Each backend of the result is the service itself, or one of its workloads that serves the port. A stored route that has
// become invalid loses its other backends, and has no effect on a port that cannot be routed.
func (ix *Index) RouteOfPort(service spec.Ref, port, kubernetesService string) (found *ServiceRoute) {
	if ix.routedServices.Len() == 0 {
		return nil
	}
	walk(ix.routedServices, key(service), func(r *ServiceRoute) bool {
		switch {
		case r.Ports != nil && !slices.Contains(r.Ports, port):
		case r.KubernetesService == kubernetesService:
			found = r
			return false
		case r.KubernetesService == "" && kubernetesService == service.Name && found == nil:
			found = r
		}
		return true
	})
	if found == nil {
		return nil
	}
	if p := portOf(ix.portsBy(service), port); p == nil || p.Protocol == TCP || p.PerConnection {
		return nil
	}
	return found.within(ix.servingPort(service, port))
}

// within returns the route without the backends that are neither its service nor one of the given workloads.
func (r *ServiceRoute) within(workloads []spec.Ref) *ServiceRoute {
	outside := func(b RouteBackend) bool { return b.Service != r.Service && !slices.Contains(workloads, b.Service) }
	if !slices.ContainsFunc(r.Rules, func(rule RouteRule) bool { return slices.ContainsFunc(rule.Backends, outside) }) {
		return r
	}
	valid := *r
	valid.Rules = slices.Clone(r.Rules)
	for i, rule := range r.Rules {
		valid.Rules[i].Backends = r.orService(slices.DeleteFunc(slices.Clone(rule.Backends), outside), rule.Statuses)
	}
	return &valid
}

// servingPort returns the workloads of a service that serve a port, sorted.
func (ix *Index) servingPort(service spec.Ref, port string) []spec.Ref {
	return slices.DeleteFunc(ix.Resolve(service), func(ref spec.Ref) bool {
		w, ok := ix.Workload(ref)
		return !ok || w.port(port) == nil
	})
}

// ServiceRoute returns a route as it is written. See RouteOfPort for the route that a call follows.
func (ix *Index) ServiceRoute(ref spec.Ref) (*ServiceRoute, bool) {
	return ix.serviceRoutes.Get(key(ref))
}

// ServiceRoutesTo returns the keys of the routes for the given workloads and services, and for the Services that include
// them, sorted.
func (ix *Index) ServiceRoutesTo(names []spec.Ref) (keys []spec.Key) {
	for i := 0; i < len(names) && ix.routedServices.Len() > 0; i++ {
		for _, service := range append(ix.ServicesOf(names[i]), names[i]) {
			walk(ix.routedServices, key(service), func(r *ServiceRoute) bool {
				keys = append(keys, spec.Key{Kind: spec.KindServiceRoute, Namespace: r.Ref.Namespace, Name: r.Ref.Name})
				return true
			})
		}
	}
	slices.SortFunc(keys, spec.Key.Compare)
	return slices.Compact(keys)
}

// backendsOf returns the backends of the rule at a position. The position -1 stands for the requests that match no rule.
func (r *ServiceRoute) backendsOf(rule int) []RouteBackend {
	if rule < 0 {
		return r.orService(nil, nil)
	}
	return r.Rules[rule].Backends
}

// hasStatuses reports whether the callers' proxies respond to some requests themselves.
func (r *ServiceRoute) hasStatuses() bool {
	return slices.ContainsFunc(r.Rules, func(rule RouteRule) bool { return rule.Statuses != nil })
}

// workloadsBehind returns the workloads that serve a port for the backends, sorted. The backends with the weight 0 count only
// if idle is true. The spec does not show which workloads have instances in a subset, so every workload may have some.
func (ix *Index) workloadsBehind(backends []RouteBackend, port string, idle bool) (out []spec.Ref) {
	for _, b := range backends {
		if idle || b.Weight > 0 {
			out = append(out, ix.servingPort(b.Service, port)...)
		}
	}
	return sortedRefs(out)
}

// ruleList returns the route's rules as sets of requests. r may be nil.
func (r *ServiceRoute) ruleList() *ruleList {
	if r == nil {
		return newRuleList(nil)
	}
	return newRuleList(&route{rules: r.Rules})
}
