package warnings

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/claims"
	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/manual"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const warnInstanceConflict = "instance-conflict"

// instanceWarnings returns a warning for each instance that several machines claim to be.
func instanceWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for id, c := range s.Claims.Conflicts() {
		if i, ok := s.State.Instance(id); ok {
			out = append(out, about(&ztv1.Warning{
				Code: warnInstanceConflict, Subject: id,
				Message: fmt.Sprintf("conflict: two machines claim to be instance %s of %s; the servers kept the one at %s and rejected the one at %s",
					id, i.Workload, claims.Location(c.Holder), claims.Location(c.Rejected)),
				Hint: "If the second machine was cloned from the first, " + claims.Fix + ".",
			}, i.Workload))
		}
	}
	return out
}

const warnForeignAddress = "foreign-address"

// addressWarnings returns a warning for each instance with ports that is registered with the address of a NAT or a load
// balancer. Enrollment rejects such an address, except for older agents and for workloads that had no ports yet.
func addressWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for i := range s.State.Instances() {
		w, declared := s.View.Index.Workload(view.Instance(i).Workload)
		if !declared || len(w.Ports) == 0 || !i.Agent || i.Pod != nil || i.Address != i.ProvenAddress || i.DialAddress != "" {
			continue
		}
		if slices.ContainsFunc(s.Claims.Holders(i), func(h *ztv1.Claimant) bool { return h.Session != "" && h.Address == "" && h.Source == i.Address }) {
			out = append(out, about(&ztv1.Warning{
				Code: warnForeignAddress, Subject: i.Id, Hint: networks.ForeignAddressFix(i.Address, i.Workload),
				Message: fmt.Sprintf("instance %s of %s is registered with the address %s, which does not belong to its host", i.Id, i.Workload, i.Address),
			}, i.Workload))
		}
	}
	return out
}

const warnListenersDraining = "listeners-draining"

// drainWarnings returns a warning for each workload whose proxies keep many outdated listeners in memory.
func drainWarnings(s *Snapshot) (out []*ztv1.Warning) {
	instances, most := map[string][]string{}, map[string]*ztv1.ListenerDrains{}
	for _, p := range s.Proxies {
		if d := s.Held(p.Instance).GetDrains(); d.GetListeners() > 0 {
			instances[p.Workload] = append(instances[p.Workload], cmp.Or(p.Pod, p.Instance))
			if d.Listeners > most[p.Workload].GetListeners() {
				most[p.Workload] = d
			}
		}
	}
	for workload, d := range most {
		out = append(out, about(&ztv1.Warning{
			Code: warnListenersDraining, Subject: workload,
			Message: fmt.Sprintf("changes to the spec or to the pods of headless Services have left up to %d draining listeners in these proxies of %s, and each uses memory for %s: %s",
				d.Listeners, workload, spec.FormatDuration(d.DrainTime.AsDuration()), phrase.List(instances[workload], 3)),
			Hint: `combine the changes in "ztctl history" into fewer; if the proxies run short of memory, restart them one at a time`,
		}, workload))
	}
	return out
}

const warnSocketLoadBalancing = "socket-load-balancing"

// maxBalancedPods is the number of pods that a warning names.
const maxBalancedPods = 3

// socketBalancingWarnings returns a warning for each Kubernetes cluster in which a sidecar has detected socket load
// balancing. An editor with affected pods gets a warning about only those pods, so that the editor's check includes it.
func socketBalancingWarnings(s *Snapshot) (out []*ztv1.Warning) {
	all, own, namespaces := map[string][]string{}, map[string][]string{}, map[string][]string{}
	for _, p := range s.Proxies {
		if cluster, pod, inPod := strings.Cut(p.Pod, "/"); inPod && p.Connected && p.SocketLoadBalancing {
			all[cluster] = append(all[cluster], pod)
			if namespace := namespaceOf(p.Workload); !s.sees() && s.sees(namespace) {
				own[cluster], namespaces[cluster] = append(own[cluster], pod), append(namespaces[cluster], namespace)
			}
		}
	}
	for _, cluster := range slices.Sorted(maps.Keys(all)) {
		pods := all[cluster]
		if own[cluster] != nil {
			pods = own[cluster]
		}
		out = append(out, &ztv1.Warning{
			Code: warnSocketLoadBalancing, Subject: cluster, Namespaces: namespaces[cluster],
			Message: "the network plugin of Kubernetes cluster " + cluster + " replaces ClusterIPs before the sidecars see them, " +
				"so calls to Services may fail or bypass the mesh; affected pods: " + phrase.List(pods, maxBalancedPods),
			Hint: "with Cilium, set socketLB.hostNamespaceOnly=true; with Calico, set bpfConnectTimeLoadBalancing=Disabled; " +
				"then recreate the pods (see " + manual.URL("docs/operations/helm.md#install-on-managed-kubernetes") + ")",
		})
	}
	return out
}

// warnStreamsUnverified is the code of the warning about proxies that should hold leases but cannot.
const warnStreamsUnverified = "streams-unverified"

// leaseWarnings returns a warning for each gateway and each workload with a continuous port that has connected instances
// that cannot end open streams.
func leaseWarnings(s *Snapshot) (out []*ztv1.Warning) {
	for proxies := s.Proxies; len(proxies) > 0; {
		name, n := proxies[0].Workload, 1
		for n < len(proxies) && proxies[n].Workload == name {
			n++
		}
		var instances []string
		if ref, _ := spec.ParseRef(name, ""); needsLeases(s.View.Index, ref) { // an invalid name needs none
			for _, p := range proxies[:n] {
				if h := s.Held(p.Instance); h.GetProxy().GetConnected() && !h.GetHoldsLeases() {
					instances = append(instances, p.Instance)
				}
			}
		}
		if proxies = proxies[n:]; instances != nil {
			out = append(out, about(&ztv1.Warning{
				Code: warnStreamsUnverified, Subject: name,
				Message: fmt.Sprintf("these instances of %s %s, because they have no agent, an old agent or no proxy: %s",
					name, leasesResponses.Without, phrase.List(instances, 3)),
				Hint: "run each instance's proxy with the current version of ztagent",
			}, name))
		}
	}
	return out
}

func needsLeases(ix *policy.Index, ref spec.Ref) bool {
	if g, ok := ix.Gateway(ref); ok {
		return g.HasListeners()
	}
	w, ok := ix.Workload(ref)
	return ok && slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return ix.IsContinuous(ref, p) })
}
