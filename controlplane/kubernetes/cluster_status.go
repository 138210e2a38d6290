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

// A statusProblem is a message in the status of a cluster.
type statusProblem struct {
	namespace string // the mesh namespace that the problem concerns, or empty for the whole cluster
	text      string
}

// clusterProblems returns problems that concern the whole cluster.
func clusterProblems(texts ...string) (out []statusProblem) {
	for _, text := range texts {
		out = append(out, statusProblem{text: text})
	}
	return out
}

func sortedByText(problems []statusProblem) []statusProblem {
	slices.SortFunc(problems, func(a, b statusProblem) int { return strings.Compare(a.text, b.text) })
	return problems
}

// Status returns the status of each cluster named in the server's configuration or in the spec, sorted by
// name.
func (all *Clusters) Status(st *state.State, v *view.View) (out []*ztv1.KubernetesStatus) {
	names := slices.Collect(maps.Keys(all.byName))
	for _, c := range v.Mesh().GetKubernetes() {
		names = append(names, c.Name)
	}
	for d := range v.WorkloadsAndGateways() {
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
		var problems []statusProblem
		if c := all.byName[name]; spec.Cluster(v.Mesh(), name).GetProvider() != "" {
			problems = clusterProblems(fmt.Sprintf("pod certificates in this cluster are valid for at most %v, because the servers "+
				"verify the pods only by their tokens and cannot detect pod deletions", attest.UnwatchedPodLife))
		} else if c == nil {
			problems = clusterProblems(fmt.Sprintf("this cluster is not configured, so its pods cannot enroll; correct the cluster name "+
				"in the spec, or start all servers with --kubernetes %s=KUBECONFIG", name))
		} else if err := c.behind(&c.facts); err != nil {
			problems = clusterProblems(fmt.Sprintf("the Kubernetes API is unavailable, so new pods must wait; running pods are unaffected: %v", err))
		} else {
			s.Connected, problems = true, slices.Concat(clusterProblems(c.webhookProblems()...), clusterProblems(c.ownsProblems(v)...),
				c.documentProblems(st, v), c.rolloutProblems(v), c.waitingProblems(v), c.workloadProblems(st, v), c.gatewayProblems(v))
		}
		addProblems(s, problems)
		out = append(out, s)
	}
	return out
}

// addProblems adds problems to a status. The limit on its warnings applies to each namespace separately, so that one
// namespace's problems cannot hide another's.
func addProblems(s *ztv1.KubernetesStatus, problems []statusProblem) {
	counts := map[string]int{}
	for _, p := range problems {
		if len(s.Problems) < maxProblems {
			s.Problems = append(s.Problems, p.text)
		}
		if counts[p.namespace]++; counts[p.namespace] > maxProblems {
			continue
		}
		w := &ztv1.Warning{Code: "kubernetes", Subject: s.Cluster, Message: p.text}
		if p.namespace != "" {
			w.Namespaces = []string{p.namespace}
		}
		s.Warnings = append(s.Warnings, w)
	}
}

// documentProblems returns a message for each namespace whose objects have not been accepted.
func (c *cluster) documentProblems(st *state.State, v *view.View) (out []statusProblem) {
	if err := c.behind(&c.documents); err != nil {
		return clusterProblems(fmt.Sprintf("this cluster's ztmesh objects are not being applied; check that the Helm chart's CRDs are installed: %v", err))
	}
	hasObjects := map[string]bool{}
	for _, d := range c.allDocuments() {
		hasObjects[d.Namespace] = true
		if meta.IsStatusConditionFalse(d.Status.Conditions, accepted) {
			text := fmt.Sprintf("the objects in namespace %s were not accepted; run \"kubectl get ztmesh -n %[1]s -o wide\" to see why", d.Namespace)
			out = append(out, statusProblem{d.Namespace, text})
		}
	}
	for _, ns := range c.owned(st, v, nil) {
		if !hasObjects[ns] && c.hasWritten(v, ns) {
			text := fmt.Sprintf("the objects in namespace %s were deleted, but their documents are still active; if this persists, check the leader's log", ns)
			out = append(out, statusProblem{ns, text})
		}
	}
	return slices.Compact(sortedByText(out))
}

// workloadProblems returns a message for each mismatch between a Workload and the cluster's service accounts
// or Services.
func (c *cluster) workloadProblems(st *state.State, v *view.View) (out []statusProblem) {
	for d := range v.WorkloadsAndGateways() {
		if v.Index.NetworkOfGateway(d.Ref()) != nil { // it may run on machines, and has the warning gateway-down
			continue
		}
		if a, _ := d.ServiceAccount(); a.Cluster == c.name && !d.IsDerived() && c.accounts.get(a.Namespace, a.Name) == nil {
			text := fmt.Sprintf("%s refers to a service account that does not exist; run \"kubectl create serviceaccount -n %s %s\"", d.Key(), a.Namespace, a.Name)
			out = append(out, statusProblem{d.Ref().Namespace, text})
		}
	}
	members, _, _ := c.members(st, v)
	_, problems := c.meshServices(st, v, members)
	return append(out, problems...)
}
