package kubernetes

import (
	"fmt"
	"strings"
	"testing"

	admissionv1 "k8s.io/api/admission/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/intstr"
	"sigs.k8s.io/yaml"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestAdmitController(t *testing.T) {
	template := func(account string, port int, metadata string) string {
		return fmt.Sprintf("{metadata: {labels: {app: web%s}}, spec: {serviceAccountName: %s, containers: [{name: app, ports: [{name: http, containerPort: %d}]}]}}",
			metadata, account, port)
	}
	rolling := func(field string, replicas int, settings string) string {
		return fmt.Sprintf("replicas: %d, %s: {type: RollingUpdate, rollingUpdate: {%s}}", replicas, field, settings)
	}
	target := func(port int32) func(*rollout) {
		return func(r *rollout) { r.service.Spec.Ports[0].TargetPort = intstr.FromInt32(port) }
	}
	pending := func(name string, port int64) func(*rollout) {
		return func(r *rollout) {
			d := &document{ObjectMeta: metav1.ObjectMeta{Namespace: "shop", Name: name}, Kind: spec.KindWorkload}
			d.Spec.Attest, d.Spec.Serves = map[string]any{"kubernetes": map[string]any{"cluster": "main"}}, []any{map[string]any{"port": port}}
			for i, kind := range spec.Kinds() {
				if kind == d.Kind {
					r.writer.kinds[i].store.Add(d)
				}
			}
		}
	}
	const recreate, lacks = "replicas: 2, strategy: {type: Recreate}", "reject calls to port 9090, because Workload shop/web lacks the port"
	same, newPort, newAccount := template("web", 8080, ""), template("web", 9090, ""), template("other", 8080, "")
	for _, c := range []struct {
		name, kind, strategy, template string
		change                         func(*rollout)
		want                           string // empty for no warning
	}{
		{"new port", "Deployment", recreate, newPort, nil, lacks + ". The old pods stop first, because its strategy is Recreate. Declare the port there (serves: [{name: http-9090"},
		{"new account", "Deployment", recreate, newAccount, nil, "port 8080, because no Workload selects the service account shop/other"},
		{"neither", "Deployment", recreate, same, nil, ""},
		{"declared port", "Deployment", recreate, newPort, func(r *rollout) {
			r.serve("[{name: a, port: 8080, protocol: http}, {name: b, port: 9090, protocol: http}]")
		}, ""},
		{"port that is being accepted", "Deployment", recreate, newPort, pending("web", 9090), ""},
		{"Workload that is being accepted", "Deployment", recreate, newAccount, pending("other", 8080), ""},
		{"Workload without the port", "Deployment", recreate, newPort, pending("web", 8080), lacks},
		{"the Service has changed first", "Deployment", recreate, newPort, target(9090), lacks},
		{"the Service changes later", "Deployment", recreate, newPort, target(8080), lacks},
		{"no Service", "Deployment", recreate, newAccount, func(r *rollout) { r.service.Spec.Selector = nil }, ""},
		{"outside the mesh", "Deployment", recreate, newPort, func(r *rollout) { r.old.Spec.InitContainers = nil }, ""},
		{"leaving the mesh", "Deployment", recreate, template("other", 8080, ", ztmesh.dev/inject: 'false'"), nil, ""},
		{"joining the mesh", "Deployment", recreate, template("other", 8080, ", ztmesh.dev/inject: 'true'"), func(r *rollout) { r.old.Spec.InitContainers = nil }, "no Workload"},
		{"annotation", "Deployment", recreate, template("other", 8080, "}, annotations: {ztmesh.dev/rollout-check: 'false'"), nil, ""},
		{"no replicas", "Deployment", "replicas: 0, strategy: {type: Recreate}", newPort, nil, ""},
		{"default strategy", "Deployment", rolling("strategy", 1, "maxSurge: 25%, maxUnavailable: 25%"), newPort, nil, ""},
		{"no surge", "Deployment", rolling("strategy", 1, "maxSurge: 0, maxUnavailable: 25%"), newPort, nil, "covers all replicas"},
		{"no surge, two replicas", "Deployment", rolling("strategy", 2, "maxSurge: 0, maxUnavailable: 1"), newPort, nil, ""},
		{"all unavailable", "Deployment", rolling("strategy", 3, "maxSurge: 1, maxUnavailable: 100%"), newPort, nil, "covers all replicas"},
		{"one replica", "StatefulSet", rolling("updateStrategy", 1, ""), newPort, nil, "it has one replica"},
		{"two replicas", "StatefulSet", rolling("updateStrategy", 2, ""), newPort, nil, ""},
		{"partition", "StatefulSet", rolling("updateStrategy", 1, "partition: 1"), newPort, nil, ""},
		{"OnDelete", "StatefulSet", "replicas: 3, updateStrategy: {type: OnDelete}", newPort, nil, "its strategy is OnDelete"},
		{"DaemonSet", "DaemonSet", rolling("updateStrategy", 0, "maxSurge: 0, maxUnavailable: 1"), newPort, nil, "its maxSurge is 0"},
		{"DaemonSet with surge", "DaemonSet", rolling("updateStrategy", 0, "maxSurge: 10%, maxUnavailable: 0"), newPort, nil, ""},
	} {
		t.Run(c.name, func(t *testing.T) {
			r := newRollout(t)
			if r.writer.pods.store.Delete(r.next); c.change != nil {
				c.change(r)
			}
			object := func(template string) runtime.RawExtension {
				raw, err := yaml.YAMLToJSON(fmt.Appendf(nil, "spec: {%s, selector: {matchLabels: {app: web}}, template: %s}", c.strategy, template))
				if err != nil {
					t.Fatal(err)
				}
				return runtime.RawExtension{Raw: raw}
			}
			_, warnings, err := r.admitController("main", &admissionv1.AdmissionRequest{
				Kind: metav1.GroupVersionKind{Kind: c.kind}, Namespace: "shop", Name: "web", OldObject: object(same), Object: object(c.template),
			})
			if got := strings.Join(warnings, "\n"); err != nil || !strings.Contains(got, c.want) || c.want == "" && got != "" {
				t.Errorf("got the warning %q and the error %v, want the warning %q", got, err, c.want)
			}
		})
	}
}
