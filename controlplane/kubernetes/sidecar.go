package kubernetes

import (
	"cmp"
	"encoding/json"
	"fmt"
	"strings"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/controlplane/attest"
)

const (
	sidecarName = "ztmesh"
	stateVolume = "ztmesh-state"
	stateDir    = "/var/lib/ztagent"
	tokenDir    = "/var/run/ztmesh"

	// resourcesAnnotation is the pod annotation that overrides Sidecar.Resources.
	resourcesAnnotation = "ztmesh.dev/resources"
	defaultResources    = `{"requests": {"cpu": "20m", "memory": "64Mi"}, "limits": {"memory": "512Mi"}}`

	// onDemandAnnotation is the pod annotation that sets the agent's --on-demand flag.
	onDemandAnnotation = "ztmesh.dev/on-demand"
)

// Sidecar configures the containers that are added to pods.
type Sidecar struct {
	Image     string // the agent's container image
	Resources string // the containers' `resources` field as JSON; empty selects the default
}

// ParseResources parses a value in the format of Sidecar.Resources.
func ParseResources(text string) (out corev1.ResourceRequirements, err error) {
	decoder := json.NewDecoder(strings.NewReader(cmp.Or(text, defaultResources)))
	decoder.DisallowUnknownFields()
	if err := decoder.Decode(&out); err != nil {
		return out, fmt.Errorf("%w; expected JSON such as %s", err, defaultResources)
	}
	return out, nil
}

// The rules method returns the init container that loads the nftables rules. The container runs as root,
// because Kubernetes does not grant added capabilities to other users.
func (s Sidecar) rules(resources corev1.ResourceRequirements) corev1.Container {
	return corev1.Container{
		Name: sidecarName + "-rules", Image: s.Image, Args: []string{"pod", "rules"}, WorkingDir: "/", Resources: resources,
		SecurityContext: confined(0, "NET_ADMIN"), TerminationMessagePolicy: corev1.TerminationMessageFallbackToLogsOnError,
	}
}

// The proxy method returns the sidecar container, which runs the agent and Envoy. Kubernetes starts the
// application only after the sidecar is ready, and stops the sidecar only after the application has exited.
// Envoy therefore has no connections to drain when it stops.
func (s Sidecar) proxy(resources corev1.ResourceRequirements, args []string) corev1.Container {
	return corev1.Container{
		Name: sidecarName, Image: s.Image, RestartPolicy: new(corev1.ContainerRestartPolicyAlways), Resources: resources,
		Args: append([]string{"run", "--attest=kubernetes", "--token-file=" + tokenDir + "/token", "--envoy-concurrency=2", "--drain-timeout=0"}, args...),
		Env: []corev1.EnvVar{
			{Name: "ZTAGENT_DATA_DIR", Value: stateDir + "/pod"}, // a subdirectory, because the volume's root is world-writable
			{Name: "ZTAGENT_ADDRESS", ValueFrom: &corev1.EnvVarSource{FieldRef: &corev1.ObjectFieldSelector{FieldPath: "status.podIP"}}},
		},
		Ports:           []corev1.ContainerPort{{Name: metricsPortName, ContainerPort: pod.ProbePort, Protocol: corev1.ProtocolTCP}},
		VolumeMounts:    []corev1.VolumeMount{{Name: stateVolume, MountPath: stateDir}, {Name: "ztmesh-token", MountPath: tokenDir, ReadOnly: true}},
		StartupProbe:    &corev1.Probe{ProbeHandler: askAgent(pod.ReadyPath), PeriodSeconds: 1, TimeoutSeconds: 3, FailureThreshold: 3600},
		ReadinessProbe:  &corev1.Probe{ProbeHandler: askAgent(pod.ReadyPath), PeriodSeconds: 2, TimeoutSeconds: 3},
		Lifecycle:       &corev1.Lifecycle{PreStop: &corev1.LifecycleHandler{Exec: &corev1.ExecAction{Command: []string{"ztagent", "pod", "leave"}}}},
		SecurityContext: confined(pod.User), TerminationMessagePolicy: corev1.TerminationMessageFallbackToLogsOnError,
	}
}

// onDemandArguments returns the agent's arguments for the pod's onDemandAnnotation.
func onDemandArguments(p *corev1.Pod) ([]string, error) {
	switch when := p.Annotations[onDemandAnnotation]; when {
	case "", "auto":
		return nil, nil
	case "always", "never":
		return []string{"--on-demand=" + when}, nil
	default:
		return nil, fmt.Errorf("annotation %s is %q, but it must be auto, always, or never", onDemandAnnotation, when)
	}
}

// volumes returns the sidecar's volumes. The agent's state is kept on disk so that it survives a node
// restart. An agent that lost its state would have to enroll again, trusting only the roots that are pinned
// in its container's arguments. That enrollment would fail if the roots had been replaced since the pod was
// created.
func volumes(trustDomain string) []corev1.Volume {
	token := &corev1.ServiceAccountTokenProjection{Path: "token", Audience: audience(trustDomain), ExpirationSeconds: new(int64(attest.UnwatchedPodLife.Seconds()))}
	return []corev1.Volume{
		{Name: stateVolume, VolumeSource: corev1.VolumeSource{EmptyDir: &corev1.EmptyDirVolumeSource{}}},
		{Name: "ztmesh-token", VolumeSource: corev1.VolumeSource{Projected: &corev1.ProjectedVolumeSource{Sources: []corev1.VolumeProjection{{ServiceAccountToken: token}}}}},
	}
}

func confined(user int64, capabilities ...corev1.Capability) *corev1.SecurityContext {
	return &corev1.SecurityContext{
		RunAsUser: &user, RunAsGroup: &user, RunAsNonRoot: new(user != 0), AllowPrivilegeEscalation: new(false), ReadOnlyRootFilesystem: new(true),
		Capabilities:   &corev1.Capabilities{Drop: []corev1.Capability{"ALL"}, Add: capabilities},
		SeccompProfile: &corev1.SeccompProfile{Type: corev1.SeccompProfileTypeRuntimeDefault},
	}
}

func askAgent(path string) corev1.ProbeHandler {
	return corev1.ProbeHandler{HTTPGet: &corev1.HTTPGetAction{Path: path, Port: intstr.FromInt32(pod.ProbePort)}}
}

const (
	// metricsPortName is the name of the sidecar's container port that a PodMonitor selects. The metrics share the
	// port of the probes, because the interception rules of every release leave that port open.
	metricsPortName = "zt-metrics"
	// metricsTokenAnnotation is the pod annotation that names the Secret with the bearer token for the sidecar's
	// traffic series.
	metricsTokenAnnotation = "ztmesh.dev/metrics-token-secret"
	metricsTokenVolume     = "ztmesh-metrics-token"
	metricsTokenDir        = "/var/run/ztmesh-metrics"
)

// mountMetricsToken gives the sidecar the Secret that the pod's annotation names, and returns the volumes to add to the
// pod. The Secret is optional, so that a monitoring problem cannot keep the pod from starting.
func mountMetricsToken(p *corev1.Pod, sidecar *corev1.Container) ([]corev1.Volume, error) {
	name := p.Annotations[metricsTokenAnnotation]
	if name == "" {
		return nil, nil
	}
	if len(validation.IsDNS1123Subdomain(name)) > 0 {
		return nil, fmt.Errorf("annotation %s is %q, but it must be the name of a Secret in the pod's namespace", metricsTokenAnnotation, name)
	}
	sidecar.Args = append(sidecar.Args, "--metrics-token-file="+metricsTokenDir+"/token")
	sidecar.VolumeMounts = append(sidecar.VolumeMounts, corev1.VolumeMount{Name: metricsTokenVolume, MountPath: metricsTokenDir, ReadOnly: true})
	return []corev1.Volume{{Name: metricsTokenVolume, VolumeSource: corev1.VolumeSource{Secret: &corev1.SecretVolumeSource{
		SecretName: name, Items: []corev1.KeyToPath{{Key: "token", Path: "token"}}, Optional: new(true),
	}}}}, nil
}
