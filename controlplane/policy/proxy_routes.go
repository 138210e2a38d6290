package policy

import (
	"cmp"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// This file prepares ServiceRoutes and subsets for the proxies that choose a request's backend.

// PortRoute is a ServiceRoute as callers apply it to one port. It does not depend on the caller.
type PortRoute struct {
	// KubernetesService names the Kubernetes Service whose calls are routed. It is empty for the names in the mesh.
	KubernetesService string
	Service           spec.Ref
	Host              string     // the port's name in the mesh, which all of the Workloads serve
	Workloads         []spec.Ref // the service's workloads that serve the port; sorted
	Without           string     // the RouteBackend.Without of the backends that have no subset
	// Rules leaves no request unmatched. Each rule has distinct backends, of which at least one has a positive weight.
	Rules []RouteRule
}

// HasServiceRoutes reports whether the index has any ServiceRoute.
func (ix *Index) HasServiceRoutes() bool { return ix.routedServices.Len() > 0 }

// SelectsInstances reports whether any route may need other endpoints than those of a service or a Kubernetes Service.
func (ix *Index) SelectsInstances() bool { return ix.HasServiceRoutes() || ix.routes.Len() > 0 }

// PortRoutes returns the routes of a service's port, sorted by KubernetesService.
func (ix *Index) PortRoutes(service spec.Ref, port string) (out []PortRoute) {
	var dialed []string
	walk(ix.routedServices, key(service), func(r *ServiceRoute) bool {
		dialed = append(dialed, r.KubernetesService, cmp.Or(r.KubernetesService, service.Name))
		return true
	})
	for _, name := range sortedSet(dialed) {
		r := ix.RouteOfPort(service, port, name)
		if r == nil {
			continue
		}
		for _, b := range ix.Backends(service) {
			if b.Port == port {
				out = append(out, newPortRoute(r, name, hosts(service, ix.portsBy(service), port)[0], b))
			}
		}
	}
	return out
}

func newPortRoute(r *ServiceRoute, dialed, host string, port Backend) PortRoute {
	out := PortRoute{KubernetesService: dialed, Service: r.Service, Host: host, Workloads: port.Workloads, Without: namedSubsets(r.Rules)}
	unmatched := RouteRule{Backends: []RouteBackend{{Service: r.Service, Weight: 1}}}
	for _, rule := range append(slices.Clip(r.Rules), unmatched) {
		written := rule.Backends
		rule.Backends = nil
		for _, b := range written {
			if i := slices.IndexFunc(rule.Backends, func(o RouteBackend) bool { return o.Service == b.Service && o.Subset == b.Subset }); i >= 0 {
				rule.Backends[i].Weight += b.Weight
			} else {
				b.Port = port.Port
				rule.Backends = append(rule.Backends, b)
			}
		}
		excludeSubsets(rule.Backends, out.Without)
		if out.Rules = append(out.Rules, rule); len(rule.Paths)+len(rule.Methods)+len(rule.Headers)+len(rule.Query) == 0 {
			break
		}
	}
	return out
}

// routesOf returns the value of Destination.Routes. A pod's call to a Kubernetes Service has one of the selected workloads as its
// destination, so such a workload also has the routes of the Services that include it. They replace the workload's own route
// for the same Kubernetes Service.
func (ix *Index) routesOf(d *Destination) []PortRoute {
	routes := ix.PortRoutes(d.Service, d.Port.Name)
	if w, ok := ix.Workload(d.Service); !ok || d.ID == "" || !w.inPods {
		return routes
	}
	for _, service := range ix.ServicesOf(d.Service) {
		for _, r := range ix.PortRoutes(service, d.Port.Name) {
			if r.KubernetesService != "" {
				replaced := func(own PortRoute) bool {
					return own.Service == d.Service && own.KubernetesService == r.KubernetesService
				}
				routes = append(slices.DeleteFunc(routes, replaced), r)
			}
		}
	}
	return routes
}

// namedSubsets returns the value of RouteBackend.Without for a document with the given rules.
func namedSubsets(rules []RouteRule) string {
	var names []string
	for i := range rules {
		for _, b := range slices.Concat(rules[i].Backends, rules[i].Idle) {
			if b.Subset != "" {
				names = append(names, b.Subset)
			}
		}
	}
	return strings.Join(sortedSet(names), ",")
}

func excludeSubsets(backends []RouteBackend, without string) {
	for i := range backends {
		if backends[i].Subset == "" {
			backends[i].Without = without
		}
	}
}

// selectInstances sets RouteRule.Idle and RouteBackend.Without in the rules of an EdgeRoute.
func (r *route) selectInstances() {
	for i := range r.rules {
		r.rules[i].Idle = r.idle[i]
	}
	without := namedSubsets(r.rules)
	for i := range r.rules {
		rule := &r.rules[i]
		if r.derived == nil { // the subsets of a derived route belong to other services
			excludeSubsets(rule.Backends, without)
			excludeSubsets(rule.Idle, without)
		}
		if without == "" && rule.Retry == nil {
			rule.Idle = nil
		}
	}
}

// resolveIdle returns the backends with their ports filled in. It omits those that cannot receive requests.
func (ix *Index) resolveIdle(written []RouteBackend) (out []RouteBackend) {
	for _, b := range written {
		if port, ok := ix.backendPort(b); ok {
			b.Port = port
			out = append(out, b)
		}
	}
	return out
}

// GatewaySubsets returns the backends of EdgeRoutes that have only some of a service's instances, with their ports filled in.
// The result includes the backends with the weight 0, and may have duplicates.
func (ix *Index) GatewaySubsets(service spec.Ref) (out []RouteBackend) {
	walk(ix.routesByService, key(service), func(r *route) bool {
		for i := range r.rules {
			for _, list := range [...][]RouteBackend{r.rules[i].Backends, r.rules[i].Idle} {
				for _, b := range list {
					if b.Service == service && (b.Subset != "" || b.Without != "") {
						out = append(out, b)
					}
				}
			}
		}
		return true
	})
	return ix.resolveIdle(out)
}

// RoutedServices returns the services whose instances an EdgeRoute or a ServiceRoute selects.
func (ix *Index) RoutedServices(k spec.Key) []spec.Ref {
	ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}
	switch k.Kind {
	case spec.KindEdgeRoute:
		if r, ok := ix.routes.Get(key(ref)); ok {
			return slices.Clone(r.services)
		}
	case spec.KindServiceRoute:
		if r, ok := ix.serviceRoutes.Get(key(ref)); ok {
			return []spec.Ref{r.Service}
		}
	}
	return nil
}
