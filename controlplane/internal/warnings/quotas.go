package warnings

import (
	"fmt"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/quota"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The codes of the warnings about quotas.
const (
	warnQuota        = "quota"
	warnVirtualRange = "virtual-range"
	warnWithheld     = "documents-withheld"
)

// quotaWarnings returns a warning for each quota that is almost used up.
func quotaWarnings(s *Snapshot) (out []*ztv1.Warning) {
	mesh, now, ports := s.View.Mesh(), s.Now, kubernetesPorts(s.State, s.View.Mesh())
	for ns := range s.State.Namespaces() {
		used, limits := quota.Measure(ns, s.View.OfNamespace(ns), s.View.OfKind(spec.KindSegment)).Amounts, quota.Limits(mesh, ns)
		if used[quota.Documents] == 0 {
			continue // nobody could resolve a warning about the addresses of an abandoned namespace
		}
		held, reusable := quota.HeldAddresses(s.State, ns, now)
		used[quota.Addresses], used[quota.KubernetesPorts] = held-int64(len(reusable)), ports[ns]
		for i := range used {
			if r := quota.Resource(i); quota.Low(used[r], limits[r]) {
				out = append(out, &ztv1.Warning{
					Code: warnQuota, Subject: ns, Namespaces: []string{ns}, Hint: r.Hint(ns),
					Message: fmt.Sprintf("namespace %s has %d %s, and its %s quota allows %d", ns, used[r], r, r.Setting(), limits[r]),
				})
			}
		}
		if offered, limit := quota.Offered(ns, s.View.OfNamespace(ns)), quota.MaxOffered(limits); quota.Low(offered, limit) {
			out = append(out, &ztv1.Warning{
				Code: warnQuota, Subject: ns, Namespaces: []string{ns}, Hint: quota.OfferedHint(ns),
				Message: fmt.Sprintf("namespace %s grants other namespaces %d ports and external hosts, and its services quota allows %d", ns, offered, limit),
			})
		}
	}
	return out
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
func rangeWarnings(s *Snapshot) []*ztv1.Warning {
	cidr, capacity := quota.Range(s.View.Mesh())
	assigned := int64(s.State.NextVirtualAddress()) - 1
	if !quota.Low(assigned, capacity) {
		return nil
	}
	w := &ztv1.Warning{
		Code:    warnVirtualRange,
		Message: fmt.Sprintf("%d of the %d virtual addresses in virtualCIDR %s are assigned", min(assigned, capacity), capacity, cidr),
		Hint:    "Enlarge virtualCIDR in the Mesh. After the range runs out, hosts that intercept calls cannot reach new services by name.",
	}
	var without []string
	for _, kind := range []string{spec.KindService, spec.KindWorkload} {
		for d := range s.View.OfKind(kind) {
			if service := d.Ref().String(); quota.IsService(d) && int64(s.State.VirtualAddress(service)) > capacity {
				without = append(without, service)
			}
		}
	}
	if without != nil {
		w.Message += ", and there is no address for " + phrase.List(without, 5)
	}
	return []*ztv1.Warning{w}
}

// withheldWarnings returns a warning for each namespace whose documents some proxies lack.
func withheldWarnings(s *Snapshot) (out []*ztv1.Warning) {
	documents, workloads := map[string][]string{}, map[string][]string{}
	for _, p := range s.Proxies {
		for _, d := range p.Withheld {
			ns := namespaceOf(NameOfWithheld(d))
			documents[ns], workloads[ns] = append(documents[ns], d), append(workloads[ns], p.Workload)
		}
	}
	for ns, list := range documents {
		list = sorted(list)
		related := slices.Clone(workloads[ns])
		for _, d := range list {
			related = append(related, NameOfWithheld(d))
		}
		out = append(out, about(&ztv1.Warning{
			Code: warnWithheld, Subject: NameOfWithheld(list[0]),
			Message: fmt.Sprintf("the proxies of %s lack %s, because namespace %s would need far more memory in them than its %s quota allows",
				phrase.List(sorted(workloads[ns]), 5), phrase.List(list, 5), ns, quota.Memory.Setting()),
			Hint: fmt.Sprintf("Shorten the longest lists of those documents, or ask an administrator to raise %s for namespace %s in the Mesh's quotas. "+
				"Until then, the proxies deny the requests that need a withheld Grant, and the hosts of a withheld EdgeRoute respond with 503.", quota.Memory.Setting(), ns),
		}, NameOfWithheld(list[0]), related...))
	}
	return out
}

// NameOfWithheld returns the "namespace/name" of an element of Proxy.withheld.
func NameOfWithheld(document string) string {
	_, name, _ := strings.Cut(document, " ")
	return name
}
