package kubernetes

import (
	"strings"
	"testing"

	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"sigs.k8s.io/yaml"
)

func TestSolverPodResponse(t *testing.T) {
	key := strings.Repeat("t", 43) + "." + strings.Repeat("k", 43)
	solver := "{kind: Pod, metadata: {labels: {acme.cert-manager.io/http01-solver: 'true'}}, spec: {containers: [{args: [--listen-port=8089, --key=" + key + "]}]}}"
	for pod, want := range map[string]string{
		solver: key,
		strings.Replace(solver, "'true'", "'false'", 1):                                    "",
		strings.Replace(solver, "--key=", "--key=<p>", 1):                                  "",
		strings.Replace(solver, "spec: {", "spec: {initContainers: [{name: ztmesh}], ", 1): "",
	} {
		var object unstructured.Unstructured
		if err := yaml.Unmarshal([]byte(pod), &object.Object); err != nil {
			t.Fatal(err)
		}
		if p, err := reduce[podObject](&object); err != nil || p.challenge() != want {
			t.Errorf("%s: got %q, %v", pod, p.challenge(), err)
		}
	}
}
