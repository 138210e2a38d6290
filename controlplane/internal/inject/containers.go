package inject

import (
	"fmt"

	corev1 "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/intstr"
	"k8s.io/apimachinery/pkg/util/validation"

	"github.com/ztmesh/ztmesh/agent/pod"
	"github.com/ztmesh/ztmesh/controlplane/attest"
)

const (
	// SidecarName is the name of the container that runs the agent and Envoy.
	SidecarName = "ztmesh"

	rulesName   = "ztmesh-rules"
	stateVolume = "ztmesh-state"
	tokenVolume = "ztmesh-token"
	stateDir    = "/var/lib/ztagent"
	tokenDir    = "/var/run/ztmesh"

	// onDemandAnnotation is the pod annotation that sets the agent's --on-demand flag.
	onDemandAnnotation = "ztmesh.dev/on-demand"
)

// Sidecar configures the containers that are added to pods.
type Sidecar struct {
	Image     string // the agent's container image
	Resources string // the containers' `resources` field as JSON; empty selects the default
}

// CheckSecretName returns an error if a pod cannot refer to a Secret by the given name.
func CheckSecretName(name string) error {
	if len(validation.IsDNS1123Subdomain(name)) > 0 {
		return fmt.Errorf("%q is not a valid name; give the name of a Secret without its namespace, such as registry", name)
	}
	return nil
}

// The rules method returns the init container that loads the nftables rules. The container runs as root,
// because Kubernetes does not grant added capabilities to other users.
func (s Sidecar) rules(resources corev1.ResourceRequirements) corev1.Container {
	return corev1.Container{
		Name: rulesName, Image: s.Image, Args: []string{"pod", "rules"}, WorkingDir: "/", Resources: resources,
		SecurityContext: confined(0, "NET_ADMIN"), TerminationMessagePolicy: corev1.TerminationMessageFallbackToLogsOnError,
	}
}

// The proxy method returns the sidecar container, which runs the agent and Envoy. Kubernetes starts the
// application only after the sidecar is ready, and stops the sidecar only after the application has exited.
// Envoy therefore has no connections to drain when it stops.
func (s Sidecar) proxy(resources corev1.ResourceRequirements, args []string) corev1.Container {
	return corev1.Container{
		Name: SidecarName, Image: s.Image, RestartPolicy: new(corev1.ContainerRestartPolicyAlways), Resources: resources,
		Args: append([]string{"run", "--attest=kubernetes", "--token-file=" + tokenDir + "/token", "--envoy-concurrency=2", "--drain-timeout=0"}, args...),
		Env: []corev1.EnvVar{
			{Name: "ZTAGENT_DATA_DIR", Value: stateDir + "/pod"}, // a subdirectory, because the volume's root is world-writable
			{Name: "ZTAGENT_ADDRESS", ValueFrom: &corev1.EnvVarSource{FieldRef: &corev1.ObjectFieldSelector{FieldPath: "status.podIP"}}},
		},
		Ports:           []corev1.ContainerPort{{Name: metricsPortName, ContainerPort: pod.ProbePort, Protocol: corev1.ProtocolTCP}},
		VolumeMounts:    []corev1.VolumeMount{{Name: stateVolume, MountPath: stateDir}, {Name: tokenVolume, MountPath: tokenDir, ReadOnly: true}},
		StartupProbe:    &corev1.Probe{ProbeHandler: askAgent(pod.ReadyPath), PeriodSeconds: 1, TimeoutSeconds: 3, FailureThreshold: 3600},
		ReadinessProbe:  &corev1.Probe{ProbeHandler: askAgent(pod.RolloutPath), PeriodSeconds: 2, TimeoutSeconds: 3},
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
	token := &corev1.ServiceAccountTokenProjection{Path: "token", Audience: TokenAudience(trustDomain), ExpirationSeconds: new(int64(attest.UnwatchedPodLife.Seconds()))}
	return []corev1.Volume{
		{Name: stateVolume, VolumeSource: corev1.VolumeSource{EmptyDir: &corev1.EmptyDirVolumeSource{}}},
		{Name: tokenVolume, VolumeSource: corev1.VolumeSource{Projected: &corev1.ProjectedVolumeSource{Sources: []corev1.VolumeProjection{{ServiceAccountToken: token}}}}},
	}
}

// TokenAudience returns the audience of the sidecars' service account tokens. The audience is specific to the
// trust domain, so neither other meshes nor the Kubernetes API server accept these tokens.
func TokenAudience(trustDomain string) string { return "ztmesh/" + trustDomain }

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
