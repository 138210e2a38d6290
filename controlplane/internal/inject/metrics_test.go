package inject

import (
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/agent/pod"
)

// TestMetricsPort checks that a PodMonitor finds the metrics on the one port that the pod's rules leave open.
func TestMetricsPort(t *testing.T) {
	ports := Sidecar{}.proxy(corev1.ResourceRequirements{}, nil).Ports
	if len(ports) != 1 || ports[0].Name != "zt-metrics" || ports[0].ContainerPort != pod.ProbePort {
		t.Errorf("the sidecar has the ports %v", ports)
	}
}

func TestMountMetricsToken(t *testing.T) {
	mount := func(secret string) (corev1.Container, []corev1.Volume, error) {
		var sidecar corev1.Container
		volumes, err := mountMetricsToken(&corev1.Pod{ObjectMeta: metav1.ObjectMeta{Annotations: map[string]string{metricsTokenAnnotation: secret}}}, &sidecar)
		return sidecar, volumes, err
	}
	if sidecar, volumes, err := mount(""); err != nil || len(sidecar.Args)+len(sidecar.VolumeMounts)+len(volumes) > 0 {
		t.Errorf("without the annotation: %v, %v, %v", sidecar, volumes, err)
	}
	if _, _, err := mount("bank/token"); err == nil || !strings.Contains(err.Error(), "a Secret in the pod's namespace") {
		t.Errorf("with an invalid name: %v", err)
	}
	sidecar, volumes, err := mount("scraper")
	if err != nil {
		t.Fatal(err)
	}
	secret, at := volumes[0].Secret, sidecar.VolumeMounts[0]
	if secret.SecretName != "scraper" || !*secret.Optional || at.Name != volumes[0].Name ||
		!slices.Equal(sidecar.Args, []string{"--metrics-token-file=" + at.MountPath + "/" + secret.Items[0].Path}) {
		t.Errorf("the sidecar is %v, and the volumes are %v", sidecar, volumes)
	}
}
