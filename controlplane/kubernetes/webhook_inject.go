package kubernetes

import (
	"encoding/json"
	"fmt"
	"net"

	admissionv1 "k8s.io/api/admission/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Sidecar configures the containers that are added to pods.
type Sidecar = inject.Sidecar

// ParseResources parses a value in the format of Sidecar.Resources.
func ParseResources(text string) (corev1.ResourceRequirements, error) {
	return inject.ParseResources(text)
}

// CheckSecretName returns an error if a pod cannot refer to a Secret by the given name.
func CheckSecretName(name string) error { return inject.CheckSecretName(name) }

// admitPod returns the webhook handler that injects the sidecar into a pod. An init container normally loads
// the interception rules. If cni is true, the CNI plugin loads them instead.
func (all *Clusters) admitPod(cni bool) admit {
	return func(cluster string, req *admissionv1.AdmissionRequest) ([]inject.Operation, []string, error) {
		var p corev1.Pod
		if err := json.Unmarshal(req.Object.Raw, &p); err != nil {
			return nil, nil, err
		}
		st, v, err := all.cfg.current()
		if err != nil {
			return nil, nil, err
		}
		account := spec.ServiceAccount{Cluster: cluster, Namespace: req.Namespace, Name: p.Spec.ServiceAccountName}
		out, err := inject.Pod(inject.Config{
			Sidecar: all.cfg.Sidecar, CNI: cni, PullSecrets: all.cfg.SidecarPullSecrets,
			Limits: all.limitsOf(cluster, req.Namespace), Service: all.serviceAddress(cluster),
		}, st, &p, account, workloadOf(v, account))
		if c := all.byName[cluster]; err == nil && out.Waits && (c == nil || !c.expects(account)) {
			out.Warnings = append(out.Warnings, fmt.Sprintf("No Workload selects the service account %s/%s, so the pod has no access to the mesh "+
				"until you add one; the pod's %s event shows how", account.Namespace, account.Name, noWorkloadReason))
		}
		return out.Patch, out.Warnings, err
	}
}

var limitRangesResource = corev1.SchemeGroupVersion.WithResource("limitranges")

type limitRangeObject struct {
	metav1.ObjectMeta `json:"metadata"`
	Spec              corev1.LimitRangeSpec `json:"spec"`
}

// limitsOf returns the entries of a namespace's LimitRanges. The result is empty if the server cannot list them, as
// with the permissions of an older chart.
func (all *Clusters) limitsOf(cluster, namespace string) (out []corev1.LimitRangeItem) {
	if c := all.byName[cluster]; c != nil {
		for r := range c.limitRanges.all {
			if r.Namespace == namespace {
				out = append(out, r.Spec.Limits...)
			}
		}
	}
	return out
}

// The chart's Service for the servers, and the name of its port for agents.
const serversService, serversPort = "ztd", "node"

// serviceAddress returns the cluster IP and port at which a cluster's pods reach the servers. It returns "" if the
// servers run outside that cluster.
func (all *Clusters) serviceAddress(cluster string) string {
	c := all.byName[cluster]
	if c == nil || c.joining == nil {
		return ""
	}
	if s := c.services.get(c.namespace, serversService); s != nil && len(s.Spec.ClusterIPs) > 0 && s.Spec.ClusterIPs[0] != corev1.ClusterIPNone {
		for _, p := range s.Spec.Ports {
			if p.Name == serversPort {
				return net.JoinHostPort(s.Spec.ClusterIPs[0], fmt.Sprint(p.Port))
			}
		}
	}
	return ""
}
