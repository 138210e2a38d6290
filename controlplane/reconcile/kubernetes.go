package reconcile

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// affectedByKubernetes returns the workloads whose configuration may have changed because a Kubernetes
// Service or node changed, or because the workload moved to another cluster.
func (r *Reconciler) affectedByKubernetes(u *update) (out []spec.Ref) {
	for _, k := range u.documents {
		if ref := (spec.Ref{Namespace: k.Namespace, Name: k.Name}); spec.HasInstances(k.Kind) && u.old.clusterOf(ref) != u.next.clusterOf(ref) {
			out = append(out, ref)
		}
	}
	out = append(out, r.affectedByPermits(u)...)
	nodesChanged := state.DiffKubernetesNodes(u.old.state, u.next.state)
	if len(u.services)+len(nodesChanged) == 0 {
		return out
	}
	backends, wholeClusters := map[string]bool{}, map[string]bool{}
	for _, cluster := range nodesChanged {
		wholeClusters[cluster] = true
	}
	for _, s := range u.services {
		wholeClusters[s.Cluster] = wholeClusters[s.Cluster] || s.Address != "" && !u.onlyEndpointsDiffer(s)
		for _, b := range s.Backends {
			backends[b.Workload] = true
		}
		for e := range view.PodsWithoutSidecar(s) {
			backends[e.Workload] = true
		}
	}
	for cluster, all := range wholeClusters {
		wholeClusters[cluster] = all || u.next.batch.ReordersServices(cluster, u.next.state.KubernetesServices(), u.old.batch, u.old.state.KubernetesServices())
	}
	for ref, c := range r.configs {
		if backends[c.Workload] || wholeClusters[u.next.clusterOf(ref)] ||
			slices.ContainsFunc(c.Destinations, func(d xds.Destination) bool { return backends[d.Service] }) {
			out = append(out, ref)
		}
	}
	return out
}

// onlyEndpointsDiffer reports whether an update changes only the individually listed pods of a Service. Such
// changes are frequent during a rollout, and affect only the Service's callers.
func (u *update) onlyEndpointsDiffer(s *logv1.KubernetesService) bool {
	var versions []*logv1.KubernetesService
	for _, st := range []*state.State{u.old.state, u.next.state} {
		version, ok := st.KubernetesService(s.Cluster, s.Namespace, s.Name)
		if !ok {
			return false
		}
		version = proto.CloneOf(version)
		for _, p := range version.Ports {
			p.Endpoints = nil
		}
		versions = append(versions, version)
	}
	return proto.Equal(versions[0], versions[1])
}

// clusterOf returns the Kubernetes cluster named in a workload's spec, or "" if the spec names no cluster.
func (s *servedState) clusterOf(workload spec.Ref) string {
	account, _ := s.view.ServiceAccount(workload)
	return account.Cluster
}

// kubernetesEndpoints returns the endpoints of each Kubernetes Service that an update may have changed.
// Deleted Services map to nil. A Service cannot reuse its workload's endpoints, because it may select only
// some of the workload's pods, such as a database primary. The names parameter holds the workloads and mesh
// services whose endpoints may have changed.
func (u *update) kubernetesEndpoints(names map[spec.Ref]bool) map[string]*xds.Assignment {
	out, changed := map[string]*xds.Assignment{}, map[*logv1.KubernetesService]bool{}
	add := func(cluster, namespace, name string) {
		if s, ok := u.next.state.KubernetesService(cluster, namespace, name); ok {
			changed[s] = true
		}
	}
	for _, s := range u.services {
		add(s.Cluster, s.Namespace, s.Name)
		for _, p := range s.Ports {
			out[compile.EndpointsName(s, p)] = nil
			if s.NodeLocal {
				out[compile.AnyNodeEndpointsName(s, p)] = nil
			}
		}
		for e := range view.PodsWithoutSidecar(s) {
			out[compile.PodEndpointsName(s, e)] = nil
		}
	}
	for _, id := range u.instances {
		for _, st := range []*state.State{u.old.state, u.next.state} {
			i, _ := st.Instance(id)
			for _, name := range i.GetPod().GetServices() {
				add(i.Pod.Cluster, i.Pod.Namespace, name)
			}
		}
	}
	if len(names) > 0 {
		all := u.changesRoutes()
		for s := range u.next.state.KubernetesServices() {
			if all || u.dependsOn(s, names) {
				changed[s] = true
			}
		}
	}
	for s := range changed {
		u.next.addEndpoints(out, s)
	}
	return out
}

// dependsOn reports whether a Service's endpoints depend on any of the named workloads and mesh services in a way
// that the Service and its pods do not reflect.
func (u *update) dependsOn(s *logv1.KubernetesService, names map[spec.Ref]bool) bool {
	named := func(name string) bool {
		ref, err := spec.ParseRef(name, "")
		return err == nil && names[ref]
	}
	if s.Service != "" {
		return s.ClientAffinity && named(s.Service)
	}
	if len(u.documents) > 0 { // the protocol of a port may have changed
		for e := range view.PodsWithoutSidecar(s) {
			if named(e.Workload) {
				return true
			}
		}
	}
	return false
}

// addEndpoints adds the endpoint sets of a Kubernetes Service to a map.
func (s *servedState) addEndpoints(to map[string]*xds.Assignment, service *logv1.KubernetesService) {
	if service.Service != "" {
		s.addMeshEndpoints(to, service)
		return
	}
	for e := range view.PodsWithoutSidecar(service) {
		if endpoint, ok := s.plainEndpoint(e); ok {
			name := compile.PodEndpointsName(service, e)
			to[name] = xds.NewAssignment(name, []xds.Endpoint{endpoint})
		}
	}
	if service.Address == "" {
		return
	}
	pods := s.podsOf(service)
	for _, p := range service.Ports {
		name := compile.EndpointsName(service, p)
		to[name] = xds.NewAssignment(name, s.portEndpoints(service, p, pods, service.NodeLocal))
		if service.NodeLocal {
			name = compile.AnyNodeEndpointsName(service, p)
			to[name] = xds.NewAssignment(name, s.portEndpoints(service, p, pods, false))
		}
	}
}

// addMeshEndpoints adds the endpoint sets of a Kubernetes Service that represents a mesh service. Such a Service
// needs sets of its own only if it has session affinity.
func (s *servedState) addMeshEndpoints(to map[string]*xds.Assignment, service *logv1.KubernetesService) {
	ref, err := spec.ParseRef(service.Service, "")
	if err != nil || !service.ClientAffinity {
		return
	}
	for _, b := range s.index.Backends(ref) {
		for _, p := range service.Ports {
			if name := compile.EndpointsName(service, p); p.Target == b.Number {
				to[name] = s.assignment(name, b)
			}
		}
	}
}

// portEndpoints returns the endpoints for one port of a ClusterIP Service that has the given enrolled pods. If nodeLocal
// is true, each endpoint is limited to the callers on its node.
//
// Pods that are not ready are a last resort, because Kubernetes also continues to route calls to terminating pods
// if no pod is ready. Calls by mesh name fall back only to instances in the leaving state; see callable.
func (s *servedState) portEndpoints(service *logv1.KubernetesService, p *logv1.KubernetesPort, pods []*logv1.Instance, nodeLocal bool) (out []xds.Endpoint) {
	add := func(e xds.Endpoint, workload, node string) {
		if nodeLocal {
			e.Node = node
		}
		if len(p.Endpoints) > 0 {
			e.Group = compile.EndpointGroup(service, p, workload, e.Port)
		}
		out = append(out, e)
	}
	targets := map[string][]uint32{} // by address, for the enrolled pods that do not have the port's own target
	for _, e := range p.Endpoints {
		if !e.NoSidecar {
			targets[e.Address] = append(targets[e.Address], e.Target)
		} else if endpoint, ok := s.plainEndpoint(e); ok {
			add(endpoint, e.Workload, e.Node)
		}
	}
	for _, i := range pods {
		ports := targets[i.Address]
		if ports == nil {
			ports = []uint32{p.Target}
		}
		for _, port := range ports {
			if port != 0 {
				add(s.instanceEndpoint(i, port), i.Workload, i.Pod.Node)
			}
		}
	}
	return out
}

// podsOf returns the enrolled pods to which a Service may route calls.
func (s *servedState) podsOf(service *logv1.KubernetesService) (out []*logv1.Instance) {
	for _, b := range service.Backends {
		for i := range s.unblocked(b.Workload) {
			if p := i.Pod; p.GetCluster() == service.Cluster && p.Namespace == service.Namespace && slices.Contains(p.Services, service.Name) {
				out = append(out, i)
			}
		}
	}
	return out
}
