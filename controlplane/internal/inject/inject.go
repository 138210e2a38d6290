// Package inject adds the sidecar to a Kubernetes pod. It produces a JSON Patch rather than a new pod, so fields from
// newer Kubernetes versions are preserved. Package kubernetes calls it from the admission webhook.
package inject

import (
	"cmp"
	"encoding/json"
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/store/state"
)

const (
	// Label is the label with which a pod or a namespace asks for the sidecar, or declines it.
	Label = "ztmesh.dev/inject"
	// SolverLabel marks the short-lived pods with which cert-manager responds to HTTP-01 challenges. They have no
	// Workload, and must accept requests from the ingress controller.
	SolverLabel = "acme.cert-manager.io/http01-solver"
	// istioOptOut excludes a pod from Istio. Many charts set it, so it must not remove a pod's protection here.
	istioOptOut = "sidecar.istio.io/inject"

	// evictableVolumes is a cluster autoscaler annotation. It lists the local volumes that the autoscaler may
	// discard when it removes a node.
	evictableVolumes = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
	// unsavedVolumes lists the volumes that Velero leaves out of backups. A restored pod must not get the keys of its
	// original.
	unsavedVolumes = "backup.velero.io/backup-volumes-excludes"

	// WeightAnnotation sets a pod's relative load-balancing weight. The default weight is 100.
	WeightAnnotation = "ztmesh.dev/weight"

	probesFlag = "--probes="
)

// Config holds the server's settings for the sidecar, and the facts about the pod's cluster that affect it.
type Config struct {
	Sidecar
	CNI         bool                    // the CNI plugin loads the interception rules, instead of an init container
	PullSecrets []string                // the names of the Secrets for the sidecar's image
	Limits      []corev1.LimitRangeItem // from the LimitRanges of the pod's namespace
	Service     string                  // the cluster IP and port of the servers, or "" if they run outside the cluster
}

// Result describes the changes to one pod.
type Result struct {
	Patch    []Operation
	Warnings []string
	Waits    bool // the pod has a sidecar, but no Workload selects it yet
}

// Operation is one operation in a JSON Patch (RFC 6902).
type Operation struct {
	Op    string `json:"op"`
	Path  string `json:"path"`
	Value any    `json:"value"`
}

// Pod returns the patch that adds the sidecar to p, and may modify p. The workload is the document that selects the pod's
// service account, or nil.
func Pod(cfg Config, st *state.State, p *corev1.Pod, account spec.ServiceAccount, workload *spec.Document) (Result, error) {
	in := &injection{Config: cfg, pod: p}
	err := in.inject(st, account, workload)
	return in.Result, err
}

// injection adds the sidecar to one pod.
type injection struct {
	Config
	Result
	pod       *corev1.Pod
	probes    pod.Probes
	copied    pod.Probes // the probes of an earlier injection
	hookToken string     // empty unless the pod has a relayed hook
}

// set adds a patch operation that sets a field or inserts a list item.
func (in *injection) set(path string, value any) {
	in.Patch = append(in.Patch, Operation{"add", path, value})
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

func (in *injection) inject(st *state.State, account spec.ServiceAccount, workload *spec.Document) error {
	p := in.pod
	if in.skips() {
		return nil
	}
	in.mark()
	if ok, err := in.removeSidecar(); !ok {
		return err
	}
	in.Waits = workload == nil
	if _, valid := WeightOf(p.Annotations); !valid {
		return fmt.Errorf("annotation %s is %q, but it must be a number from 1 to %d", WeightAnnotation, p.Annotations[WeightAnnotation], identity.MaxWeight)
	}
	// A pod that waits for its Workload gets the preStop hooks too, because they cannot be added later.
	if err := in.adaptContainers(in.Waits || len(workload.GetWorkload().GetServes()) > 0 || workload.GetEdgeGateway() != nil); err != nil {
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
	if !in.Waits && workload.GetWorkload().GetInstanceCa() != nil || mountsTrust(p) {
		ownVolumes = append(ownVolumes, in.shareTrust(&proxy))
	}
	containers := []corev1.Container{in.rules(resources), proxy}
	if in.CNI {
		containers = containers[1:]
	}
	prepend(in, "/spec/initContainers", p.Spec.InitContainers, containers) // first, so that other init containers can call the mesh
	prepend(in, "/spec/volumes", p.Spec.Volumes, append(volumes(st.TrustDomain()), ownVolumes...))
	in.addPullSecrets()
	return nil
}

// WeightOf returns a pod's weight, or 0 if none is set. The second result is false if the weight annotation
// is invalid.
func WeightOf(annotations map[string]string) (uint32, bool) {
	text, set := annotations[WeightAnnotation]
	weight, err := strconv.ParseUint(text, 10, 32)
	if err != nil || weight < 1 || weight > identity.MaxWeight {
		return 0, !set
	}
	return uint32(weight), true
}

// skips reports whether the pod gets no sidecar although the webhook's selectors match it.
func (in *injection) skips() bool {
	switch p := in.pod; {
	case p.Spec.HostNetwork:
		in.Warnings = []string{"ztmesh does not inject a sidecar into pods with hostNetwork, because the interception rules would apply to the whole node"}
		return true
	case p.Labels[Label] == "true":
	case p.Labels[SolverLabel] == "true": // the selectors of an older chart match these pods
		return true
	case p.Annotations[istioOptOut] == "false", p.Labels[istioOptOut] == "false":
		in.Warnings = []string{fmt.Sprintf("%s does not exclude the pod from ztmesh; to run the pod without a sidecar, label it with %s=false", istioOptOut, Label)}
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
	for _, name := range in.PullSecrets {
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

// servers returns the addresses at which the sidecar enrolls. Only the cluster's DNS resolves the names of servers that
// run in the cluster, so a pod with other resolvers gets the address of their Service.
func (in *injection) servers(st *state.State) (out []string) {
	dns := in.pod.Spec.DNSPolicy
	if in.Service != "" && (dns == corev1.DNSDefault || dns == corev1.DNSNone) {
		return []string{in.Service}
	}
	for s := range st.Servers() {
		if s.NodeAddress != "" {
			out = append(out, s.NodeAddress)
		}
	}
	isAddress := func(server string) bool {
		_, err := netip.ParseAddrPort(server)
		return err == nil
	}
	if dns == corev1.DNSNone && len(out) > 0 && !slices.ContainsFunc(out, isAddress) {
		in.Warnings = append(in.Warnings, fmt.Sprintf("the pod starts only if its dnsConfig or hostAliases resolve the ztmesh servers, such as %s", out[0]))
	}
	return out
}
