package kubernetes

import (
	"strings"
	"testing"

	admissionv1 "k8s.io/api/admission/v1"
	"k8s.io/apimachinery/pkg/runtime"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestGatewayService checks that the Service of a gateway stays outside the mesh, and that a wrong port is reported.
func TestGatewayService(t *testing.T) {
	c := newShop(t)
	c.declare("EdgeGateway", "shop", "door", "{listeners: [{host: shop.example, port: 8443, acme: true}], acme: {directory: 'https://ca.example'}}")
	c.members["1"].instance.Workload, c.members["2"].instance.Workload = "shop/door", "shop/door"
	for target, want := range map[int]string{8443: "", 80: "", 443: "targets port 443, on which EdgeGateway shop/door does not listen"} {
		if got := c.describe(clusterIP, sliceController, map[int]string{target: ready(meshedA, meshedB)}); got != "outside" {
			t.Errorf("target %d: the Service is recorded as %q", target, got)
		}
		_, problems := c.meshServices(c.st, c.v, c.members)
		if got := strings.Join(texts(problems), "\n"); len(problems) > 1 || (got == "") != (want == "") || !strings.Contains(got, want) {
			t.Errorf("target %d: got the problems %q, want %q", target, problems, want)
		}
	}
}

// TestAdmitEdgeDocuments checks the webhook's verdict on routes and on grants for gateways.
func TestAdmitEdgeDocuments(t *testing.T) {
	const grant = `"from": {"gateways": ["edge/public"], "users": {"provider": "corp", "subjects": ["ada"]}}, "to": {"services": ["db"]}`
	const route = `"gateways": ["edge/public"], "hosts": ["shop.example"], "rules": `
	for _, c := range []struct{ kind, spec, want string }{
		{"EdgeRoute", route + `[{"to": [{"service": "web"}]}]`, ""},
		{"EdgeRoute", route + `[{"paths": ["/a"]}]`, "spec.rules[0]"},
		{"Grant", grant + `, "onRequest": {"approvers": {"provider": "corp", "subjects": ["bob"]}}`, ""},
		{"Grant", grant + `, "until": "2099-01-01T00:00:00Z", "approval": {"grant": "dba", "request": "r1"}`, "only the servers can create a grant with an approval"},
	} {
		// The annotation is the one with which the servers mark the grants that they create.
		object := `{"apiVersion": "ztmesh.dev/v1alpha1", "kind": "` + c.kind + `", "metadata": {"namespace": "shop", "name": "x", ` +
			`"annotations": {"` + spec.OperatorAnnotation + `": "` + spec.OperatorValue + `"}}, "spec": {` + c.spec + `}}`
		_, _, err := newPodRig(t).admitDocument("main", &admissionv1.AdmissionRequest{Object: runtime.RawExtension{Raw: []byte(object)}})
		if (err == nil) != (c.want == "") || err != nil && !strings.Contains(err.Error(), c.want) {
			t.Errorf("%s {%s}: got %v, want %q", c.kind, c.spec, err, c.want)
		}
	}
}
