package policy

import (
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
}

func (c *change) addServiceRoute(d *spec.Document) {
	ref, written := d.Ref(), d.GetServiceRoute()
	service, err := spec.ParseRef(written.GetService(), ref.Namespace)
	if err != nil || service.Namespace != ref.Namespace {
		return
	}
	r := &ServiceRoute{Ref: ref, Service: service, Ports: sortedSet(written.GetPorts()), KubernetesService: written.GetKubernetesService()}
	for _, w := range written.GetRules() {
		rule := newRouteRule(ref.Namespace, w)
		if rule.Backends = append(rule.Backends, newBackends(ref.Namespace, w, true)...); rule.Backends == nil {
			rule.Backends = []RouteBackend{{Service: service, Weight: 1}}
		}
		r.Rules = append(r.Rules, rule)
	}
	c.serviceRoutes.Insert(key(ref), r)
	c.routedServices.Insert(pairKey(key(service), ref), r)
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
func (ix *Index) RouteOfPort(service spec.Ref, port, kubernetesService string) (found *ServiceRoute) {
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
	return found
}
