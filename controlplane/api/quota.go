package api

import (
	"fmt"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// quotaWarnings returns a warning for each quota or shared range that is almost used up.
func (s *Server) quotaWarnings(st *state.State, v *view.View) (out []*ztv1.Warning) {
	mesh, now, ports := v.Mesh(), s.cfg.Now(), kubernetesPorts(st, v.Mesh())
	for ns := range st.Namespaces() {
		used, limits := quota.Measure(ns, v.OfNamespace(ns), v.OfKind(spec.KindSegment)).Amounts, quota.Limits(mesh, ns)
		if used[quota.Documents] == 0 {
			continue // nobody could resolve a warning about the addresses of an abandoned namespace
		}
		held, reusable := quota.HeldAddresses(st, ns, now)
		used[quota.Addresses], used[quota.KubernetesPorts] = held-int64(len(reusable)), ports[ns]
		for i := range used {
			if r := quota.Resource(i); quota.Low(used[r], limits[r]) {
				out = append(out, &ztv1.Warning{
					Code: "quota", Subject: ns, Hint: r.Hint(ns),
					Message: fmt.Sprintf("namespace %s has %d %s, and its %s quota allows %d", ns, used[r], r, r.Setting(), limits[r]),
				})
			}
		}
		if offered, limit := quota.Offered(ns, v.OfNamespace(ns)), quota.MaxOffered(limits); quota.Low(offered, limit) {
			out = append(out, &ztv1.Warning{
				Code: "quota", Subject: ns, Hint: quota.OfferedHint(ns),
				Message: fmt.Sprintf("namespace %s grants other namespaces %d ports and external hosts, and its services quota allows %d", ns, offered, limit),
			})
		}
	}
	return append(out, rangeWarnings(st, v)...)
}

// kubernetesPorts returns the number of Kubernetes ports of each namespace. The quota applies to each cluster
// separately, so the result is for the cluster in which the namespace has the most ports.
func kubernetesPorts(st *state.State, mesh *ztv1.Mesh) map[string]int64 {
	byCluster, out := map[[2]string]int64{}, map[string]int64{}
	for s := range st.KubernetesServices() {
		ns := spec.PodsBelongTo(mesh, s.Cluster, s.Namespace)
		key := [2]string{s.Cluster, ns}
		byCluster[key] += quota.PortsOf(s)
		out[ns] = max(out[ns], byCluster[key])
	}
	return out
}

// rangeWarnings returns a warning if the range of virtual addresses is almost or completely used up.
func rangeWarnings(st *state.State, v *view.View) []*ztv1.Warning {
	cidr, capacity := quota.Range(v.Mesh())
	assigned := int64(st.NextVirtualAddress()) - 1
	if !quota.Low(assigned, capacity) {
		return nil
	}
	w := &ztv1.Warning{
		Code:    "virtual-range",
		Message: fmt.Sprintf("%d of the %d virtual addresses in virtualCIDR %s are assigned", min(assigned, capacity), capacity, cidr),
		Hint:    "Enlarge virtualCIDR in the Mesh. After the range runs out, hosts that intercept calls cannot reach new services by name.",
	}
	var without []string
	for _, kind := range []string{spec.KindService, spec.KindWorkload} {
		for d := range v.OfKind(kind) {
			if service := d.Ref().String(); quota.IsService(d) && int64(st.VirtualAddress(service)) > capacity {
				without = append(without, service)
			}
		}
	}
	if without != nil {
		w.Message += ", and there is no address for " + phrase.List(without, 5)
	}
	return []*ztv1.Warning{w}
}
