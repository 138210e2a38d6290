package kubernetes

import (
	"cmp"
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

const (
	injectLabel = "ztmesh.dev/inject"
	// solverLabel marks the short-lived pods with which cert-manager responds to HTTP-01 challenges. They have no
	// Workload, and must accept requests from the ingress controller.
	solverLabel = "acme.cert-manager.io/http01-solver"
	// istioOptOut excludes a pod from Istio. Many charts set it, so it must not remove a pod's protection here.
	istioOptOut = "sidecar.istio.io/inject"

	// evictableVolumes is a cluster autoscaler annotation. It lists the local volumes that the autoscaler may
	// discard when it removes a node.
	evictableVolumes = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
	// unsavedVolumes lists the volumes that Velero leaves out of backups. A restored pod must not get the keys of its
	// original.
	unsavedVolumes = "backup.velero.io/backup-volumes-excludes"

	probesFlag = "--probes="
)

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

	service     string // see serviceAddress
	pullSecrets []string
	copied      pod.Probes // the probes of an earlier injection
	hookToken   string     // empty unless the pod has a relayed hook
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
	if in.skips() {
		return nil
	}
	in.mark()
	if ok, err := in.removeSidecar(); !ok {
		return err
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
	args, err := in.arguments(st, account, workload)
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
	in.addHookToken(proxy.StartupProbe.HTTPGet, proxy.ReadinessProbe.HTTPGet) // the agent learns the kubelet's address from these
	ownVolumes, err := mountMetricsToken(p, &proxy)
	if err != nil {
		return err
	}
	if !in.waits && workload.GetWorkload().GetInstanceCa() != nil || mountsTrust(p) {
		ownVolumes = append(ownVolumes, in.shareTrust(&proxy))
	}
	containers := []corev1.Container{in.rules(resources), proxy}
	if in.cni {
		containers = containers[1:]
	}
	prepend(in, "/spec/initContainers", p.Spec.InitContainers, containers) // first, so that other init containers can call the mesh
	prepend(in, "/spec/volumes", p.Spec.Volumes, append(volumes(st.TrustDomain()), ownVolumes...))
	in.addPullSecrets()
	return nil
}

// skips reports whether the pod gets no sidecar although the webhook's selectors match it.
func (in *injection) skips() bool {
	switch p := in.pod; {
	case p.Spec.HostNetwork:
		in.warnings = []string{"ztmesh does not inject a sidecar into pods with hostNetwork, because the interception rules would apply to the whole node"}
		return true
	case p.Labels[injectLabel] == "true":
	case p.Labels[solverLabel] == "true": // the selectors of an older chart match these pods
		return true
	case p.Annotations[istioOptOut] == "false", p.Labels[istioOptOut] == "false":
		in.warnings = []string{fmt.Sprintf("%s does not exclude the pod from ztmesh; to run the pod without a sidecar, label it with %s=false", istioOptOut, injectLabel)}
	}
	return false
}

// mark adds the labels and annotations of a pod with a sidecar.
func (in *injection) mark() {
	p := in.pod
	metav1.SetMetaDataLabel(&p.ObjectMeta, pod.InjectedKey, "true")
	metav1.SetMetaDataAnnotation(&p.ObjectMeta, pod.InjectedKey, "true")
	in.markDisposable(stateVolume)
	in.set("/metadata/labels", p.Labels)
	in.set("/metadata/annotations", p.Annotations)
}

// markDisposable tells the cluster autoscaler and Velero that a volume needs no saving. The patch refers to the pod's
// annotations, so the method may be called after mark.
func (in *injection) markDisposable(volume string) {
	annotations := in.pod.Annotations
	for _, key := range []string{evictableVolumes, unsavedVolumes} {
		if !slices.Contains(strings.Split(annotations[key], ","), volume) {
			annotations[key] = strings.TrimPrefix(annotations[key]+","+volume, ",")
		}
	}
}

// addPullSecrets adds references to the Secrets for the sidecar's image. The kubelet skips those that the pod's namespace
// lacks.
func (in *injection) addPullSecrets() {
	all := in.pod.Spec.ImagePullSecrets
	for _, name := range in.pullSecrets {
		if ref := (corev1.LocalObjectReference{Name: name}); !slices.Contains(all, ref) {
			all = append(all, ref)
		}
	}
	if len(all) > len(in.pod.Spec.ImagePullSecrets) {
		in.set("/spec/imagePullSecrets", all)
	}
}

// arguments returns the agent's pod-specific command-line arguments. If the workload is nil, the agent asks the
// servers for it.
func (in *injection) arguments(st *state.State, account spec.ServiceAccount, workload *spec.Document) ([]string, error) {
	args := []string{"--kubernetes=" + account.Cluster}
	if workload != nil {
		args = append(args, "--workload="+workload.Ref().String())
	}
	// A network gateway's connections outlast the pod's containers. The chart's pods may start before the Mesh has the network.
	if workload != nil && workload.Ref().Namespace == spec.MeshNamespace || account.Namespace == spec.NetworkGatewayAccount && account.Name == spec.NetworkGatewayAccount {
		grace := *cmp.Or(in.pod.Spec.TerminationGracePeriodSeconds, new(int64(corev1.DefaultTerminationGracePeriodSeconds)))
		args = append(args, fmt.Sprintf("--drain-timeout=%ds", max(0, grace-gatewayStopSeconds)))
	}
	for _, server := range in.servers(st) {
		args = append(args, "--server="+server)
	}
	// A pod's arguments never change, so a pod that has not enrolled yet trusts only the roots of this moment.
	roots, err := identity.ParseDER(st.Roots())
	if err != nil {
		return nil, err
	}
	for _, r := range roots {
		args = append(args, "--cluster="+identity.PinOf(r).String())
	}
	probes, err := json.Marshal(in.probes)
	return append(args, probesFlag+strings.ReplaceAll(string(probes), "$", "$$")), err // escape $, because the kubelet expands $(NAME)
}

// gatewayStopSeconds is the part of a network gateway's termination grace period that its drain leaves to the pod's preStop
// hook and to the end of the shutdown.
const gatewayStopSeconds = 15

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
