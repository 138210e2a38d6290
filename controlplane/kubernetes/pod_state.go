package kubernetes

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strings"
	"time"

	"google.golang.org/protobuf/proto"
	corev1 "k8s.io/api/core/v1"

	"github.com/ztmesh/ztmesh/controlplane/apierr"
	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// maxReads limits how many missing pods one step fetches from the API server, so that readiness changes are
// not delayed for long.
const maxReads = 100

// syncFacts compares the Kubernetes cluster's observed state with the replicated state, and commits the
// differences.
func (c *cluster) syncFacts(ctx context.Context) (again time.Duration, err error) {
	if err := c.behind(&c.facts); err != nil {
		return 0, err // an outdated cache could overwrite newer data from the previous leader
	}
	st, v, err := c.cfg.current()
	if err != nil {
		return 0, err
	}
	facts, missing := c.compare(st, v)
	// Read each missing pod from the API server before treating it as deleted, because this server's cache
	// may not yet include a pod that has just enrolled.
	for _, i := range missing[:min(len(missing), maxReads)] {
		var p *podObject
		if p, err = c.readPod(ctx, i.Pod); err != nil {
			break
		} else if p == nil {
			facts.Gone = append(facts.Gone, i.Id)
		}
	}
	if next, ok := v.Index.NextChange(c.cfg.Now()); ok { // an Exception may expire, which ends a migration
		again = max(next.Sub(c.cfg.Now()), minPause)
	}
	if len(missing) > 0 {
		again = retryPause
	}
	return again, errors.Join(err, c.cfg.proposeOrSplit(ctx, st, facts))
}

// member is an enrolled pod and its current observed state.
type member struct {
	instance *logv1.Instance
	facts    *logv1.PodFacts
}

// compare returns the differences between the Kubernetes cluster and the replicated state. It also returns
// the instances whose pods are missing from this server's cache.
func (c *cluster) compare(st *state.State, v *view.View) (out *logv1.KubernetesFacts, missing []*logv1.Instance) {
	members, gone, missing := c.members(st, v)
	out = &logv1.KubernetesFacts{Cluster: c.name, Gone: gone}
	services, _ := c.meshServices(st, v, members)
	for _, m := range members {
		slices.Sort(m.facts.Services)
		m.facts.Services = slices.DeleteFunc(slices.Compact(m.facts.Services), func(name string) bool {
			return services[state.KubernetesServiceKey(&logv1.KubernetesService{Cluster: c.name, Namespace: m.instance.Pod.Namespace, Name: name})] == nil
		})
		if i, f := m.instance, m.facts; i.Pod.Ready != f.Ready || i.Zone != f.Zone || i.Weight != f.Weight || !slices.Equal(i.Pod.Services, f.Services) ||
			i.Pod.Node != f.Node || i.Pod.SecondAddress != f.SecondAddress || !slices.Equal(i.Pod.Subsets, f.Subsets) {
			out.Pods = append(out.Pods, f)
		}
	}
	for s := range st.KubernetesServices() {
		if s.Cluster == c.name && services[state.KubernetesServiceKey(s)] == nil {
			out.DeleteServices = append(out.DeleteServices, s)
		}
	}
	for _, s := range services {
		if had, _ := st.KubernetesService(s.Cluster, s.Namespace, s.Name); !proto.Equal(had, s) {
			out.PutServices = append(out.PutServices, s)
		}
	}
	if nodes := c.nodeAddresses(services); !proto.Equal(nodes, st.KubernetesNodes(c.name)) {
		out.Nodes = cmp.Or(nodes, &logv1.KubernetesNodes{Cluster: c.name})
	}
	return out, missing
}

// The members method sorts the cluster's enrolled pods into three groups:
//   - members: running pods, by UID
//   - gone: the IDs of instances whose workload no longer selects them
//   - missing: instances whose pods are not in this server's cache
func (c *cluster) members(st *state.State, v *view.View) (members map[string]member, gone []string, missing []*logv1.Instance) {
	members = map[string]member{}
	extended := c.cfg.recordsAddresses()
	for i := range st.Instances() {
		if i.Pod.GetCluster() != c.name || i.Pod.Unwatched {
			continue
		}
		p := c.pods.get(i.Pod.Namespace, i.Pod.Name)
		workload, _ := spec.ParseRef(i.Workload, "") // enrollment has validated the name
		if account, ok := v.ServiceAccount(workload); !ok || account != view.AccountOf(i.Pod) {
			gone = append(gone, i.Id)
		} else if !p.is(i.Pod.Uid) {
			missing = append(missing, i)
		} else if c.isForeignGatewayPod(v, workload, p) {
			gone = append(gone, i.Id)
		} else {
			facts := c.factsOf(i.Id, p)
			if extended && p.Status.PodIP == i.Address { // otherwise the pod has a new network, and enrolls again
				facts.SecondAddress = p.secondAddress()
			}
			if extended {
				facts.Node = p.Spec.NodeName
			}
			members[i.Pod.Uid] = member{i, facts}
		}
	}
	return members, gone, missing
}

// factsOf returns a pod's observed state, excluding the Services that select it.
func (c *cluster) factsOf(instance string, p *podObject) *logv1.PodFacts {
	out := &logv1.PodFacts{Instance: instance, Ready: p.DeletionTimestamp == nil && p.isReady()}
	out.Weight, _ = inject.WeightOf(p.Annotations)
	out.Zone = c.zoneOf(p)
	return out
}

// zoneOf returns the zone of a pod's node, or "" if the zone is unknown.
func (c *cluster) zoneOf(p *podObject) string {
	if node := c.nodes.get("", p.Spec.NodeName); node != nil {
		return asDNSLabel.Replace(strings.ToLower(node.Labels[corev1.LabelTopologyZone]))
	}
	return ""
}

var asDNSLabel = strings.NewReplacer(".", "-", "_", "-")

// propose writes changes in observed state to the replicated log. It does nothing if f contains no changes.
func (cfg Config) propose(ctx context.Context, f *logv1.KubernetesFacts) error {
	if len(f.Pods)+len(f.Gone)+len(f.PutServices)+len(f.DeleteServices) == 0 && f.Nodes == nil {
		return nil
	}
	r, err := cfg.Log.Propose(ctx, &logv1.Entry{Who: "kubernetes/" + f.Cluster, Method: "kubernetes", Op: &logv1.Entry_KubernetesFacts{KubernetesFacts: f}})
	return cmp.Or(err, r.Err)
}

// proposeOrSplit is like propose. If the changes do not fit in one log entry, it proposes the changes of each
// Kubernetes namespace separately, so that one namespace cannot keep the others from being updated.
func (cfg Config) proposeOrSplit(ctx context.Context, st *state.State, f *logv1.KubernetesFacts) error {
	if err := cfg.propose(ctx, f); !errors.Is(err, apierr.ErrTooLarge) {
		return err
	}
	parts := map[string]*logv1.KubernetesFacts{}
	part := func(namespace string) *logv1.KubernetesFacts {
		parts[namespace] = cmp.Or(parts[namespace], &logv1.KubernetesFacts{Cluster: f.Cluster})
		return parts[namespace]
	}
	partOf := func(instance string) *logv1.KubernetesFacts {
		i, _ := st.Instance(instance)
		return part(i.GetPod().GetNamespace())
	}
	for _, pod := range f.Pods {
		p := partOf(pod.Instance)
		p.Pods = append(p.Pods, pod)
	}
	for _, id := range f.Gone {
		p := partOf(id)
		p.Gone = append(p.Gone, id)
	}
	for _, s := range f.PutServices {
		p := part(s.Namespace)
		p.PutServices = append(p.PutServices, s)
	}
	for _, s := range f.DeleteServices {
		p := part(s.Namespace)
		p.DeleteServices = append(p.DeleteServices, s)
	}
	errs := []error{cfg.propose(ctx, &logv1.KubernetesFacts{Cluster: f.Cluster, Nodes: f.Nodes})}
	for _, namespace := range slices.Sorted(maps.Keys(parts)) {
		if err := cfg.propose(ctx, parts[namespace]); err != nil {
			errs = append(errs, fmt.Errorf("record the pods and Services in namespace %s: %w", namespace, err))
		}
	}
	return errors.Join(errs...)
}

// isLost reports whether an instance is a pod that is presumed to be gone. That is the case if this server
// cannot watch the pod, and the pod has been disconnected long enough to be removed from load balancing. A
// wrong guess is recoverable, because a pod that is still running enrolls again.
func (all *Clusters) isLost(i *logv1.Instance) bool {
	return i.GetPod() != nil && i.Withdrawn && (i.Pod.Unwatched || all.byName[i.Pod.Cluster] == nil)
}

// removeLost deregisters the pods that are presumed to be gone (see isLost). It also deletes the Services of
// a Kubernetes cluster that has been removed from the configuration, once none of the pods that the servers
// watched in that cluster is still registered.
func (all *Clusters) removeLost(ctx context.Context) (time.Duration, error) {
	st, inUse, facts := all.cfg.Log.State(), map[string]bool{}, map[string]*logv1.KubernetesFacts{}
	of := func(cluster string) *logv1.KubernetesFacts {
		facts[cluster] = cmp.Or(facts[cluster], &logv1.KubernetesFacts{Cluster: cluster})
		return facts[cluster]
	}
	for i := range st.Instances() {
		if all.isLost(i) {
			f := of(i.Pod.Cluster)
			f.Gone = append(f.Gone, i.Id)
		} else if !i.Pod.GetUnwatched() {
			inUse[i.Pod.GetCluster()] = true
		}
	}
	for s := range st.KubernetesServices() {
		if all.byName[s.Cluster] == nil && !inUse[s.Cluster] {
			f := of(s.Cluster)
			f.DeleteServices = append(f.DeleteServices, s)
			if st.KubernetesNodes(s.Cluster) != nil {
				f.Nodes = &logv1.KubernetesNodes{Cluster: s.Cluster}
			}
		}
	}
	var errs []error
	for _, f := range facts {
		errs = append(errs, all.cfg.propose(ctx, f))
	}
	return 0, errors.Join(errs...)
}
