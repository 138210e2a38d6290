package inject

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func TestSidecarResources(t *testing.T) {
	const (
		guaranteed = `"limits": {"cpu": "500m", "memory": "1Gi"}, "requests": {"cpu": "500m", "memory": "1Gi"}`
		burstable  = `"limits": {"cpu": "500m", "memory": "1Gi"}, "requests": {"cpu": "250m", "memory": "512Mi"}`
		released   = `{"requests": {"cpu": "20m", "memory": "64Mi"}, "limits": {"cpu": "2", "memory": "512Mi"}}`
	)
	for _, c := range []struct {
		name, app, pod, server, annotation, limits string
		want                                       string // request/limit of the CPU and of the memory
		warning                                    string
	}{
		{name: "no resources", want: "20m/0 64Mi/512Mi"},
		{name: "a CPU limit", app: burstable, want: "20m/250m 64Mi/512Mi"},
		{name: "a small CPU limit", app: `"limits": {"cpu": "50m"}`, want: "20m/200m 64Mi/512Mi"},
		{name: "a large CPU limit", app: `"limits": {"cpu": "16"}`, want: "20m/2 64Mi/512Mi"},
		{name: "a large configured request", app: burstable, server: `{"requests": {"cpu": "1"}}`, want: "1/1 0/0"},
		{name: "a configured CPU limit", app: burstable, server: released, want: "20m/2 64Mi/512Mi"},
		{name: "an annotation", app: burstable, annotation: `{"requests": {"cpu": "3"}}`, limits: `{"type": "Container", "max": {"cpu": "1"}}`, want: "3/0 0/0"},

		{name: "Guaranteed", app: guaranteed, want: "250m/250m 512Mi/512Mi"},
		{name: "Guaranteed and large", app: `"limits": {"cpu": "8", "memory": "1Gi"}`, want: "1/1 512Mi/512Mi"},
		{name: "Guaranteed with the released default", app: guaranteed, server: released, want: "250m/250m 512Mi/512Mi"},
		{name: "Guaranteed with a configured memory limit", app: guaranteed, server: `{"limits": {"cpu": "100m", "memory": "4Gi"}}`, want: "100m/100m 4Gi/4Gi"},
		{name: "Guaranteed without configured limits", app: guaranteed, server: `{"requests": {"memory": "1Gi"}}`, want: "250m/250m 1Gi/1Gi"},
		{name: "Guaranteed with an annotated limit", app: guaranteed, annotation: `{"limits": {"memory": "2Gi"}}`, want: "250m/250m 2Gi/2Gi"},
		{
			name: "Guaranteed with an annotated request", app: guaranteed, server: `{"limits": {"memory": "3Gi"}}`, annotation: `{"requests": {"cpu": "2"}}`,
			want: "2/2 3Gi/3Gi",
		},
		{
			name: "Guaranteed with a burstable annotation", app: guaranteed, annotation: `{"requests": {"memory": "64Mi"}, "limits": {"memory": "2Gi"}}`,
			want: "250m/250m 64Mi/2Gi", warning: "loses the QoS class",
		},
		{name: "a burstable init container", app: guaranteed, pod: `"initContainers": [{}],`, want: "20m/250m 64Mi/512Mi"},
		{name: "pod-level resources", app: guaranteed, pod: `"resources": {"limits": {"cpu": "1"}},`, want: "20m/250m 64Mi/512Mi"},

		{name: "a CPU maximum", app: burstable, server: released, limits: `{"type": "Container", "max": {"cpu": "1"}}`, want: "20m/1 64Mi/512Mi"},
		{
			name: "a memory maximum", app: guaranteed, limits: `{"type": "Container", "max": {"memory": "1Gi"}}, {"type": "Container", "max": {"memory": "256Mi"}}`,
			want: "250m/250m 256Mi/256Mi", warning: "from 512Mi to 256Mi",
		},
		{name: "a minimum", app: burstable, limits: `{"type": "Container", "min": {"cpu": "300m", "memory": "128Mi"}}`, want: "300m/300m 128Mi/512Mi"},
		{name: "a ratio", app: burstable, limits: `{"type": "Container", "maxLimitRequestRatio": {"cpu": "3", "memory": "2"}}`, want: "84m/250m 256Mi/512Mi"},
		{name: "a maximum for the pod", app: burstable, limits: `{"type": "Pod", "max": {"cpu": "600m"}, "min": {"cpu": "250m"}}`, want: "20m/100m 64Mi/512Mi"},
		{name: "a full pod", app: burstable, limits: `{"type": "Pod", "max": {"cpu": "500m"}}`, want: "20m/250m 64Mi/512Mi", warning: "leaves no cpu"},
		{name: "a range for volumes", limits: `{"type": "PersistentVolumeClaim", "max": {"storage": "1Gi"}}`, want: "20m/0 64Mi/512Mi"},
	} {
		in := &injection{Config: Config{Sidecar: Sidecar{Resources: c.server}}, pod: &corev1.Pod{}}
		if err := json.Unmarshal([]byte(`{`+c.pod+`"containers": [{"resources": {`+c.app+`}}]}`), &in.pod.Spec); err != nil {
			t.Fatal(c.name, err)
		}
		if err := json.Unmarshal([]byte("["+c.limits+"]"), &in.Limits); err != nil {
			t.Fatal(c.name, err)
		}
		in.pod.Annotations = map[string]string{resourcesAnnotation: c.annotation}
		r, err := in.resourcesFor(in.pod)
		got := fmt.Sprintf("%s/%s %s/%s", r.Requests.Cpu(), r.Limits.Cpu(), r.Requests.Memory(), r.Limits.Memory())
		warnings := strings.Join(in.Warnings, "\n")
		if err != nil || got != c.want || !strings.Contains(warnings, c.warning) || c.warning == "" && warnings != "" {
			t.Errorf("%s: got %s, %q, %v; want %s, %q", c.name, got, warnings, err, c.want, c.warning)
		}
	}
}
