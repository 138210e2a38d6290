package importer_test

import (
	"errors"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"

	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestHiddenPolicies checks that an import fails if a second file may hide a policy.
func TestHiddenPolicies(t *testing.T) {
	const terraform = "cannot evaluate Terraform files"
	for _, test := range []struct{ name, content, want string }{
		{"main.tf", "locals {}", `policies: main.tf (apply the Terraform configuration, export the policies with "kubectl get authorizationpolicies`},
		{"main.tf.json", `{"locals": {}}`, terraform},
		{"stdin", "# closed\r\nresource \"kubernetes_manifest\" \"deny\" {\r\n}\r\n", terraform},
		{"stdin", `{"resource": {"kubernetes_manifest": {}}}`, terraform},
		{"state.json", `{"terraform_version": "1.9.0", "resources": []}`, terraform},
		{"root.yaml", "", "root.yaml:1: the file is empty (if an export failed"},
		{"root.yaml", "\ufeff\r\n---\n", "the file is empty"},
		{"root.json", "{}", "the file is empty"},
		{"root.json", "[]", "the list has no items"},
		{"root.yaml", pods + "---\n{apiVersion: v1, kind: List, items: []}", "root.yaml:6: the list has no items"},
		{"root.yaml", "{apiVersion: v1, kind: Status, message: forbidden}", "an error from the Kubernetes API: forbidden"},
		{"root.yaml", "{apiVersion: v1, kind: List, metadata: {continue: x}, items: [{apiVersion: v1, kind: Secret}]}", "only one page"},
		{"f", resource("security.istio.io/v2", "AuthorizationPolicy", "a", ""), `unknown version "v2" in apiVersion (use security.istio.io/v1)`},
		{"f", security("AuthorizationPolicy", `a, namespace: "${NAMESPACE}"`, ""), `namespace contains the template variable "${NAMESPACE}"`},
		{"f", security("AuthorizationPolicy", "a", `selector: {matchLabels: {app: "{{ .Values.name }}"}}`), "app contains the template variable"},
		{"f", deployment("x", "x", `app: "$(APP)"`), "app contains the template variable"},
		{"f", "apiVersion: v1\nkind: Service\nmetadata:\n  name: #@ data.values.name\n", "f:4: the file is a ytt template"},
	} {
		files := []spec.File{{Name: "good", Content: []byte(allow(fromWeb))}, {Name: test.name, Content: []byte(test.content)}}
		_, err := importer.Import(importer.Istio, files, importer.Options{})
		if mistakes := (importer.Mistakes{}); !errors.As(err, &mistakes) || !strings.Contains(err.Error(), test.want) {
			t.Errorf("%s\ngot %v, want %q", test.content, err, test.want)
		}
	}
}

func TestSkippedObjects(t *testing.T) {
	var cases []importCase
	for more, want := range map[string]string{
		resource("policy.linkerd.io/v1beta3", "Server", "a", "") + resource("policy.linkerd.io/v1beta3", "Server", "b", ""): "assumed: policy.linkerd.io/v1beta3 Server (2 objects) neither",

		resource("app/v1", "Deployment", "a", ""):                           "assumed: app/v1 Deployment (1 object) neither",
		resource("apps/v1", "Deployment", "a", "replicas: 2"):               "assumed: Deployment default/a does not change",
		resource("networking.istio.io/v1", "VirtualService", "a", ""):       "differs: the spec has no equivalent of networking.istio.io/v1 VirtualService",
		resource("v1", "Service", "a", "externalName: db.example"):          "only another name for db.example",
		resource("v1", "ConfigMap", "a", `x: "a: b\nkind: NetworkPolicy"`):  "assumed: this embedded policy denies only",
		resource("v1", "ConfigMap", "a", `x: "resource \"a\" \"b\" {\n}"`):  "do not affect access: ConfigMap (1)",
		resource("v1", "Service", "a", "selector: {app: api, other: none}"): "do not affect access: Service without imported pods (1)",
		"---\nreplicas: 2\n": "does not read documents without a kind",
	} {
		cases = append(cases, importCase{name: want, files: allow(fromWeb) + pods + more, grants: []string{web}, output: want})
	}
	runCases(t, cases)
}

func TestOrderOfNotes(t *testing.T) {
	files := []spec.File{
		{Name: "a", Content: []byte(allow(fromWeb+", to: [{operation: {paths: [/a*]}}]") + deployment("api", "api", "app: api") + deployment("web", "web", ""))},
		{Name: "b", Content: []byte("# nothing\n")},
	}
	r, err := importer.Import(importer.Istio, files, importer.Options{Unread: []string{"c"}})
	if err != nil {
		t.Fatal(err)
	}
	var got []string
	for _, n := range r.Notes {
		got = append(got, n.File+" "+string(n.Effect))
	}
	if diff := cmp.Diff([]string{"b assumed", "c assumed", "a left out", "a narrowed", "a assumed", "a differs"}, slices.Compact(got)); diff != "" {
		t.Errorf("(-want +got):\n%s", diff)
	}
}
