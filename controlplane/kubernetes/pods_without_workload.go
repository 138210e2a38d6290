package kubernetes

import (
	"cmp"
	"context"
	"crypto/sha256"
	"fmt"
	"maps"
	"slices"
	"strings"
	"sync"
	"time"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/meta"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"

	"github.com/ztmesh/ztmesh/controlplane/attest"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// podGrace is how long after its creation a pod is assumed to be ahead of its Workload object. kubectl sends objects
// in the order of the files, and Helm sends custom resources last.
const podGrace = 5 * time.Second

// WaitingPod returns the pod that a service account token is bound to, and whether a Workload may select the pod
// within seconds. Unlike Pod, it does not check that the pod is still running.
func (all *Clusters) WaitingPod(ctx context.Context, cluster, token string) (pod *logv1.Pod, pending bool, err error) {
	c := all.byName[cluster]
	if c == nil {
		return nil, false, fmt.Errorf("this server is not configured for the pod's Kubernetes cluster; start ztd with --kubernetes %s=KUBECONFIG", cluster)
	}
	if pod = c.reviewed.get(token, c.cfg.Now()); pod == nil {
		ctx, cancel := context.WithTimeout(ctx, reviewTimeout)
		defer cancel()
		if pod, err = c.review(ctx, token); err != nil {
			return nil, false, err
		}
		c.reviewed.add(token, pod)
	}
	p := c.pods.get(pod.Namespace, pod.Name)
	return pod, !p.is(pod.Uid) || c.isNew(p) || !c.documents.synced() || c.expects(view.AccountOf(pod)), nil
}

// reviewCache holds the results of successful token reviews, so that a waiting pod causes a request to the
// Kubernetes API only once per token lifetime.
type reviewCache struct {
	mu      sync.Mutex // guards the fields below
	pods    map[[sha256.Size]byte]*logv1.Pod
	cleared time.Time
}

func (r *reviewCache) get(token string, now time.Time) *logv1.Pod {
	r.mu.Lock()
	defer r.mu.Unlock()
	if now.Sub(r.cleared) >= attest.UnwatchedPodLife {
		r.pods, r.cleared = map[[sha256.Size]byte]*logv1.Pod{}, now
	}
	return r.pods[sha256.Sum256([]byte(token))]
}

func (r *reviewCache) add(token string, pod *logv1.Pod) {
	const maxTokens = 1 << 14
	r.mu.Lock()
	defer r.mu.Unlock()
	if len(r.pods) < maxTokens {
		r.pods[sha256.Sum256([]byte(token))] = pod
	}
}

func (c *cluster) isNew(p *podObject) bool {
	return c.cfg.Now().Sub(p.CreationTimestamp.Time) < podGrace
}

// workloadOf returns the accepted Workload or EdgeGateway that selects a service account, or nil.
func workloadOf(v *view.View, account spec.ServiceAccount) *spec.Document {
	return spec.WorkloadOf(v.Mesh(), account, v.OfNamespace)
}

// objectFor returns a Workload or EdgeGateway object that selects a service account, or nil. It prefers an object
// that has not been rejected.
func (c *cluster) objectFor(account spec.ServiceAccount) (found *document) {
	_, v, err := c.cfg.current()
	if err != nil {
		return nil
	}
	namespace := spec.PodsBelongTo(v.Mesh(), account.Cluster, account.Namespace)
	for _, kind := range []string{spec.KindWorkload, spec.KindEdgeGateway} {
		for d := range c.kinds[slices.Index(spec.Kinds(), kind)].all {
			if d.Namespace == namespace && d.serviceAccount() == account && (found == nil || found.rejection() != nil && d.Name < found.Name || d.rejection() == nil) {
				found = d
			}
		}
	}
	return found
}

// expects reports whether an object selects a service account and has not been rejected. An accepted object counts
// too, because this server's state can lag behind the object's status.
func (c *cluster) expects(account spec.ServiceAccount) bool {
	d := c.objectFor(account)
	return d != nil && d.rejection() == nil
}

// serviceAccount returns the service account that an object selects. The cluster is empty if it selects none.
func (d *document) serviceAccount() spec.ServiceAccount {
	attest, _ := d.Spec.Attest.(map[string]any)
	field := func(name string) string {
		text, _, _ := unstructured.NestedString(attest, "kubernetes", name) // an invalid field selects nothing
		return text
	}
	return spec.ServiceAccount{Cluster: field("cluster"), Namespace: cmp.Or(field("namespace"), d.Namespace), Name: cmp.Or(field("serviceAccount"), d.Name)}
}

// rejection returns the Accepted condition if the servers have rejected the object's current generation, or else nil.
func (d *document) rejection() *metav1.Condition {
	if c := meta.FindStatusCondition(d.Status.Conditions, accepted); c != nil && c.Status == metav1.ConditionFalse && c.ObservedGeneration == d.Generation {
		return c
	}
	return nil
}

// withoutWorkload returns the pods that have a sidecar but no accepted Workload, by service account.
func (c *cluster) withoutWorkload(v *view.View) map[spec.ServiceAccount][]*podObject {
	out := map[spec.ServiceAccount][]*podObject{}
	for p := range c.pods.all {
		if p.hasSidecar() && p.DeletionTimestamp == nil {
			account := p.account(c.name)
			out[account] = append(out[account], p)
		}
	}
	maps.DeleteFunc(out, func(account spec.ServiceAccount, _ []*podObject) bool { return workloadOf(v, account) != nil })
	return out
}

// waitingProblems returns a message for each service account whose running pods have no Workload.
func (c *cluster) waitingProblems(v *view.View) (out []statusProblem) {
	for account, pods := range c.withoutWorkload(v) {
		pods = slices.DeleteFunc(pods, func(p *podObject) bool { return !p.is(string(p.UID)) || c.isNew(p) })
		if len(pods) > 0 && !c.expects(account) {
			text := fmt.Sprintf("%s no access to the mesh, because no Workload selects the service account %s/%s; "+
				"run \"kubectl get events -n %[2]s --field-selector reason=%[4]s\" to see what to add",
				phrase.Count(len(pods), "pod has", "pods have"), account.Namespace, account.Name, noWorkloadReason)
			out = append(out, statusProblem{spec.PodsBelongTo(v.Mesh(), c.name, account.Namespace), text})
		}
	}
	return sortedByText(out)
}

// advice explains that no Workload selects a service account, and what to add. The object parameter is the rejected
// object that would select the service account, or nil. The ports are the entries for the Workload's serves list.
func advice(v *view.View, account spec.ServiceAccount, object *document, ports []string) string {
	problem := fmt.Sprintf("No Workload selects the service account %s/%s, so this pod cannot call mesh services and accepts no connections. "+
		"It joins the mesh without a restart when a Workload is accepted. ", account.Namespace, account.Name)
	if spec.RefusesWithoutWorkload(v.Mesh(), account) {
		problem += "Until then, its sidecar refuses all outbound traffic, because of refuseWithoutWorkload in the Mesh. "
	}
	if object != nil && object.rejection() != nil {
		const maxReason = 500
		return problem + fmt.Sprintf("%s would select it, but was not accepted: %s", object.key(), phrase.Truncate(object.rejection().Message, maxReason, "..."))
	}
	ref := spec.Ref{Namespace: spec.PodsBelongTo(v.Mesh(), account.Cluster, account.Namespace), Name: workloadName(account.Name)}
	attest := fmt.Sprintf("attest: {kubernetes: {cluster: %q, namespace: %q, serviceAccount: %q}}", account.Cluster, account.Namespace, account.Name)
	if d, exists := v.Workload(ref); exists {
		return problem + fmt.Sprintf("Add this field to the spec of %s or of a new Workload: %s", d.Key(), attest)
	}
	command := "ztctl apply --merge -f -"
	if ownerOf(v, ref.Namespace) == account.Cluster {
		command = "kubectl apply -f -"
	}
	return problem + fmt.Sprintf("Run \"ztctl onboard -n %s\" to generate Workloads for the whole namespace, or apply this document with %q: "+
		"{apiVersion: %s, kind: Workload, metadata: {namespace: %q, name: %q}, spec: {%s%s}}",
		account.Namespace, command, spec.APIVersion, ref.Namespace, ref.Name, attest, servesField(ports))
}

// workloadName converts a service account name, which can be any DNS name, to a DNS label.
func workloadName(account string) string {
	const maxLabel = 63
	return strings.TrimRight(phrase.Truncate(strings.ReplaceAll(account, ".", "-"), maxLabel, ""), "-")
}

// servesField returns a Workload's serves field, preceded by a comma. It returns "" if there are no entries.
func servesField(entries []string) string {
	if entries == nil {
		return ""
	}
	return ", serves: [" + strings.Join(entries, ", ") + "]"
}

// servesEntries returns the entries of a serves list for the ports that hold a pod back and for the pod's TCP container
// ports. A container port has the protocol tcp, which also carries HTTP and gRPC.
func servesEntries(lost lostPorts, ports []corev1.ContainerPort) (out []string) {
	protocols := map[int32]string{}
	for _, p := range ports {
		if cmp.Or(p.Protocol, corev1.ProtocolTCP) == corev1.ProtocolTCP {
			protocols[p.ContainerPort] = policy.TCP
		}
	}
	for _, l := range lost {
		protocols[l.target] = l.protocol
	}
	for _, port := range slices.Sorted(maps.Keys(protocols)) {
		out = append(out, fmt.Sprintf("{name: %s-%d, port: %[2]d, protocol: %[1]s}", protocols[port], port))
	}
	return out
}
