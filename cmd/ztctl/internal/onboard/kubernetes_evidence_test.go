package onboard

import (
	"context"
	"encoding/json"
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/manifest"
)

// object returns a manifest. The last two parameters hold fields in YAML's flow style.
func object(apiVersion, kind, metadata, fields string) string {
	return fmt.Sprintf("---\n{apiVersion: %s, kind: %s, metadata: {%s}, %s}\n", apiVersion, kind, metadata, fields)
}

// clusterOf serves manifests, in which the default namespace is shop. It forbids the requests for which denies is true.
func clusterOf(t *testing.T, manifests string, denies func(Request) bool) Cluster {
	var roots []manifest.Object
	err := new(manifest.Reader).Read([]byte(manifests), func(o manifest.Object) error {
		manifest.DropRepeatedKeys(o.Node)
		roots = append(roots, o)
		return nil
	})
	if err != nil {
		t.Fatal(err)
	}
	return func(_ context.Context, r Request) ([]byte, error) {
		if r.Resource == "secrets" {
			t.Error("onboarding requested Secrets")
		}
		if denies != nil && denies(r) {
			return nil, ErrForbidden
		}
		items := []any{}
		for _, n := range roots {
			var item map[string]any
			if n.Decode(&item); item == nil {
				continue
			}
			m := item["metadata"].(map[string]any)
			if m["uid"] = "1"; m["namespace"] == nil {
				m["namespace"] = "shop"
			}
			if item["apiVersion"] == r.APIVersion && strings.ToLower(item["kind"].(string))+"s" == r.Resource &&
				(r.Namespace == "" || r.Namespace == m["namespace"]) && (r.Name == "" || r.Name == m["name"]) {
				items = append(items, item)
			}
		}
		return json.Marshal(map[string]any{"kind": "List", "items": items})
	}
}

func runLive(t *testing.T, cluster Cluster, opts Options) *Result {
	t.Helper()
	opts.Namespaces, opts.Now, opts.Until = []string{"shop"}, start, start.AddDate(0, 0, 1)
	o, err := ReadCluster(t.Context(), cluster, opts.Namespaces)
	if err == nil && opts.SplitAccounts {
		err = o.ReadAccounts(t.Context(), cluster, opts.Namespaces)
	}
	if err != nil {
		t.Fatal(err)
	}
	r, err := Kubernetes(o, opts)
	if err != nil {
		t.Fatal(err)
	}
	return r
}

func withPodMetadata(manifest, fields string) string {
	return strings.Replace(manifest, "{labels:", "{"+fields+", labels:", 1)
}

func TestMisleadingPortNames(t *testing.T) {
	const http = "ports: [{name: http, containerPort: 8080}]"
	app := func(container string) string { return deployment("app", "app", container) }
	annotated := func(annotation string) string { return withPodMetadata(app(http), "annotations: {"+annotation+"}") }
	service := func(metadata string) string {
		return object("v1", "Service", metadata, "spec: {selector: {app: app}, ports: [{port: 80, targetPort: 8080}]}")
	}
	server := func(selector string) string {
		return object("policy.linkerd.io/v1beta3", "Server", "name: s", "spec: {port: http, proxyProtocol: opaque, podSelector: {"+selector+"}}")
	}
	namespace := object("v1", "Namespace", `name: shop, annotations: {config.linkerd.io/opaque-ports: "8080"}`, "")
	for name, test := range map[string]struct{ manifests, want, note string }{
		"gossip name":    {app("ports: [{name: http-gossip, containerPort: 8080}]"), "8080/tcp", "suggests a binary protocol"},
		"gossip metrics": {app("ports: [{name: http-raft-metrics, containerPort: 8080}]"), "8080/http", ""},
		"gossip number":  {app("ports: [{name: http, containerPort: 7946}]"), "7946/tcp", "belongs to memberlist"},
		"probed number":  {app("ports: [{name: http, containerPort: 9094}], readinessProbe: {httpGet: {port: http}}"), "9094/http", ""},
		"gossip flag":    {app(http + ", args: [-memberlist.bind-port=8080]"), "8080/tcp", "-memberlist.bind-port"},
		"gossip Service": {app(http) + service("name: gossip-ring"), "8080/tcp", "Service gossip-ring"},
		"also UDP":       {app("ports: [{name: http, containerPort: 8080}, {protocol: UDP, containerPort: 8080}]"), "8080/tcp", "also a UDP port"},

		"opaque range":     {annotated(`config.linkerd.io/opaque-ports: "25, 8000-8100"`), "8080/server-first", "opaque-ports lists it"},
		"opaque name":      {annotated(`config.linkerd.io/opaque-ports: http`), "8080/server-first", "opaque-ports lists it"},
		"other ports":      {annotated(`config.linkerd.io/opaque-ports: "808,-,x-9000,8081-9000,"`), "8080/http", ""},
		"opaque namespace": {app(http) + namespace, "8080/server-first", "opaque-ports lists it"},
		"pod overrides":    {annotated(`config.linkerd.io/opaque-ports: "25"`) + namespace, "8080/http", ""},
		"opaque and probe": {app(http+", readinessProbe: {httpGet: {port: http}}") + namespace, "8080/tcp", "opaque-ports lists it"},
		"opaque Service":   {app(http) + service(`name: app, annotations: {config.linkerd.io/opaque-ports: "80"}`), "8080/server-first", "of Service app"},
		"Server":           {app(http) + server("matchLabels: {app: app}"), "8080/server-first", "Server s"},
		"other Server":     {app(http) + server("matchExpressions: [{key: app, operator: NotIn, values: [app]}]"), "8080/http", ""},
		"Linkerd skips":    {annotated(`config.linkerd.io/skip-inbound-ports: "8080"`), "8080/server-first", "does not bypass"},
		"Istio excludes":   {annotated(`traffic.sidecar.istio.io/excludeInboundPorts: "8080"`), "8080/server-first", "does not bypass"},
		"Istio omits":      {annotated(`traffic.sidecar.istio.io/includeInboundPorts: "80"`), "8080/server-first", "omits it"},
		"Istio includes":   {annotated(`traffic.sidecar.istio.io/includeInboundPorts: "*"`), "8080/http", ""},
		"Istio opt-out":    {annotated(`sidecar.istio.io/inject: "false"`), "8080/http", "does not honor"},
		"Consul excludes":  {annotated(`consul.hashicorp.com/transparent-proxy-exclude-inbound-ports: "8080"`), "8080/server-first", "does not bypass"},
		"Consul protocol":  {app(http) + service("name: app") + object("consul.hashicorp.com/v1alpha1", "ServiceDefaults", "name: app", "spec: {protocol: tcp}"), "8080/tcp", "ServiceDefaults"},
		"Kuma excludes":    {annotated(`traffic.kuma.io/exclude-inbound-ports: "8080"`), "8080/server-first", "does not bypass"},
		"Kuma tcp":         {app(http) + service("name: app, annotations: {80.service.kuma.io/protocol: tcp}"), "8080/tcp", "Kuma"},
		"Kuma http":        {app("image: a") + service("name: app, annotations: {80.service.kuma.io/protocol: http, 81.service.kuma.io/protocol: grpc}"), "8080/http", ""},
	} {
		t.Run(name, func(t *testing.T) {
			r := run(t, test.manifests, Options{})
			equal(t, "ports", ports(r), []string{"app " + test.want, "default"})
			wantNotes(t, r, test.note)
		})
	}
}

func TestAPIServerCallbacks(t *testing.T) {
	app := deployment("app", "app", "ports: [{name: http, containerPort: 8080}]") + serviceFor("app", "ports: [{port: 81, targetPort: http}]")
	const admission, to = "admissionregistration.k8s.io/v1", "{service: {namespace: shop, name: app, port: 81}}"
	for purpose, manifest := range map[string]string{
		"admission webhook v":     object(admission, "ValidatingWebhookConfiguration", "name: c", "webhooks: [{name: v, clientConfig: "+to+"}]"),
		"admission webhook m":     object(admission, "MutatingWebhookConfiguration", "name: c", `webhooks: [{name: m, clientConfig: {url: "https://app.shop.svc:81/m"}}]`),
		"APIService a":            object("apiregistration.k8s.io/v1", "APIService", "name: a", "spec: "+to),
		"conversion webhook of c": object("apiextensions.k8s.io/v1", "CustomResourceDefinition", "name: c", "spec: {conversion: {webhook: {clientConfig: "+to+"}}}"),
	} {
		for _, r := range []*Result{run(t, app+manifest, Options{}), runLive(t, clusterOf(t, app+manifest, nil), Options{})} {
			equal(t, purpose, ports(r), []string{"app 8080/tcp", "default"})
			wantNotes(t, r, "warning: the Kubernetes API server calls port 8080 of Deployment shop/app for the "+purpose)
		}
		equal(t, "warning for another namespace", hasNote(run(t, app+strings.ReplaceAll(manifest, "shop", "bank"), Options{}), "API server"), false)
		wantNotes(t, run(t, deployment("app", "app", "image: a")+manifest, Options{}), "the input lacks that port")
	}
	wantNotes(t, runLive(t, clusterOf(t, app, func(r Request) bool { return r.Resource == "apiservices" }), Options{}), "cannot list apiservices")
}

func TestSolverPodsAreIgnored(t *testing.T) {
	const label = `{acme.cert-manager.io/http01-solver: "true"}`
	r := run(t, deployment("web", "", "image: web")+object("v1", "Pod", "name: solver, labels: "+label, "spec: {containers: [{ports: [{containerPort: 8089}]}]}")+
		object("v1", "Service", "name: solver", "spec: {selector: "+label+", ports: [{port: 8089}]}"), Options{})
	equal(t, "ports", ports(r), []string{"default"})
	equal(t, "a note mentions the solver", hasNote(r, "solver"), false)
}
