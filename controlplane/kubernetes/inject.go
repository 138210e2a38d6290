package kubernetes

import (
	"encoding/json"
	"fmt"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/store/state"
)

// evictableVolumes is a cluster autoscaler annotation. It lists the local volumes that the autoscaler may
// discard when it removes a node.
const evictableVolumes = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"

// injection adds the sidecar to one pod. It produces a JSON Patch rather than a new pod, so fields from newer
// Kubernetes versions are preserved.
type injection struct {
	Sidecar
	cni      bool
	waits    bool // no Workload selects the pod yet
	pod      *corev1.Pod
	probes   pod.Probes
	changes  []operation
	warnings []string
	limits   []corev1.LimitRangeItem // from the LimitRanges of the pod's namespace
}

// set adds a patch operation that sets a field or inserts a list item.
func (in *injection) set(path string, value any) {
	in.changes = append(in.changes, operation{"add", path, value})
}

// prepend adds JSON Patch operations that insert items at the start of the list at the given path. The "has"
// parameter holds the list's current items. If there are none, prepend sets the whole list in one operation.
func prepend[T any](in *injection, path string, has, items []T) {
	if len(has) == 0 {
		in.set(path, items)
		return
	}
	for i, item := range items {
		in.set(path+"/"+strconv.Itoa(i), item)
	}
}

func (in *injection) inject(st *state.State, v *view.View, account spec.ServiceAccount) error {
	p := in.pod
	if p.Spec.HostNetwork {
		in.warnings = []string{"ztmesh does not inject a sidecar into pods with hostNetwork, because the interception rules would apply to the whole node"}
		return nil
	}
	metav1.SetMetaDataLabel(&p.ObjectMeta, pod.InjectedKey, "true")
	metav1.SetMetaDataAnnotation(&p.ObjectMeta, pod.InjectedKey, "true")
	p.Annotations[evictableVolumes] = strings.TrimPrefix(p.Annotations[evictableVolumes]+","+stateVolume, ",")
	in.set("/metadata/labels", p.Labels)
	in.set("/metadata/annotations", p.Annotations)
	if slices.ContainsFunc(p.Spec.InitContainers, func(c corev1.Container) bool { return c.Name == sidecarName }) {
		return nil // the pod was copied from one that already has a sidecar
	}
	workload := workloadOf(v, account)
	in.waits = workload == nil
	if _, valid := weightOf(p.Annotations); !valid {
		return fmt.Errorf("annotation %s is %q, but it must be a number from 1 to %d", weightAnnotation, p.Annotations[weightAnnotation], identity.MaxWeight)
	}
	// A pod that waits for its Workload gets the preStop hooks too, because they cannot be added later.
	if err := in.adaptContainers(in.waits || len(workload.GetWorkload().GetServes()) > 0 || workload.GetEdgeGateway() != nil); err != nil {
		return err
	}
	args, err := in.arguments(st, account.Cluster, workload)
	if err != nil {
		return err
	}
	resources, err := in.resourcesFor(p)
	if err != nil {
		return err
	}
	onDemand, err := onDemandArguments(p)
	if err != nil {
		return err
	}
	proxy := in.proxy(resources, append(args, onDemand...))
	tokenVolumes, err := mountMetricsToken(p, &proxy)
	if err != nil {
		return err
	}
	containers := []corev1.Container{in.rules(resources), proxy}
	if in.cni {
		containers = containers[1:]
	}
	prepend(in, "/spec/initContainers", p.Spec.InitContainers, containers) // first, so that other init containers can call the mesh
	prepend(in, "/spec/volumes", p.Spec.Volumes, append(volumes(st.TrustDomain()), tokenVolumes...))
	return nil
}

// arguments returns the agent's pod-specific command-line arguments. If the workload is nil, the agent asks the
// servers for it.
func (in *injection) arguments(st *state.State, cluster string, workload *spec.Document) ([]string, error) {
	args := []string{"--kubernetes=" + cluster}
	if workload != nil {
		args = append(args, "--workload="+workload.Ref().String())
	}
	for s := range st.Servers() {
		if s.NodeAddress != "" {
			args = append(args, "--server="+s.NodeAddress)
		}
	}
	roots, err := identity.ParseDER(st.Roots())
	if err != nil {
		return nil, err
	}
	for _, r := range roots {
		args = append(args, "--cluster="+identity.PinOf(r).String())
	}
	probes, err := json.Marshal(in.probes)
	return append(args, "--probes="+strings.ReplaceAll(string(probes), "$", "$$")), err // escape $, because the kubelet expands $(NAME)
}

// adaptContainers modifies the pod's existing containers to work with the sidecar.
func (in *injection) adaptContainers(serves bool) error {
	in.probes = pod.Probes{}
	for i := range in.pod.Spec.InitContainers {
		if err := in.adapt(fmt.Sprint("/spec/initContainers/", i), &in.pod.Spec.InitContainers[i]); err != nil {
			return err
		}
	}
	for i := range in.pod.Spec.Containers {
		path, c := fmt.Sprint("/spec/containers/", i), &in.pod.Spec.Containers[i]
		if err := in.adapt(path, c); err != nil {
			return err
		}
		if serves {
			in.delayStop(path, c)
		}
	}
	return nil
}
