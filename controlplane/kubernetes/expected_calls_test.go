package kubernetes

import (
	"encoding/json"
	"fmt"
	"net/http"
	"net/http/httptest"
	"path"
	"slices"
	"strconv"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/rest"

	"github.com/ztmesh/ztmesh/controlplane/internal/inject"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/pinnedtext"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const surveyedObjects = `
cronjobs:
- {metadata: {namespace: shop, name: ran}, status: {lastSuccessfulTime: 2030-01-01T02:00:09Z}}
- {metadata: {namespace: shop, name: before-injection}, status: {lastSuccessfulTime: 2030-01-01T02:00:09Z}}
- {metadata: {namespace: shop, name: failed}}
- {metadata: {namespace: shop, name: no-history}, status: {lastSuccessfulTime: 2030-01-01T03:00:00Z}}
- {metadata: {namespace: shop, name: opted-out}, spec: {jobTemplate: {spec: {template: {metadata: {labels: {ztmesh.dev/inject: "false"}}}}}}}
- {metadata: {namespace: shop, name: no-workload}, spec: {jobTemplate: {spec: {template: {spec: {serviceAccountName: other}}}}}}
- {metadata: {namespace: ops, name: backup}, spec: {jobTemplate: {spec: {template: {spec: {containers: [{env: [{value: "db.shop.svc.cluster.local:5432"}]}]}}}}}}
- {metadata: {namespace: ops, name: unrelated}, spec: {jobTemplate: {spec: {template: {spec: {containers: [{args: [www.shop.example]}]}}}}}}
- {metadata: {namespace: shop, name: renamed}, status: {lastSuccessfulTime: 2030-01-01T02:00:09Z}}
jobs:
- {metadata: {namespace: shop, name: d, ownerReferences: [{kind: CronJob, name: renamed}]}}
- {metadata: {namespace: shop, name: a, ownerReferences: [{kind: CronJob, name: ran}]}}
- {metadata: {namespace: shop, name: b, ownerReferences: [{kind: CronJob, name: before-injection}]}}
- {metadata: {namespace: shop, name: c, ownerReferences: [{kind: CronJob, name: failed}]}}
pods:
- metadata: {namespace: shop, creationTimestamp: 2030-01-01T01:00:00Z, ownerReferences: [{kind: Job, name: a}]}
  spec: &injected {initContainers: [{name: ` + inject.SidecarName + `}]}
  status: &succeeded {containerStatuses: [{state: {terminated: {exitCode: 0, finishedAt: 2030-01-01T02:00:00Z}}}]}
- {metadata: {namespace: shop, ownerReferences: [{kind: Job, name: b}]}, status: *succeeded}
- {metadata: {namespace: shop, ownerReferences: [{kind: Job, name: d}]}, spec: {<<: *injected, serviceAccountName: old}, status: *succeeded}
- metadata: {namespace: shop, creationTimestamp: 2030-01-01T01:30:00Z, ownerReferences: [{kind: Job, name: c}]}
  spec: *injected
  status: {containerStatuses: [{state: {terminated: {exitCode: 1, finishedAt: 2030-01-01T02:00:00Z}}}]}
- {metadata: {namespace: shop, annotations: {prometheus.io/scrape: "false", prometheus.io/port: "8443"}}}
deployments:
- metadata: {namespace: shop}
  spec:
    template:
      metadata: {creationTimestamp: null, labels: {app: web}, annotations: {prometheus.io/scrape: "true", prometheus.io/port: "9090"}}
      spec: {containers: [{ports: [{name: tls, containerPort: 8443}, {name: stats, containerPort: 9090}]}]}
services:
- metadata: {namespace: shop, name: web, labels: {team: a}, annotations: {prometheus.io/port: "9090", prometheus.io/path: /service}}
  spec: {selector: {app: web}, ports: [{name: https, port: 443, targetPort: tls}, {name: m, port: 90, targetPort: 9090}]}
mutatingwebhookconfigurations: [{metadata: {name: elsewhere}, webhooks: [{clientConfig: {service: {namespace: ops, name: web}}}, {clientConfig: {url: x}}]}]
validatingwebhookconfigurations: [{metadata: {name: check}, webhooks: [{clientConfig: &client {service: {namespace: shop, name: web}}}]}]
apiservices: [{metadata: {name: local}, spec: {service: null}}, {metadata: {name: v1.shop}, spec: *client}]
customresourcedefinitions: [{metadata: {name: carts}, spec: {conversion: {webhook: {clientConfig: {url: "https://web.shop.svc/convert"}}}}}]
servicemonitors:
- {metadata: {namespace: ops, name: all}, spec: {namespaceSelector: {any: true}, selector: {matchLabels: {team: a}}, endpoints: [{port: m}]}}
- {metadata: {namespace: ops, name: own}, spec: {endpoints: [{port: https}]}}
podmonitors: [{metadata: {namespace: shop, name: pods}, spec: {podMetricsEndpoints: [{port: stats, path: /pod}]}}]
`

// surveyedCluster returns a cluster that serves surveyedObjects, one per page, or else an error status for a resource.
func surveyedCluster(t *testing.T, failures map[string]int) *Clusters {
	var stored map[string][]any
	if err := yaml.Unmarshal([]byte(surveyedObjects), &stored); err != nil {
		t.Fatal(err)
	}
	server := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, req *http.Request) {
		name := path.Base(req.URL.Path)
		if failures[name] != 0 {
			w.WriteHeader(failures[name])
			return
		}
		i, _ := strconv.Atoi(req.FormValue("continue"))
		items, meta := stored[name][i:], map[string]any{"labels": map[string]string{"ztmesh.dev/inject": fmt.Sprint(name == "shop")}}
		if len(items) > 1 {
			items, meta["continue"] = items[:1], strconv.Itoa(i+1)
		}
		json.NewEncoder(w).Encode(map[string]any{"metadata": meta, "items": items})
	}))
	t.Cleanup(server.Close)
	api, err := rest.UnversionedRESTClientFor(dynamic.ConfigFor(&rest.Config{Host: server.URL, QPS: -1}))
	if err != nil {
		t.Fatal(err)
	}
	return &Clusters{byName: map[string]*cluster{"main": {documents: group{discovery: api}}}}
}

func TestExpectedCalls(t *testing.T) {
	t.Parallel()
	docs, problems := spec.Parse([]spec.File{{Name: "spec.yaml", Content: []byte(`{apiVersion: ztmesh.dev/v1alpha1, kind: Workload,
  metadata: {namespace: shop, name: web}, spec: {attest: {kubernetes: {cluster: main, serviceAccount: default}},
  serves: [{name: hook, port: 8443, protocol: tcp}, {name: metrics, port: 9090, protocol: http}]}}`)}})
	if err := problems.Err(); err != nil {
		t.Fatal(err)
	}
	v := view.New("shop.example").With(docs, nil)
	read := func(all *Clusters, visible ...string) (lines []string) {
		resp := all.ExpectedCalls(t.Context(), v, "shop", func(ns ...string) bool { return slices.Contains(visible, ns[0]) })
		// Released clients derive the field from the messages.
		if want := pinnedtext.RequestFailed(&ztv1.ListExpectedCallsResponse{Unread: resp.Unread}); resp.RequestFailed == nil || *resp.RequestFailed != want {
			t.Errorf("got %v, want request_failed to be %t", resp, want)
		}
		for _, job := range resp.CronJobs {
			line := fmt.Sprintf("%s as %q calls %s", job.Name, job.Workload, job.Calls)
			for _, run := range job.Runs {
				line += run.Finished.AsTime().Format(" 15:04")
			}
			lines = append(lines, line)
		}
		for _, c := range slices.Concat(resp.Webhooks, resp.Scrapes) {
			lines = append(lines, c.Port+c.Path+" "+c.Source)
		}
		for workload, since := range resp.MeshedSince {
			lines = append(lines, workload+since.AsTime().Format(" since 15:04"))
		}
		return append(lines, resp.Unread...)
	}
	all := surveyedCluster(t, nil)
	want := []string{
		`ops/backup as "" calls [shop]`,
		`shop/before-injection as "shop/web" calls [shop]`,
		`shop/failed as "shop/web" calls [shop]`,
		`shop/no-history as "shop/web" calls [shop] 03:00`,
		`shop/opted-out as "" calls [shop]`,
		`shop/ran as "shop/web" calls [shop] 02:00`,
		`shop/renamed as "shop/web" calls [shop]`,
		"hook APIService v1.shop", "hook CustomResourceDefinition carts", "hook ValidatingWebhookConfiguration check",
		"metrics/pod PodMonitor shop/pods", "metrics/metrics ServiceMonitor ops/all",
		"metrics/metrics prometheus.io annotations", "metrics/service prometheus.io annotations",
		"shop/web since 01:00",
	}
	if diff := cmp.Diff(want, read(all, "shop", "ops")); diff != "" {
		t.Errorf("an admin's result (-want +got):\n%s", diff)
	}
	if got := read(all, "shop"); len(got) != len(want)-1 || strings.Contains(fmt.Sprint(got), "ops") {
		t.Errorf("the editor of shop got %q, want everything but the names in ops", got)
	}
	if got := read(all, "ops"); got != nil {
		t.Errorf("the editor of ops got %q, want nothing", got)
	}
	got := read(surveyedCluster(t, map[string]int{"apiservices": http.StatusForbidden, "podmonitors": http.StatusNotFound}), "shop", "ops")
	if len(got) != len(want)-1 || !strings.Contains(got[len(got)-1], "may not read apiservices") {
		t.Errorf("with a forbidden and a missing resource, got %q, want the other calls and one problem", got)
	}
	if got := read(surveyedCluster(t, map[string]int{"apiservices": http.StatusBadGateway}), "shop"); !strings.Contains(got[len(got)-1], "cannot read") {
		t.Errorf("with a failing API server, got %q, want a problem that ztctl recognizes as transient", got)
	}
	if got := read(&Clusters{}, "shop"); len(got) != 1 || !strings.Contains(got[0], "no access to the API of cluster main") {
		t.Errorf("without access to the cluster, got %q, want one problem", got)
	}
}
