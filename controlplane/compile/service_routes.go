package compile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// This file translates ServiceRoutes, and lists the endpoint sets that the backends of all routes need.

// serviceRoutes translates the routes of a port.
func serviceRoutes(trustDomain, port string, routes []policy.PortRoute) (out []xds.ServiceRoute) {
	for _, r := range routes {
		to := xds.ServiceRoute{KubernetesService: r.KubernetesService, Service: r.Service.String(), Host: r.Host, Without: r.Without}
		if r.KubernetesService == "" {
			to.Endpoints = xds.ClusterName(to.Service, port)
		}
		for _, w := range r.Workloads {
			to.Workloads = append(to.Workloads, xds.RoutedWorkload{Name: w.String(), ID: policy.ID(trustDomain, w)})
		}
		for i := range r.Rules {
			rule := &r.Rules[i]
			to.Rules = append(to.Rules, xds.SiteRule{
				Paths: paths(rule.Paths), Methods: rule.Methods, Headers: headers(rule.Headers), Query: headers(rule.Query), Backends: backends(rule.Backends),
				Timeout: rule.Timeout, Retry: (*xds.Retry)(rule.Retry), ResponseHeaders: xds.HeaderChanges(rule.ResponseHeaders), Statuses: rule.Statuses,
			})
		}
		out = append(out, to)
	}
	return out
}

func backends(list []policy.RouteBackend) (out []xds.Backend) {
	for _, b := range list {
		out = append(out, xds.Backend{Service: b.Service.String(), Port: b.Port, Weight: b.Weight, Anonymous: b.Anonymous, Subset: b.Subset, Without: b.Without})
	}
	return out
}

// defaultBackend returns the backend for the requests that no rule of a route sends elsewhere.
func defaultBackend(r *xds.ServiceRoute, port string) xds.Backend {
	return xds.Backend{Service: r.Service, Port: port, Without: r.Without}
}

// routeCall applies the route of a Kubernetes Service to the call for one of its ports, if there is such a route.
func (k *kubernetes) routeCall(call *xds.KubernetesCall, s *logv1.KubernetesService, p *logv1.KubernetesPort, to xds.Destination) {
	route, found := k.routeOf(s, to)
	if !found || !slices.Contains(routedPorts(s, to.PortNumber), p) {
		return
	}
	route.KubernetesService, route.Endpoints, route.Rules = "", call.Name, slices.Clone(route.Rules)
	for i := range route.Rules {
		rule := &route.Rules[i]
		if s.Service == "" { // otherwise, the workload has a grant for the whole service
			rule.Backends = callableBackends(&route, rule, to.Port, func(b xds.Backend, workload string) bool {
				return slices.ContainsFunc(k.ports(workload), func(d xds.Destination) bool { return d.Port == to.Port }) &&
					k.mayCallSubset(k.subsetService(s, b.Subset), workload, p.Port, to.PortNumber)
			})
		}
		// Only the workloads that the Kubernetes Service selects accept its names.
		if !k.ByAddress && slices.ContainsFunc(rule.Backends, func(b xds.Backend) bool { return leaves(s, &route, b) }) {
			call.Host, call.Hosts = route.Host, []string{route.Host}
		}
	}
	call.To.Routes = []xds.ServiceRoute{route}
}

// routeOf returns the route for the calls that reach a destination through a Kubernetes Service. The route may belong to any
// of the Service's workloads that the caller may call on the same port.
func (k *kubernetes) routeOf(s *logv1.KubernetesService, to xds.Destination) (xds.ServiceRoute, bool) {
	routes := to.Routes
	if s.Service == "" && len(s.Backends) > 1 {
		for _, b := range s.Backends {
			if d, ok := k.destinationOf(b.Workload, to.PortNumber); ok && d.Port == to.Port && d.Protocol == to.Protocol && !to.PerConnection {
				routes = append(slices.Clip(routes), d.Routes...)
			}
		}
	}
	if i := slices.IndexFunc(routes, func(r xds.ServiceRoute) bool { return r.KubernetesService == s.Name }); i >= 0 {
		return routes[i], true
	}
	return xds.ServiceRoute{}, false
}

// workloadsOf returns the workloads whose instances a backend selects, other than those of the dialed Kubernetes Service.
func workloadsOf(r *xds.ServiceRoute, to xds.Backend) []xds.RoutedWorkload {
	return slices.DeleteFunc(slices.Clone(r.Workloads), func(w xds.RoutedWorkload) bool {
		return r.Narrows(to) || to.Service != r.Service && to.Service != w.Name
	})
}

// leaves reports whether a backend may lead to a workload that a Kubernetes Service does not select.
func leaves(s *logv1.KubernetesService, r *xds.ServiceRoute, to xds.Backend) bool {
	return slices.ContainsFunc(workloadsOf(r, to), func(w xds.RoutedWorkload) bool {
		return !slices.ContainsFunc(s.Backends, func(b *logv1.KubernetesBackend) bool { return b.Workload == w.Name })
	})
}

// callableBackends removes the backends with a workload that the caller may not call, because a Kubernetes Service needs no
// grant for all of its workloads. The default backend is used if no other backend or status has a positive weight.
func callableBackends(r *xds.ServiceRoute, rule *xds.SiteRule, port string, mayCall func(to xds.Backend, workload string) bool) []xds.Backend {
	out := slices.DeleteFunc(slices.Clone(rule.Backends), func(to xds.Backend) bool {
		return slices.ContainsFunc(workloadsOf(r, to), func(w xds.RoutedWorkload) bool { return !mayCall(to, w.Name) })
	})
	if len(out) == len(rule.Backends) {
		return rule.Backends
	}
	i := slices.IndexFunc(out, r.Narrows)
	if i < 0 {
		i, out = len(out), append(out, defaultBackend(r, port))
	}
	if rule.Statuses == nil && !slices.ContainsFunc(out, func(to xds.Backend) bool { return to.Weight > 0 }) {
		out[i].Weight = 1
	}
	return out
}

// subsetService returns the Kubernetes Service that defines a subset next to a dialed Service, or nil.
func (k *kubernetes) subsetService(dialed *logv1.KubernetesService, subset string) *logv1.KubernetesService {
	for i := 0; i < len(k.services) && subset != ""; i++ {
		if s := k.services[i]; s.Name == subset && s.Namespace == dialed.Namespace {
			return s
		}
	}
	return nil
}

// mayCallSubset reports whether the caller may call a workload on the ports to which a subset's Kubernetes Service leads the
// dialed port. Calls follow those ports only if that Service does not lead to the usual target. The Service may be nil.
func (k *kubernetes) mayCallSubset(subset *logv1.KubernetesService, workload string, dialed, usual uint32) bool {
	denied := func(target uint32) bool {
		_, granted := k.destinationOf(workload, target)
		return !granted && target != 0
	}
	allowed := true
	for _, p := range subset.GetPorts() {
		if p.Target == usual && len(p.Endpoints) == 0 {
			return true
		}
		if p.Port == dialed && slices.ContainsFunc(subset.Backends, func(b *logv1.KubernetesBackend) bool { return b.Workload == workload }) {
			allowed = !denied(p.Target) && !slices.ContainsFunc(p.Endpoints, func(e *logv1.KubernetesEndpoint) bool {
				return e.Workload == workload && !e.NoSidecar && denied(e.Target)
			})
		}
	}
	return allowed
}

// leadsTo reports whether a port of a Kubernetes Service may lead to a port of a workload.
func leadsTo(p *logv1.KubernetesPort, target uint32) bool {
	return p.Target == target || slices.ContainsFunc(p.Endpoints, func(e *logv1.KubernetesEndpoint) bool { return e.Target == target })
}

// routedPorts returns the ports of a Kubernetes Service to which the route for a port of a workload applies.
func routedPorts(s *logv1.KubernetesService, target uint32) (out []*logv1.KubernetesPort) {
	for i := 0; i < len(s.Ports) && len(out) < spec.MaxRoutedKubernetesPorts; i++ {
		if leadsTo(s.Ports[i], target) {
			out = append(out, s.Ports[i])
		}
	}
	return out
}

// UnroutedPorts returns the ports of a Kubernetes Service whose calls bypass its ServiceRoute, because the Service exceeds
// spec.MaxRoutedKubernetesPorts. The result is sorted.
func UnroutedPorts(ix *policy.Index, s *logv1.KubernetesService) (out []uint32) {
	if !ix.HasServiceRoutes() || s.Address == "" || len(s.Ports) <= spec.MaxRoutedKubernetesPorts {
		return nil
	}
	targets := map[uint32]bool{}
	for _, workload := range slices.Compact(slices.SortedFunc(WorkloadsBehind(s), spec.Ref.Compare)) {
		for _, service := range append(ix.ServicesOf(workload), workload) {
			for _, port := range ix.Backends(service) {
				if ix.RouteOfPort(service, port.Port, s.Name) != nil {
					targets[port.Number] = true
				}
			}
		}
	}
	for _, p := range s.Ports {
		if targets[p.Target] && !slices.Contains(routedPorts(s, p.Target), p) {
			out = append(out, p.Port)
		}
	}
	slices.Sort(out)
	return out
}

// routeExposedPort lets the route of a port's call use the port's own endpoints, if it has any.
func routeExposedPort(p *xds.ExposedPort) {
	if p.Call != nil && p.Call.To.Routes != nil && p.Endpoints != "" {
		p.Call = new(*p.Call)
		p.Call.To.Routes = slices.Clone(p.Call.To.Routes)
		p.Call.To.Routes[0].Endpoints = p.Endpoints
	}
}

// BackendSet describes the endpoints of a cluster that only routes lead to.
type BackendSet struct {
	Name string
	// Port has the workloads of the backend's service.
	Port            policy.Backend
	Subset, Without string // see xds.Backend

	// The remaining fields are set if the callers have dialed a Kubernetes Service that selects pods.
	Dialed     *logv1.KubernetesService
	DialedPort *logv1.KubernetesPort
	Narrows    bool // the set is limited to the endpoints of that port
	NodeLocal  bool // each of those endpoints is limited to the callers on its node
}

// BackendSets returns the endpoint sets for the ServiceRoutes of a service, and for the EdgeRoutes that select some of its
// instances. A set may appear more than once. The function parameter returns the Kubernetes Services that have a name.
func BackendSets(ix *policy.Index, service spec.Ref, named func(string) []*logv1.KubernetesService) (out []BackendSet) {
	subsets := backends(ix.GatewaySubsets(service))
	if subsets == nil && !ix.HasServiceRoutes() {
		return nil
	}
	for _, port := range ix.Backends(service) {
		for _, to := range subsets {
			if to.Port == port.Port {
				out = append(out, BackendSet{Name: to.Cluster(), Port: port, Subset: to.Subset, Without: to.Without})
			}
		}
		for _, r := range serviceRoutes(ix.TrustDomain(), port.Port, ix.PortRoutes(service, port.Port)) {
			if r.KubernetesService == "" {
				out = appendSets(out, r, r.Endpoints, BackendSet{Port: port})
				continue
			}
			for _, s := range named(r.KubernetesService) {
				out = appendKubernetesSets(out, r, port, s)
			}
		}
	}
	return out
}

// appendKubernetesSets appends the sets for the ports of a Kubernetes Service that may lead to a routed port.
func appendKubernetesSets(out []BackendSet, r xds.ServiceRoute, port policy.Backend, s *logv1.KubernetesService) []BackendSet {
	behind := false
	for ref := range WorkloadsBehind(s) {
		behind = behind || slices.Contains(port.Workloads, ref)
	}
	if !behind || s.Address == "" {
		return out
	}
	for _, p := range routedPorts(s, port.Number) {
		set := BackendSet{Port: port}
		if s.Service == "" {
			set.Dialed, set.DialedPort = s, p
		}
		if s.NodeLocal {
			out = appendSets(out, r, AnyNodeEndpointsName(s, p), set)
		}
		set.NodeLocal = s.NodeLocal
		out = appendSets(out, r, EndpointsName(s, p), set)
	}
	return out
}

// appendSets appends a set for each backend of a route that has the given Endpoints. The last parameter has the common fields.
func appendSets(out []BackendSet, r xds.ServiceRoute, endpoints string, common BackendSet) []BackendSet {
	r.Endpoints = endpoints
	listed := []xds.Backend{defaultBackend(&r, common.Port.Port)} // see callableBackends
	for i := range r.Rules {
		listed = append(listed, r.Rules[i].Backends...)
	}
	for _, to := range listed {
		set := common
		set.Name, set.Subset, set.Without, set.Narrows = r.Cluster(to), to.Subset, to.Without, set.Dialed != nil && r.Narrows(to)
		if to.Service != r.Service {
			member, _ := spec.ParseRef(to.Service, "") // valid, because it comes from the index
			set.Port.Workloads = []spec.Ref{member}
		}
		if set.Name != "" {
			out = append(out, set)
		}
	}
	return out
}
