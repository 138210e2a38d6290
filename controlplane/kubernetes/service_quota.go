package kubernetes

import (
	"fmt"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// maxPortless limits a namespace's ClusterIP Services that are recorded without any port. Such a Service costs
// every pod in the cluster one address, but does not count against the quota.
const maxPortless = 10_000

// enforceQuota removes from a cluster's Services the new ports that do not fit in the quota of their mesh
// namespace. It returns a message for each namespace that lost ports.
//
// Ports that are already recorded always stay, so a new Service never displaces a working one. A ClusterIP
// Service stays even if none of its ports fit, because pods would otherwise call the Service without TLS.
func (c *cluster) enforceQuota(st *state.State, mesh *ztv1.Mesh, services map[string]*logv1.KubernetesService) (problems []statusProblem) {
	recorded, byNamespace := map[string]int64{}, map[string][]*logv1.KubernetesService{}
	for s := range st.KubernetesServices() {
		if s.Cluster == c.name {
			recorded[spec.PodsBelongTo(mesh, c.name, s.Namespace)] += quota.PortsOf(s)
		}
	}
	for _, key := range slices.Sorted(maps.Keys(services)) {
		ns := spec.PodsBelongTo(mesh, c.name, services[key].Namespace)
		byNamespace[ns] = append(byNamespace[ns], services[key])
	}
	for _, ns := range slices.Sorted(maps.Keys(byNamespace)) {
		limit := quota.Limits(mesh, ns)[quota.KubernetesPorts]
		var wanted int64
		for _, s := range byNamespace[ns] {
			wanted += quota.PortsOf(s)
		}
		// A namespace that is already over its quota may replace ports, as long as it does not grow.
		if allowed := max(limit, recorded[ns]); wanted > allowed {
			text := fmt.Sprintf("namespace %s would have %d %s, but its %s quota allows %d, so calls to new ports of %s are not routed; remove "+
				"unused Services, or raise the limit in the Mesh's quotas", ns, wanted, quota.KubernetesPorts, quota.KubernetesPorts.Setting(), limit,
				phrase.List(trimPorts(st, byNamespace[ns], allowed, services), maxListed))
			problems = append(problems, statusProblem{ns, text})
		}
		trimPortless(st, byNamespace[ns], services)
		entries := max(maxExternalEntries, limit/10) // an entry can cost every pod some time for each connection
		if trimmed := trimAddresses(st, byNamespace[ns], entries); trimmed != nil {
			text := fmt.Sprintf("the Services of namespace %s have more than %d combinations of ports, external addresses and source "+
				"ranges, so sidecars do not route some addresses of %s; remove unused addresses, or raise %s in the Mesh's quotas",
				ns, entries, phrase.List(trimmed, maxListed), quota.KubernetesPorts.Setting())
			problems = append(problems, statusProblem{ns, text})
		}
		if trimmed := trimEndpoints(st, byNamespace[ns], limit); trimmed != nil {
			text := fmt.Sprintf("the Services of namespace %s have more than %d endpoints without a sidecar or with a different target "+
				"port, so some pods of %s do not receive their calls; finish the rollouts, or raise %s in the Mesh's quotas",
				ns, limit, phrase.List(trimmed, maxListed), quota.KubernetesPorts.Setting())
			problems = append(problems, statusProblem{ns, text})
		}
	}
	return problems
}

// trimPorts reduces the Services of one namespace to the allowed number of ports, and returns the names of the
// Services that lost ports. It deletes headless Services that do not fit from the map of all Services.
func trimPorts(st *state.State, services []*logv1.KubernetesService, allowed int64, all map[string]*logv1.KubernetesService) (trimmed []string) {
	// Mark the recorded ports of each Service. Port 0 stands for a headless Service as a whole.
	recorded := make([]map[uint32]uint32, len(services))
	for i, s := range services {
		had, ok := st.KubernetesService(s.Cluster, s.Namespace, s.Name)
		if s.Address == "" {
			if ok && had.Address == "" {
				recorded[i] = map[uint32]uint32{0: 0}
				allowed--
			}
			continue
		}
		if had.GetAddress() != "" {
			recorded[i] = targetsByPort(had)
		}
		for _, p := range s.Ports {
			if _, ok := recorded[i][p.Port]; ok {
				allowed--
			}
		}
	}
	for i, s := range services {
		complete := true
		fits := func(port uint32) bool {
			if _, ok := recorded[i][port]; ok {
				return true
			}
			allowed--
			complete = complete && allowed >= 0
			return allowed >= 0
		}
		if s.Address != "" {
			s.Ports = slices.DeleteFunc(s.Ports, func(p *logv1.KubernetesPort) bool { return !fits(p.Port) })
		} else if !fits(0) {
			delete(all, state.KubernetesServiceKey(s))
		}
		if !complete {
			trimmed = append(trimmed, s.Namespace+"/"+s.Name)
		}
	}
	return trimmed
}

// trimPortless deletes from the map of all Services those new Services of one namespace that exceed
// maxPortless.
func trimPortless(st *state.State, services []*logv1.KubernetesService, all map[string]*logv1.KubernetesService) {
	room := maxPortless
	var added []*logv1.KubernetesService
	for _, s := range services {
		if quota.PortsOf(s) > 0 {
			continue
		}
		if _, ok := st.KubernetesService(s.Cluster, s.Namespace, s.Name); ok {
			room--
		} else {
			added = append(added, s)
		}
	}
	for _, s := range added[min(max(room, 0), len(added)):] {
		delete(all, state.KubernetesServiceKey(s))
	}
}

// trimEndpoints reduces the Services of one namespace to the allowed number of individually listed endpoints, and
// returns the names of the Services that lost endpoints. Services that already list endpoints take precedence.
func trimEndpoints(st *state.State, services []*logv1.KubernetesService, allowed int64) (trimmed []string) {
	var listed, added []*logv1.KubernetesService
	for _, s := range services {
		had, _ := st.KubernetesService(s.Cluster, s.Namespace, s.Name)
		if slices.ContainsFunc(had.GetPorts(), func(p *logv1.KubernetesPort) bool { return len(p.Endpoints) > 0 }) {
			listed = append(listed, s)
		} else {
			added = append(added, s)
		}
	}
	for _, s := range slices.Concat(listed, added) {
		complete := true
		for _, p := range s.Ports {
			n := min(int64(len(p.Endpoints)), allowed)
			complete = complete && n == int64(len(p.Endpoints))
			p.Endpoints, allowed = p.Endpoints[:n], allowed-n
		}
		if !complete {
			trimmed = append(trimmed, s.Namespace+"/"+s.Name)
		}
	}
	return trimmed
}

// trimAddresses reduces the external addresses of one namespace's Services to the allowed number of entries (see
// maxExternalEntries), and returns the names of the Services that lost addresses. Recorded addresses take precedence.
func trimAddresses(st *state.State, services []*logv1.KubernetesService, allowed int64) (trimmed []string) {
	for _, recorded := range []bool{true, false} {
		for _, s := range services {
			before := len(s.ExternalAddresses)
			if before == 0 {
				continue
			}
			had, _ := st.KubernetesService(s.Cluster, s.Namespace, s.Name)
			s.ExternalAddresses = slices.DeleteFunc(s.ExternalAddresses, func(a *logv1.KubernetesAddress) bool {
				if recorded != slices.ContainsFunc(had.GetExternalAddresses(), func(o *logv1.KubernetesAddress) bool { return o.Address == a.Address }) {
					return false
				}
				entries := int64(max(1, entriesOf(s, a)))
				if entries > allowed {
					return true
				}
				allowed -= entries
				return false
			})
			if len(s.ExternalAddresses) < before {
				trimmed = append(trimmed, s.Namespace+"/"+s.Name)
			}
		}
	}
	slices.Sort(trimmed)
	return slices.Compact(trimmed)
}
