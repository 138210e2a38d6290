package kubernetes

import (
	"encoding/json"
	"fmt"
	"slices"
	"strings"
	"testing"

	corev1 "k8s.io/api/core/v1"
)

func TestInjectTrustBundles(t *testing.T) {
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
