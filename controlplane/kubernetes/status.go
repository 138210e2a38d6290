package kubernetes

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/meta"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

const maxProblems = 20

// Status returns what this server knows of the clusters that it or the spec names, sorted.
func (all *Clusters) Status(st *state.State, v *view.View) (out []*ztv1.KubernetesStatus) {
	names := slices.Collect(maps.Keys(all.byName))
	for _, c := range v.Mesh().GetKubernetes() {
		names = append(names, c.Name)
	}
	for d := range v.OfKind(spec.KindWorkload) {
		if a, ok := d.ServiceAccount(); ok {
			names = append(names, a.Cluster)
		}
	}
	slices.Sort(names)
	for _, name := range slices.Compact(names) {
		s := &ztv1.KubernetesStatus{Cluster: name}
		for i := range st.Instances() {
			if i.Pod.GetCluster() == name {
				s.Pods++
			}
		}
		if c := all.byName[name]; spec.Cluster(v.Mesh(), name).GetProvider() != "" {
			s.Problems = []string{fmt.Sprintf("pods are known only by their tokens: a deleted pod cannot be seen, so certificates live for %v at most", attest.UnwatchedPodLife)}
		} else if c == nil {
			s.Problems = []string{fmt.Sprintf("its pods cannot enrol: correct the name in the spec, or start all servers with --kubernetes %s=KUBECONFIG", name)}
		} else if err := c.behind(&c.facts); err != nil {
			s.Problems = []string{fmt.Sprintf("running pods go on, and new ones wait for its API: %v", err)}
		} else {
			s.Connected, s.Problems = true, slices.Concat(c.documentProblems(v), c.workloadProblems(st, v))
		}
		s.Problems = s.Problems[:min(len(s.Problems), maxProblems)]
		out = append(out, s)
	}
	return out
}

// documentProblems names the namespaces whose objects are not accepted.
func (c *cluster) documentProblems(v *view.View) (out []string) {
	if err := c.behind(&c.documents); err != nil {
		return []string{fmt.Sprintf("its documents are not applied; does it have the CRDs of the chart? %v", err)}
	}
	hasObjects := map[string]bool{}
	for _, d := range c.allDocuments() {
		hasObjects[d.Namespace] = true
		if meta.IsStatusConditionFalse(d.Status.Conditions, accepted) {
			out = append(out, fmt.Sprintf("the objects of %s are not accepted: kubectl get ztmesh -n %[1]s -o wide says why", d.Namespace))
		}
	}
	for _, ns := range spec.Cluster(v.Mesh(), c.name).GetOwns() {
		if !hasObjects[ns] && c.hasWritten(v, ns) {
			out = append(out, fmt.Sprintf("the objects of %s are deleted, and its documents are still in force: if that lasts, the leader's log says why", ns))
		}
	}
	slices.Sort(out)
	return slices.Compact(out)
}

// workloadProblems says where workloads do not fit the objects of the cluster.
func (c *cluster) workloadProblems(st *state.State, v *view.View) (out []string) {
	for d := range v.OfKind(spec.KindWorkload) {
		if a, _ := d.ServiceAccount(); a.Cluster == c.name && c.accounts.get(a.Namespace, a.Name) == nil {
			out = append(out, fmt.Sprintf("%s names a service account that does not exist: kubectl create serviceaccount -n %s %s", d.Key(), a.Namespace, a.Name))
		}
	}
	for s := range st.KubernetesServices() {
		var closed []string
		for _, p := range s.Ports {
			if s.Cluster == c.name && protocolOf(v.Index, s, p.Target) == "" {
				closed = append(closed, fmt.Sprint(p.Target))
			}
		}
		if closed != nil {
			out = append(out, fmt.Sprintf("the Service %s/%s leads to closed ports: add %s to serves of Workload %s", s.Namespace, s.Name, strings.Join(closed, ", "), s.Backends[0].Workload))
		}
	}
	return out
}
