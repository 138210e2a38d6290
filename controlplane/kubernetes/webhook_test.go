package kubernetes

import (
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	admissionv1 "k8s.io/api/admission/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/unchecked"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

func TestOwnershipWarning(t *testing.T) {
	r := newPodRig(t)
	r.storeMesh(`{name: main, owns: [shop, "team-*"]}, {name: east, owns: [bank]}`)
	for namespace, want := range map[string]string{"shop": "", "team-a": "", "traefik": "add traefik to", "bank": "cluster east"} {
		_, warnings, err := r.admitDocument("main", &admissionv1.AdmissionRequest{Namespace: namespace, Object: runtime.RawExtension{
			Raw: []byte(`{"apiVersion": "ztmesh.dev/v1alpha1", "kind": "Workload", "metadata": {"namespace": "` + namespace + `", "name": "web"}, "spec": {}}`),
		}})
		if err != nil || (warnings == nil) != (want == "") || !strings.Contains(strings.Join(warnings, "\n"), want) {
			t.Errorf("a Workload in %s: got the warnings %q and the error %v, want %q", namespace, warnings, err, want)
		}
	}
}

// TestUncheckedOutput applies what "ztctl onboard" generates without reading the cluster.
func TestUncheckedOutput(t *testing.T) {
	const open, renewed, learned = `"methods": ["GET", "POST"]`, `"methods": ["GET", "POST", "PUT"]`, `"methods": ["GET"]`
	grant := func(to, mark string) []byte {
		annotations, _ := json.Marshal(map[string]string{unchecked.Annotation: mark})
		return fmt.Appendf(nil, `{"apiVersion": "ztmesh.dev/v1alpha1", "kind": "Grant", "metadata": {"namespace": "shop", "name": "g", "annotations": %s},
			"spec": {"from": {"workloads": ["web"]}, "to": {"services": ["orders"], %s}}}`, annotations, to)
	}
	mark := func(to string) string {
		_, d, err := reviewed("main", grant(to, ""))
		if err != nil {
			t.Fatal(err)
		}
		return unchecked.Mark(d).Metadata.Annotations[unchecked.Annotation]
	}
	r, output := newPodRig(t), grant(open, mark(open))
	for name, tt := range map[string]struct {
		old, next []byte
		rejected  bool
	}{
		"a new object":                     {nil, output, false},
		"the same spec":                    {grant(open, ""), output, false},
		"newer output":                     {output, grant(renewed, mark(renewed)), false},
		"a suggestion":                     {output, grant(learned, ""), false},
		"an edit that keeps the mark":      {output, grant(learned, mark(open)), false},
		"over learned policy":              {grant(learned, ""), output, true},
		"over an edit":                     {grant(learned, mark(open)), output, true},
		"merged with the fields of others": {grant(learned, ""), grant(renewed, mark(open)), true},
	} {
		_, _, err := r.admitDocument("main", &admissionv1.AdmissionRequest{
			Namespace: "shop", Object: runtime.RawExtension{Raw: tt.next}, OldObject: runtime.RawExtension{Raw: tt.old},
		})
		if (err != nil) != tt.rejected || err != nil && !strings.Contains(err.Error(), "would overwrite") {
			t.Errorf("%s: got the error %v, want a rejection: %v", name, err, tt.rejected)
		}
	}
}

// TestUncheckedOutputReopens creates temporary documents again after a learned Grant has replaced them.
func TestUncheckedOutputReopens(t *testing.T) {
	r := newPodRig(t)
	r.store([]*ztv1.File{{Content: []byte(`{apiVersion: ztmesh.dev/v1alpha1, kind: Grant, metadata: {namespace: shop, name: learned},
  spec: {from: {workloads: [web]}, to: {services: [shop/orders], ports: [http]}}}`)}})
	const until = `"until": "2099-01-01T00:00:00Z", "reason": "onboarding", `
	const grant, exception = until + `"from": {"anyWorkload": true}, "to": `, until + `"finding": "plaintext", "owner": "shop", "peers": ["10.0.0.0/8"], "subject": `
	for _, tt := range []struct {
		kind, spec string
		reopens    bool
	}{
		{"Grant", grant + `{"services": ["orders"], "ports": ["http"]}`, true},
		{"Grant", grant + `{"services": ["orders"]}`, true},
		{"Grant", grant + `{"services": ["orders"], "ports": ["admin"]}`, false},
		{"Grant", grant + `{"services": ["cart"], "ports": ["http"]}`, false},
		{"Exception", exception + `"orders:http"`, true},
		{"Exception", exception + `"orders:admin"`, false},
	} {
		object := func(mark string) []byte {
			return fmt.Appendf(nil, `{"apiVersion": "ztmesh.dev/v1alpha1", "kind": %q, "spec": {%s}, "metadata": {"namespace": "shop", "name": "open",
				"labels": {%q: %q}, "annotations": {%q: %q}}}`, tt.kind, tt.spec, spec.TemporaryLabel, spec.TemporaryValue, unchecked.Annotation, mark)
		}
		_, d, err := reviewed("main", object(""))
		if err != nil {
			t.Fatal(err)
		}
		for _, mark := range []string{"", unchecked.Mark(d).Metadata.Annotations[unchecked.Annotation]} {
			_, _, err := r.admitDocument("main", &admissionv1.AdmissionRequest{Namespace: "shop", Object: runtime.RawExtension{Raw: object(mark)}})
			if want := tt.reopens && mark != ""; (err != nil) != want {
				t.Errorf("%s with the mark %q: got the error %v, want a rejection: %t", tt.spec, mark, err, want)
			}
		}
	}
}

func TestTrustWarning(t *testing.T) {
	r := newPodRig(t)
	r.storeMesh(`{name: main, owns: [shop]}`)
	workload := func(spec string) runtime.RawExtension {
		return runtime.RawExtension{Raw: []byte(`{"apiVersion": "ztmesh.dev/v1alpha1", "kind": "Workload", "metadata": {"namespace": "shop", "name": "web"}, "spec": ` + spec + `}`)}
	}
	without, with := workload(`{}`), workload(`{"instanceCA": {}}`)
	for name, tt := range map[string]struct {
		old, next runtime.RawExtension
		warns     bool
	}{"created": {next: with, warns: true}, "added": {without, with, true}, "kept": {with, with, false}, "removed": {with, without, false}} {
		_, warnings, err := r.admitDocument("main", &admissionv1.AdmissionRequest{Namespace: "shop", Object: tt.next, OldObject: tt.old})
		if err != nil || strings.Contains(strings.Join(warnings, "\n"), "additionalRoots") != tt.warns {
			t.Errorf("%s: got the warnings %q and the error %v, want a warning: %v", name, warnings, err, tt.warns)
		}
	}
}
