package kubernetes

import (
	"encoding/json"
	"fmt"
	"regexp"
	"slices"
	"strings"
	"testing"

	jsonpatch "gopkg.in/evanphx/json-patch.v4"
	admissionv1 "k8s.io/api/admission/v1"
	corev1 "k8s.io/api/core/v1"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/util/yaml"
)

// admit sends a pod of the namespace shop to the webhook, and returns the patched pod as JSON.
func (r *podRig) admit(manifest string) (patched string, warnings []string) {
	r.t.Helper()
	check := func(err error) {
		if r.t.Helper(); err != nil {
			r.t.Fatalf("inject into %s: %v", manifest, err)
		}
	}
	raw, err := yaml.ToJSON([]byte("---\n" + manifest))
	check(err)
	changes, warnings, err := r.admitPod(false)("main", &admissionv1.AdmissionRequest{Namespace: "shop", Object: runtime.RawExtension{Raw: raw}})
	check(err)
	text, _ := json.Marshal(changes)
	patch, err := jsonpatch.DecodePatch(text)
	check(err)
	raw, err = patch.Apply(raw)
	check(err)
	var p corev1.Pod
	check(json.Unmarshal(raw, &p))
	raw, _ = json.Marshal(p)
	return string(raw), warnings
}

func TestInject(t *testing.T) {
	r := newRollout(t)
	r.cfg.SidecarPullSecrets = []string{"mesh"}
	servers := &serviceObject{ObjectMeta: metav1.ObjectMeta{Namespace: "ztmesh", Name: "ztd"}}
	servers.Spec.ClusterIPs, servers.Spec.Ports = []string{"10.96.0.5"}, []corev1.ServicePort{{Name: "admin", Port: 7400}, {Name: "node", Port: 7401}}
	r.writer.services.store.Add(servers)
	r.writer.namespace, r.writer.joining = "ztmesh", &objects[secretObject]{}
	const sidecar, solver = `"name":"ztmesh"`, `acme.cert-manager.io/http01-solver: "true"`
	for _, c := range []struct{ name, metadata, spec, container, has, lacks, warning string }{
		{name: "solver", metadata: "labels: {" + solver + "}", lacks: "ztmesh"},
		{name: "solver that opts in", metadata: "labels: {" + solver + `, ztmesh.dev/inject: "true"}`, has: sidecar},
		{name: "Istio's annotation", metadata: `annotations: {sidecar.istio.io/inject: "false"}`, has: sidecar, warning: "ztmesh.dev/inject=false"},
		{name: "no pull secret", has: `"imagePullSecrets":[{"name":"mesh"}]`},
		{name: "own pull secret", spec: "imagePullSecrets: [{name: app}]", has: `"imagePullSecrets":[{"name":"app"},{"name":"mesh"}]`},
		{name: "cluster DNS", spec: "dnsPolicy: ClusterFirst", lacks: "10.96.0.5"},
		{name: "the node's DNS", spec: "dnsPolicy: Default", has: "--server=10.96.0.5:7401"},
		{name: "own DNS", spec: "dnsPolicy: None", has: "--server=10.96.0.5:7401"},
		{name: "hook", container: "lifecycle: {preStop: {httpGet: {port: 80}}}", has: `"path":"/probes/app/preStop/`, lacks: "/idle/"},
		{name: "hook on another host", container: "lifecycle: {preStop: {httpGet: {port: 80, host: lb}}}", lacks: "/probes/app"},
		{name: "unknown port name", container: "livenessProbe: {httpGet: {port: typo}}", has: `"port":"typo"`, warning: "livenessProbe of container app"},
	} {
		got, warnings := r.admit("{metadata: {" + c.metadata + "}, spec: {serviceAccountName: web, containers: [{name: app, " + c.container + "}], " + c.spec + "}}")
		if !strings.Contains(got, c.has) || c.lacks != "" && strings.Contains(got, c.lacks) {
			t.Errorf("%s: got %s, want a pod with %q and without %q", c.name, got, c.has, c.lacks)
		}
		if text := strings.Join(warnings, "\n"); !strings.Contains(text, c.warning) || c.warning == "" && text != "" {
			t.Errorf("%s: got the warnings %q, want %q", c.name, text, c.warning)
		}
	}
}

// TestInjectCopiedPod checks that a copy of an injected pod becomes the same pod as its original manifest would.
func TestInjectCopiedPod(t *testing.T) {
	r := newRollout(t)
	r.cfg.SidecarPullSecrets = []string{"mesh"}
	const manifest = `{metadata: {annotations: {ztmesh.dev/metrics-token-secret: token}}, spec: {"serviceAccountName":"web", volumes: [{name: data}],
  initContainers: [{name: helper, restartPolicy: Always, startupProbe: {grpc: {port: 9}}}],
  containers: [{name: idle}, {name: app, readinessProbe: {httpGet: {port: 80, path: /$(A)$$}},
    lifecycle: {postStart: {httpGet: {port: 80, path: /start}}, preStop: {httpGet: {port: 80, path: /stop}}}}]}}`
	rename, random := strings.NewReplacer(`"serviceAccountName":"web"`, `"serviceAccountName":"other"`), regexp.MustCompile("[A-Z2-7]{26}")
	original, _ := r.admit(manifest)
	got, _ := r.admit(rename.Replace(original))
	want, _ := r.admit(rename.Replace(manifest))
	if random.ReplaceAllString(got, "") != random.ReplaceAllString(want, "") || strings.Contains(got, "shop/web") {
		t.Errorf("got  %s\nwant %s", got, want)
	}
	if slices.ContainsFunc(random.FindAllString(original, -1), func(token string) bool { return strings.Contains(got, token) }) {
		t.Errorf("the copy has a hook token of the original: %s", got)
	}
}

func TestInjectTrustBundles(t *testing.T) {
	const trustVolume, trustDir, stateVolume = "ztmesh-trust", "/var/run/ztmesh-trust", "ztmesh-state"
	const evictableVolumes = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
	const manifest = `{metadata: {}, spec: {serviceAccountName: web, initContainers: [{name: setup}],
  containers: [{name: app, env: [{name: SSL_CERT_FILE, value: /own}], envFrom: [{prefix: AWS_, secretRef: {name: aws}}]}]}}`
	r := newRollout(t)
	if got, _ := r.admit(manifest); strings.Contains(got, trustVolume) {
		t.Errorf("a pod whose Workload has no instanceCA: got %s, want no trust bundles", got)
	}
	r.serve("[], instanceCA: {}")
	original, _ := r.admit(manifest)
	r.serve("[]")
	copied, _ := r.admit(original) // its containers still mount the volume
	for _, text := range []string{original, copied} {
		var p corev1.Pod
		if err := json.Unmarshal([]byte(text), &p); err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, c := range slices.Concat(p.Spec.InitContainers, p.Spec.Containers) {
			for _, m := range slices.DeleteFunc(c.VolumeMounts, func(m corev1.VolumeMount) bool { return m.Name != trustVolume && m.Name != stateVolume }) {
				got = append(got, fmt.Sprint(c.Name, " ", m.Name, " ", m.ReadOnly))
			}
			for _, v := range c.Env {
				if v.ValueFrom != nil && v.ValueFrom.SecretKeyRef != nil {
					v.Value = v.ValueFrom.SecretKeyRef.Name + "/" + v.ValueFrom.SecretKeyRef.Key
				}
				if v.Name == "SSL_CERT_FILE" || v.Name == "AWS_CA_BUNDLE" {
					got = append(got, c.Name+" "+v.Name+"="+strings.TrimPrefix(v.Value, trustDir))
				}
			}
		}
		want := []string{
			"ztmesh ztmesh-state false", "ztmesh ztmesh-trust false",
			"setup ztmesh-trust true", "setup SSL_CERT_FILE=/bundle.pem", "setup AWS_CA_BUNDLE=/bundle.pem",
			"app ztmesh-trust true", "app AWS_CA_BUNDLE=/bundle.pem", "app AWS_CA_BUNDLE=aws/CA_BUNDLE", "app SSL_CERT_FILE=/own",
		}
		volumes := slices.DeleteFunc(p.Spec.Volumes, func(v corev1.Volume) bool { return v.Name != trustVolume })
		if !slices.Equal(got, want) || len(volumes) != 1 || !strings.Contains(p.Annotations[evictableVolumes], trustVolume) {
			t.Errorf("got %q, want %q and one evictable volume in %s", got, want, text)
		}
	}
}
