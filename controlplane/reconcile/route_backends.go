package reconcile

import (
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// This file selects the endpoints for the backends of ServiceRoutes, and for the subsets of EdgeRoutes.

// addBackendEndpoints adds the endpoint sets that an update may have changed, and maps the sets that no longer exist to nil.
// The names are those of the workloads and services whose own endpoints may have changed.
func (u *update) addBackendEndpoints(out map[string]*xds.Assignment, names map[spec.Ref]bool) {
	if !u.old.index.SelectsInstances() && !u.next.index.SelectsInstances() {
		return
	}
	sets := map[string]*compile.BackendSet{}
	for service := range u.reroutedServices(names) {
		for _, set := range compile.BackendSets(u.old.index, service, u.old.kubernetesServicesNamed) {
			if _, known := sets[set.Name]; !known {
				sets[set.Name] = nil
			}
		}
		for _, set := range compile.BackendSets(u.next.index, service, u.next.kubernetesServicesNamed) {
			sets[set.Name] = &set
		}
	}
	for name, set := range sets {
		if out[name] = nil; set != nil {
			out[name] = xds.NewAssignment(name, u.next.backendEndpoints(set))
		}
	}
}

// reroutedServices adds to some names the services whose routes have changed, and those behind a Kubernetes Service whose
// settings or pods have changed.
func (u *update) reroutedServices(names map[spec.Ref]bool) map[spec.Ref]bool {
	out := maps.Clone(names)
	for _, s := range []*servedState{u.old, u.next} {
		var changed []spec.Ref
		for _, k := range u.documents {
			services := s.index.RoutedServices(k)
			if k.Kind == spec.KindWorkload || k.Kind == spec.KindService {
				services = []spec.Ref{{Namespace: k.Namespace, Name: k.Name}}
			}
			for _, ref := range services { // the routes of two Services with a common workload can share a set
				changed = append(append(changed, ref), s.index.Resolve(ref)...)
			}
		}
		for _, service := range u.services {
			changed = slices.AppendSeq(changed, compile.WorkloadsBehind(service))
		}
		for _, id := range u.instances {
			i, _ := s.state.Instance(id)
			for _, name := range i.GetPod().GetServices() {
				if service, ok := s.state.KubernetesService(i.Pod.Cluster, i.Pod.Namespace, name); ok {
					changed = slices.AppendSeq(changed, compile.WorkloadsBehind(service))
				}
			}
		}
		for _, ref := range changed {
			for _, name := range append(s.index.ServicesOf(ref), ref) {
				out[name] = true
			}
		}
	}
	return out
}

// takeRemovedBackends moves the sets of backends that no longer exist to a new map. The proxies must lose the clusters of those
// sets first, because their routes would otherwise lead to empty clusters for a moment.
func takeRemovedBackends(sets map[string]*xds.Assignment) (removed map[string]*xds.Assignment) {
	for name, a := range sets {
		if a == nil && strings.HasPrefix(name, xds.BackendPrefix) {
			if removed == nil {
				removed = map[string]*xds.Assignment{}
			}
			removed[name] = nil
			delete(sets, name)
		}
	}
	return removed
}

// ranksCallers reports whether the proxies with a configuration need xds.WithCallerRank.
func (s *servedState) ranksCallers(c *configuration) bool {
	return s.index.HasServiceRoutes() && c.SplitsByCaller()
}

// kubernetesServicesNamed returns the Kubernetes Services of all clusters and namespaces that have a name.
func (s *servedState) kubernetesServicesNamed(name string) []*logv1.KubernetesService {
	s.namedServices.once.Do(func() {
		s.namedServices.byName = map[string][]*logv1.KubernetesService{}
		for service := range s.state.KubernetesServices() {
			s.namedServices.byName[service.Name] = append(s.namedServices.byName[service.Name], service)
		}
	})
	return s.namedServices.byName[name]
}

func (s *servedState) backendEndpoints(set *compile.BackendSet) []xds.Endpoint {
	switch {
	case set.Subset != "":
		return slices.DeleteFunc(s.subsetEndpoints(set, set.Subset), func(e xds.Endpoint) bool { return e.Port == 0 })
	case set.Narrows:
		behind := *set // the Kubernetes Service may also select workloads that the route does not know
		behind.Port.Workloads = slices.Compact(slices.SortedFunc(compile.WorkloadsBehind(set.Dialed), spec.Ref.Compare))
		return s.withoutSubsets(&behind, s.portEndpoints(set.Dialed, set.DialedPort, s.podsOf(set.Dialed), set.NodeLocal))
	}
	return s.withoutSubsets(set, s.serviceEndpoints(set.Port))
}

// withoutSubsets turns the endpoints in the subsets that a set excludes into a last resort. Each proxy then decides whether it
// has other endpoints, which can depend on its node, its network and its permits.
func (s *servedState) withoutSubsets(set *compile.BackendSet, all []xds.Endpoint) []xds.Endpoint {
	if set.Without == "" {
		return all
	}
	excluded := s.excludedAddresses(set)
	isExcluded := func(e xds.Endpoint) bool { return excluded[[2]string{e.Network, e.Address}] }
	// A ready instance in a subset is better than one that is stopping, but only for the callers that may use it.
	hasReady := map[string]bool{} // by Endpoint.Node
	for _, e := range all {
		hasReady[e.Node] = hasReady[e.Node] || isExcluded(e) && !e.LastResort && e.Standby == 0
	}
	all = slices.DeleteFunc(all, func(e xds.Endpoint) bool { return e.LastResort && hasReady[e.Node] })
	for i := range all {
		if isExcluded(all[i]) {
			all[i].LastResort, all[i].Standby = true, all[i].Standby+rankExcluded
		}
	}
	return all
}

// excludedAddresses returns the network and the address of each member of the subsets that a set excludes. Unlike
// subsetEndpoints, it includes the pods that the subset's EndpointSlices do not list as ready, because those can lag behind.
func (s *servedState) excludedAddresses(set *compile.BackendSet) map[[2]string]bool {
	out, subsets := map[[2]string]bool{}, strings.Split(set.Without, ",")
	isExcluded := func(subset string) bool { return slices.Contains(subsets, subset) }
	add := func(e xds.Endpoint) { out[[2]string{e.Network, e.Address}] = true }
	for _, workload := range set.Port.Workloads {
		for i := range s.state.InstancesOf(workload.String()) {
			if slices.ContainsFunc(i.GetPod().GetSubsets(), isExcluded) {
				add(s.instanceEndpoint(i, set.Port.Number))
			}
		}
	}
	for _, pod := range slices.Concat(s.plainPods(set.Port), set.DialedPort.GetEndpoints()) {
		if slices.ContainsFunc(pod.Subsets, isExcluded) {
			e, _ := s.plainEndpoint(pod) // the zero value matches no endpoint
			add(e)
		}
	}
	for _, subset := range subsets {
		for _, e := range s.subsetEndpoints(set, subset) {
			add(e)
		}
	}
	return out
}

// subsetEndpoints returns the instances and the pods without a sidecar that can serve a subset of a set's workloads. The Port of an
// endpoint is 0 if the subset's Kubernetes Service selects the pod, but not for the set's port.
func (s *servedState) subsetEndpoints(set *compile.BackendSet, subset string) (out []xds.Endpoint) {
	for _, workload := range set.Port.Workloads {
		for i := range s.unblocked(workload.String()) {
			switch {
			case slices.Contains(i.GetPod().GetServices(), subset):
				service, _ := s.state.KubernetesService(i.Pod.Cluster, i.Pod.Namespace, subset)
				out = append(out, s.instanceEndpoint(i, s.targetOf(set, service, i)))
			case i.Subset == subset && (state.Serving(i) || isLeaving(i) || state.OnStandby(i)):
				out = append(out, s.instanceEndpoint(i, set.Port.Number))
			}
		}
		account, _ := s.view.ServiceAccount(workload)
		service, _ := s.state.KubernetesService(account.Cluster, account.Namespace, subset)
		for pod := range view.PodsWithoutSidecar(service) {
			if e, ok := s.plainEndpoint(pod); ok && pod.Workload == workload.String() {
				if e.Port != set.Port.Number {
					e.Port = 0
				}
				out = append(out, e)
			}
		}
	}
	return out
}

// targetOf returns the port on which a pod receives a set's calls, or 0 if it receives none. The service is the subset's
// Kubernetes Service, and may be nil.
//
// A new version may listen on another port. A call to a Kubernetes Service then follows the target of the subset's port with the
// dialed number, as it would if the caller had dialed the subset. Other calls name the workload's port, and keep it.
func (s *servedState) targetOf(set *compile.BackendSet, service *logv1.KubernetesService, pod *logv1.Instance) uint32 {
	target := set.Port.Number
	for _, p := range service.GetPorts() {
		var targets []uint32
		for _, e := range p.Endpoints {
			if e.Address == pod.Address && !e.NoSidecar {
				targets = append(targets, e.Target)
			}
		}
		if targets == nil {
			targets = []uint32{p.Target}
		}
		switch {
		case slices.Contains(targets, set.Port.Number):
			return set.Port.Number
		case p.Port == set.DialedPort.GetPort() && s.takesRequests(pod, targets[0]):
			target = targets[0]
		case target == set.Port.Number && (p.Port == set.DialedPort.GetPort() || p.Target == set.Port.Number):
			target = 0
		}
	}
	return target
}

// takesRequests reports whether an instance's port can share a cluster with a routed port.
func (s *servedState) takesRequests(i *logv1.Instance, number uint32) bool {
	w, ok := s.index.Workload(view.Instance(i).Workload)
	return ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Number == number && p.Protocol != policy.TCP && !p.PerConnection })
}
