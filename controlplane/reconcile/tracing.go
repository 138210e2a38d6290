package reconcile

import (
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/xds"
)

// collectorServices returns the Kubernetes Services through which spans reach a meshed collector.
func (s *servedState) collectorServices() []*logv1.KubernetesService {
	s.collectors.once.Do(func() {
		s.collectors.services = compile.CollectorServices(s.index.Tracing(), s.state.KubernetesServices())
	})
	return s.collectors.services
}

// affectedByCollector returns all workloads with a configuration if the collector's Kubernetes Service has changed.
func (r *Reconciler) affectedByCollector(u *update) []spec.Ref {
	if compile.CollectorServices(u.next.index.Tracing(), slices.Values(u.services)) == nil {
		return nil
	}
	return slices.Collect(maps.Keys(r.configs))
}

// addCollectorHost adds the collector to the hosts to resolve, if the collector is outside the mesh.
func (s *servedState) addCollectorHost(to map[string]resolve.Host) {
	if h, ok := s.index.CollectorHost(); ok && s.collectorServices() == nil {
		cluster := compile.ExternalCollector(s.index.Tracing())
		to[cluster] = resolve.Host{Cluster: cluster, Name: h.Host, Port: h.Port, NamedBy: h.Subject, Allowed: h.Allowed}
	}
}

// addCollectorEndpoints adds the endpoint sets of a meshed collector, and maps the sets that no longer exist to
// nil. A collector has few instances, so the sets are rebuilt for every update.
func (u *update) addCollectorEndpoints(to map[string]*xds.Assignment) {
	for name := range u.old.collectorEndpoints() {
		to[name] = nil
	}
	maps.Copy(to, u.next.collectorEndpoints())
}

func (s *servedState) collectorEndpoints() map[string]*xds.Assignment {
	t := s.index.Tracing()
	if t == nil {
		return nil
	}
	out := map[string]*xds.Assignment{}
	for _, b := range s.index.Backends(t.Service) {
		if name := xds.CollectorCluster(xds.ClusterName(t.Service.String(), b.Port)); t.Selects(b.Port, b.Number) {
			out[name] = s.assignment(name, b)
		}
	}
	for _, service := range s.collectorServices() {
		name := compile.KubernetesCollector(service, t.Port)
		out[name] = s.serviceAssignment(name, service, t.Port)
	}
	return out
}

// serviceAssignment returns the endpoints for one port of a Kubernetes Service of any type.
func (s *servedState) serviceAssignment(name string, service *logv1.KubernetesService, port uint32) *xds.Assignment {
	var eps []xds.Endpoint
	for _, b := range service.Backends {
		for _, address := range b.Addresses { // only a headless Service lists addresses
			eps = append(eps, xds.Endpoint{Address: address, Port: port})
		}
	}
	i := slices.IndexFunc(service.Ports, func(p *logv1.KubernetesPort) bool { return p.Port == port })
	switch ref, err := spec.ParseRef(service.Service, ""); {
	case i < 0:
	case err != nil: // the Service does not represent a mesh service
		eps = s.portEndpoints(service, service.Ports[i], s.podsOf(service), false) // spans also come from other clusters
	default:
		for _, b := range s.index.Backends(ref) {
			if b.Number == service.Ports[i].Target {
				return s.assignment(name, b)
			}
		}
	}
	return xds.NewAssignment(name, eps)
}
