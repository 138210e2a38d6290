package importer_test

import (
	"fmt"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/importer"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

func TestCalleesWithoutSidecars(t *testing.T) {
	const (
		anyone = "anyWorkload: true -> [api]"
		lost   = "left out: calls to default/api that the policies do not allow but that work in Istio"
	)
	closed, wide := security("AuthorizationPolicy", "nothing, namespace: istio-system", ""), importer.Options{DefaultAllow: true}
	annotated := func(annotation string) string {
		return strings.Replace(deployment("api", "api", "app: api"), "metadata: {labels:", "metadata: {annotations: {"+annotation+"}, labels:", 1)
	}
	out := annotated("sidecar.istio.io/inject: 'false'")
	namespaces := resource("v1", "Namespace", "default", "") + resource("v1", "Namespace", "shop, labels: {istio-injection: enabled}", "")
	runCases(t, []importCase{
		{name: "opted out", files: closed + out, note: lost},
		{name: "its policies still name the callers", files: allow(fromWeb) + out + deployment("web", "web", ""), grants: []string{web}, note: lost},
		{name: "allowed by default", files: closed + out, options: wide, grants: []string{anyone}, note: "that select default/api deny nothing"},
		{name: "an inferred absence widens nothing", files: closed + namespaces + annotated(""), options: wide, note: lost},
		{name: "an excluded port", files: closed + annotated("traffic.sidecar.istio.io/excludeInboundPorts: '81, 80'"), options: wide, grants: []string{anyone}},
		{name: "another excluded port", files: closed + annotated("traffic.sidecar.istio.io/excludeInboundPorts: '8080'"), options: wide},
		{name: "a port that is not included", files: closed + annotated("traffic.sidecar.istio.io/includeInboundPorts: '81'"), note: "port 80 bypasses the sidecar"},
		{
			name: "Consul", product: importer.Consul, note: "that work in Consul", grants: []string{web},
			files: intentions("api", "{name: web, action: allow}") + annotated("consul.hashicorp.com/connect-inject: 'false'"),
		},
	})
}

func TestControllerLabels(t *testing.T) {
	const template = "template: {spec: {serviceAccountName: report}}"
	job, set := resource("batch/v1", "Job", "report", template), resource("apps/v1", "StatefulSet", "report", template)
	cron := resource("batch/v1", "CronJob", "report", "jobTemplate: {spec: {"+template+"}}")
	from := func(selector string) string {
		return pods + network("in", "podSelector: {matchLabels: {app: api}}, ingress: [{from: [{podSelector: {"+selector+"}}]}]")
	}
	report, others := []string{"workloads: [report] -> [api]"}, []string{"workloads: [api, web] -> [api]"}
	cases := []importCase{
		{name: "the name of a Job", files: job + from("matchLabels: {job-name: report}"), grants: report},
		{name: "another Job", files: job + from("matchLabels: {batch.kubernetes.io/job-name: other}")},
		{name: "any Job", files: cron + from("matchExpressions: [{key: job-name, operator: Exists}]"), grants: report},
		{name: "no Job", files: cron + from("matchExpressions: [{key: job-name, operator: DoesNotExist}]"), grants: others},
		{name: "one run of a CronJob", files: cron + from("matchLabels: {job-name: report-1}"), note: "matches the pods of CronJob default/report"},
		{name: "all but one pod", files: set + from("matchExpressions: [{key: statefulset.kubernetes.io/pod-name, operator: NotIn, values: [report-0]}]"), grants: others},
		{
			name: "a pod of another StatefulSet", grants: []string{"workloads: [api, report, web] -> [api]"},
			files: set + from("matchExpressions: [{key: statefulset.kubernetes.io/pod-name, operator: NotIn, values: [db-0]}]"),
		},
	}
	for i := range cases {
		cases[i].product = importer.NetworkPolicy
	}
	runCases(t, cases)
}

func TestServerFirst(t *testing.T) {
	api := func(port string) string {
		return strings.Replace(deployment("api", "api", "app: api"), "name: http, containerPort: 80", port, 1)
	}
	const first = "serverFirst: true"
	runCases(t, []importCase{
		{name: "by number", files: allow(fromWeb) + api("name: client, containerPort: 4222"), grants: []string{web}, output: first},
		{name: "by name", files: allow(fromWeb) + api("name: tcp-smtp, containerPort: 9025"), grants: []string{web}, output: first},
		{
			name: "by the port of a Service", grants: []string{web}, output: first,
			files: allow(fromWeb) + api("containerPort: 9306") + resource("v1", "Service", "api", "selector: {app: api}, ports: [{port: 3306, targetPort: 9306}]"),
		},
		{name: "despite an HTTP rule", files: allow(fromWeb+", to: [{operation: {methods: [GET]}}]") + api("containerPort: 4222"), output: first, note: "the port's protocol is TCP"},
		{name: "declared as HTTP", files: allow(fromWeb) + api("name: http, containerPort: 2222"), grants: []string{web}, output: "protocol: http"},
		{name: "unknown", files: allow(fromWeb) + api("containerPort: 7000"), grants: []string{web}, note: "sends data first on these TCP ports: default/api:7000"},
	})
}

func TestServiceNames(t *testing.T) {
	service := func(name, selector string) string { return resource("v1", "Service", name, "selector: {"+selector+"}") }
	two := allow(fromWeb) + deployment("api", "api", "app: api, tier: a") + deployment("web", "web", "tier: a")
	runCases(t, []importCase{
		{name: "one workload", files: two + service("orders", "app: api"), grants: []string{web}, output: "name: orders\nspec:\n  workloads: [api]\n"},
		{name: "two workloads", files: two + service("all", "tier: a"), grants: []string{web}, output: "name: all\nspec:\n  workloads: [api, web]\n"},
		{name: "the name of another workload", files: two + service("web", "app: api"), grants: []string{web}, note: "a Workload has that name"},
		{
			name: "conflicting ports", grants: []string{web}, note: "the spec has no Service default/all",
			files: strings.Replace(two, "containerPort: 80", "containerPort: 81", 1) + service("all", "tier: a"),
		},
	})
}

func TestWildcardIntentions(t *testing.T) {
	const all = `{"Kind": "service-intentions", "Name": "*", "Sources": [{"Name": "web", "Action": "allow"}]}` + "\n"
	self := "workloads: [web] -> [web]"
	cases := []importCase{
		{name: "a sidecar", files: all + `{"service": {"name": "api", "port": 80, "connect": {"sidecar_service": {}}}}`, grants: []string{web, self}},
		{name: "a proxy", files: all + `{"service": {"name": "p", "kind": "connect-proxy", "proxy": {"destination_service_name": "api"}}}`, grants: []string{web, self}},
		{name: "defaults", files: all + `{"Kind": "service-defaults", "Name": "api"}`, grants: []string{web, self}},
		{
			name: "an upstream", grants: []string{web, self}, note: "the input names every service",
			files: all + `{"service": {"name": "web", "connect": {"sidecar_service": {"proxy": {"upstreams": [{"destination_name": "api"}]}}}}}`,
		},
		{name: "no proxy", files: all + `{"service": {"name": "api", "port": 80}}`, grants: []string{self}, note: "left out: calls to and from the service api"},
	}
	for i := range cases {
		cases[i].product = importer.Consul
	}
	runCases(t, cases)
}

// BenchmarkImport imports chains of workloads in which each workload has a policy for the previous workload.
func BenchmarkImport(b *testing.B) {
	for product, policy := range map[string]func(from, to string) string{
		importer.NetworkPolicy: func(from, to string) string {
			return network(to, "podSelector: {matchLabels: {app: "+to+"}}, ingress: [{from: [{podSelector: {matchLabels: {app: "+from+"}}}]}]")
		},
		importer.Istio: func(from, to string) string {
			return security("AuthorizationPolicy", to, "selector: {matchLabels: {app: "+to+"}}, rules: [{from: [{source: {principals: [cluster.local/ns/default/sa/"+from+"]}}]}]")
		},
		importer.Consul: func(from, to string) string { return intentions(to, "{name: "+from+", action: allow}") },
	} {
		for _, n := range []int{100, 1000} {
			var text strings.Builder
			for i := range n {
				name := fmt.Sprint("w", i)
				text.WriteString(deployment(name, name, "app: "+name) + resource("v1", "Service", name, "selector: {app: "+name+"}") + policy(fmt.Sprint("w", (i+1)%n), name))
			}
			b.Run(fmt.Sprint(product, "/", n), func(b *testing.B) {
				for b.Loop() {
					if r, err := importer.Import(product, []spec.File{{Name: "f", Content: []byte(text.String())}}, importer.Options{}); err != nil || r.Count(spec.KindGrant) != n {
						b.Fatalf("want %d grants: %v", n, err)
					}
				}
			})
		}
	}
}
