package kubernetes

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// meshServices returns the Kubernetes Services that are backed by mesh workloads, indexed by
// state.KubernetesServiceKey, and a message for each reason that ports were left out. As a side effect, it
// updates the members map to record which Services each pod backs, and which subsets it is in.
//
// A Service in the result has no backends if it has not had an enrolled pod yet, but selects pods of a migrating
// workload. Such a Service lists only the ports that lead to those pods.
func (c *cluster) meshServices(st *state.State, v *view.View, members map[string]member) (out map[string]*logv1.KubernetesService, problems []statusProblem) {
	out = map[string]*logv1.KubernetesService{}
	mesh, reader, detailed := v.Mesh(), c.newSliceReader(v, members), c.cfg.recordsEndpoints()
	external := reader.newAddressReader(st, v)
	if reader.subsets != nil {
		for _, m := range members {
			m.facts.Subsets = reader.subsets.of(m.instance.Workload, c.pods.get(m.instance.Pod.Namespace, m.instance.Pod.Name))
		}
	}
	for s := range c.services.all {
		to := &logv1.KubernetesService{Cluster: c.name, Namespace: s.Namespace, Name: s.Name, Domain: cmp.Or(spec.Cluster(mesh, c.name).GetDomain(), "cluster.local")}
		to.Address, to.SecondAddress = reader.clusterIPs(s)
		if to.Address == "" && !slices.Contains(s.Spec.ClusterIPs, corev1.ClusterIPNone) {
			continue
		}
		namespace := spec.PodsBelongTo(mesh, c.name, s.Namespace)
		endpoints, messages := withoutGateways(v, s, reader.endpointsOf(s))
		addPods(to, endpoints)
		if to.Address == "" {
			for _, b := range to.Backends {
				b.Addresses = slices.DeleteFunc(b.Addresses, func(a string) bool { return reader.holders[a].GetWorkload() != b.Workload })
			}
			addHeadlessPorts(to, endpoints)
		} else {
			had, _ := st.KubernetesService(c.name, s.Namespace, s.Name)
			if len(to.Backends) == 0 && len(s.Spec.Selector) == 0 && len(withoutSidecar(endpoints)) == 0 {
				standFor(to, v.Index, spec.Ref{Namespace: namespace, Name: s.Name})
			}
			if len(to.Backends) == 0 && to.Address == had.GetAddress() {
				keep(to, had, v)
			}
			to.ClientAffinity = detailed && s.Spec.SessionAffinity == corev1.ServiceAffinityClientIP
			messages = append(messages, c.addPorts(to, had, v.Index, s.Spec.Ports, endpoints)...)
			messages = append(messages, unroutedPorts(v.Index, to)...)
			to.NodeLocal = reader.isNodeLocal(s) && to.Service == ""
			if reader.extended && inUse(to) {
				addNodePorts(to, s, endpoints)
				messages = append(messages, external.addTo(to, s)...)
			}
		}
		for _, text := range messages {
			problems = append(problems, statusProblem{namespace, text})
		}
		if inUse(to) {
			out[state.KubernetesServiceKey(to)] = to
		}
	}
	problems = append(c.enforceQuota(st, mesh, out), sortedByText(problems)...)
	maps.DeleteFunc(out, func(_ string, s *logv1.KubernetesService) bool { return !inUse(s) })
	return out, problems
}

// inUse removes the ports that exist only to list pods without a sidecar, but list none. It then reports whether
// the Service needs to be recorded.
func inUse(s *logv1.KubernetesService) bool {
	if s.Address == "" || len(s.Backends) == 0 {
		s.Ports = slices.DeleteFunc(s.Ports, func(p *logv1.KubernetesPort) bool { return len(p.Endpoints) == 0 })
	}
	return len(s.Backends)+len(s.Ports) > 0
}

// maxListed limits the number of ports or Services that one message names.
const maxListed = 10

// isIntercepted reports whether a pod's connections to an address are redirected through its proxy in both routing modes.
func isIntercepted(address string) bool {
	a, err := netip.ParseAddr(address)
	return err == nil && a.Is4() && !spec.ReservedInCluster(a)
}

// addPods adds backends to a Service. The backends are the workloads of the enrolled pods in the Service's
// EndpointSlices.
//
// As an exception, addPods adds no backends to a ClusterIP Service whose only ready pods are not enrolled.
// Calls then keep reaching those pods. If the Service had backends, calls would go only to the enrolled pods,
// none of which is ready.
func addPods(to *logv1.KubernetesService, endpoints []endpoint) {
	addresses := map[string][]string{} // keyed by workload
	var readyInside, readyOutside bool
	for _, e := range endpoints {
		if e.facts == nil {
			readyOutside = readyOutside || e.ready
			continue
		}
		readyInside = readyInside || e.ready
		addresses[e.workload] = append(addresses[e.workload], e.address)
		if e.serving {
			e.facts.Services = append(e.facts.Services, to.Name)
		}
	}
	if to.Address != "" && readyOutside && !readyInside {
		return
	}
	for _, workload := range slices.Sorted(maps.Keys(addresses)) {
		b := &logv1.KubernetesBackend{Workload: workload}
		if to.Address == "" {
			b.Addresses = slices.Compact(slices.Sorted(slices.Values(addresses[workload])))
			b.Addresses = slices.DeleteFunc(b.Addresses, func(a string) bool { return !isIntercepted(a) })
		}
		to.Backends = append(to.Backends, b)
	}
}

// keep preserves a ClusterIP Service's previous backends while the Service has no enrolled pods. Without
// backends, the Service would be treated as outside the mesh, so calls would go without TLS to any pod that
// the Service selects, even a pod with no sidecar.
//
// A backend is preserved only if its workload is still allowed to run pods in the Service's namespace.
func keep(to, had *logv1.KubernetesService, v *view.View) {
	for _, b := range had.Backends {
		workload, _ := spec.ParseRef(b.Workload, "")
		if a, ok := v.ServiceAccount(workload); ok && a.Cluster == to.Cluster && a.Namespace == to.Namespace && !v.Index.IsGateway(workload) {
			to.Backends = append(to.Backends, b)
		}
	}
}

// standFor maps a Kubernetes Service that has no pods to the mesh service with the same name, if one exists.
// The mapping lets pods call services that run outside the Kubernetes cluster.
func standFor(to *logv1.KubernetesService, ix *policy.Index, service spec.Ref) {
	var workloads []spec.Ref
	for _, port := range ix.Backends(service) {
		workloads = append(workloads, port.Workloads...)
	}
	slices.SortFunc(workloads, spec.Ref.Compare)
	for _, w := range slices.Compact(workloads) {
		to.Service, to.Backends = service.String(), append(to.Backends, &logv1.KubernetesBackend{Workload: w.String()})
	}
}
