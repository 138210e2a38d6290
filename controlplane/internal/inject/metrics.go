package inject

import (
	"fmt"

	corev1 "k8s.io/api/core/v1"
)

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
	if CheckSecretName(name) != nil {
		return nil, fmt.Errorf("annotation %s is %q, but it must be the name of a Secret in the pod's namespace", metricsTokenAnnotation, name)
	}
	sidecar.Args = append(sidecar.Args, "--metrics-token-file="+metricsTokenDir+"/token")
	sidecar.VolumeMounts = append(sidecar.VolumeMounts, corev1.VolumeMount{Name: metricsTokenVolume, MountPath: metricsTokenDir, ReadOnly: true})
	return []corev1.Volume{{Name: metricsTokenVolume, VolumeSource: corev1.VolumeSource{Secret: &corev1.SecretVolumeSource{
		SecretName: name, Items: []corev1.KeyToPath{{Key: "token", Path: "token"}}, Optional: new(true),
	}}}}, nil
}
