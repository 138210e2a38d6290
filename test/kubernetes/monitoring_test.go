//go:build kubernetes

package kubernetes_test

import (
	"os"
	"slices"
	"strings"
	"testing"

	"github.com/google/go-cmp/cmp"
	"go.yaml.in/yaml/v3"
)

const (
	// renderChart needs no cluster. Append more values after a comma.
	renderChart   = ".bin/kubernetes/bin/helm template deploy/helm/ztmesh -n ztmesh --set image.registry=r,image.tag=t,trustDomain=shop.example"
	allMonitoring = ",serviceMonitor.enabled=true,trafficMetrics.enabled=true,podMonitor.enabled=true,prometheusRule.enabled=true,grafanaDashboard.enabled=true"
)

// manifests holds Kubernetes objects by "kind/name".
type manifests map[string]any

func render(t *testing.T, values string) manifests {
	t.Helper()
	out := manifests{}
	for text := range strings.SplitSeq(run(t, renderChart+values), "\n---\n") {
		if object := parseYAML(t, text); object != nil {
			if field(object, "kind") == "ServiceAccountList" {
				object = field(object, "items", 0)
			}
			out[field(object, "kind").(string)+"/"+field(object, "metadata", "name").(string)] = object
		}
	}
	return out
}

func parseYAML(t *testing.T, text string) (v any) {
	t.Helper()
	if err := yaml.Unmarshal([]byte(text), &v); err != nil {
		t.Fatalf("%v\n%s", err, text)
	}
	return v
}

// field follows a path of keys and indexes.
func field(v any, path ...any) any {
	for _, step := range path {
		if key, ok := step.(string); ok {
			v = v.(map[string]any)[key]
		} else {
			v = v.([]any)[step.(int)]
		}
	}
	return v
}

// equals checks that the value at a path equals a YAML text.
func (m manifests) equals(t *testing.T, want string, path ...any) {
	t.Helper()
	if diff := cmp.Diff(parseYAML(t, want), field(map[string]any(m), path...)); diff != "" {
		t.Errorf("%v (-want +got):\n%s", path, diff)
	}
}

// lists checks that the list at a path has an element that equals a YAML text.
func (m manifests) lists(t *testing.T, want string, path ...any) {
	t.Helper()
	list := field(map[string]any(m), path...).([]any)
	if !slices.ContainsFunc(list, func(v any) bool { return cmp.Equal(v, parseYAML(t, want)) }) {
		t.Errorf("%v does not list %s: %v", path, want, list)
	}
}

func monitoringFile(t *testing.T, name string) string {
	t.Helper()
	text, err := os.ReadFile(repository + "/deploy/monitoring/" + name)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

// TestChartMonitoring renders the chart's monitoring objects.
func TestChartMonitoring(t *testing.T) {
	t.Run("off by default", func(t *testing.T) {
		standard := run(t, renderChart)
		for _, unwanted := range []string{"apiVersion: monitoring.coreos.com", "traffic-metrics", "ztmesh-dashboard"} {
			if strings.Contains(standard, unwanted) {
				t.Errorf("the default manifests contain %q", unwanted)
			}
		}
		// After "helm upgrade --reuse-values" from an earlier version of the chart, the values are missing.
		if run(t, renderChart+",trafficMetrics=null,podMonitor=null,prometheusRule=null,grafanaDashboard=null") != standard {
			t.Error("the manifests change if the monitoring values are missing")
		}
	})

	t.Run("enabled", func(t *testing.T) {
		m := render(t, allMonitoring+",trafficMetrics.existingSecret=null,podMonitor.labels=null,prometheusRule.disabled=null,grafanaDashboard.labels=null")
		m.equals(t, monitoringFile(t, "alerts.yaml"), "PrometheusRule/ztmesh", "spec")
		m.equals(t, `{grafana_dashboard: "1"}`, "ConfigMap/ztmesh-dashboard", "metadata", "labels")
		if field(m["ConfigMap/ztmesh-dashboard"], "data", "ztmesh.json") != monitoringFile(t, "dashboard.json") {
			t.Error("the ConfigMap differs from dashboard.json")
		}
		m.equals(t, `
namespaceSelector: {any: true}
selector: {matchLabels: {ztmesh.dev/sidecar: "true"}}
podMetricsEndpoints: [{port: zt-metrics, relabelings: [{action: replace, targetLabel: mesh, replacement: shop.example}]}]`, "PodMonitor/ztmesh-sidecars", "spec")
		if token := field(m["Secret/ztd-traffic-metrics"], "data", "token").(string); len(token) != 64 {
			t.Errorf("the encoded token has %d characters, want 64", len(token))
		}
		checkTrafficPort(t, m, "ztd-traffic-metrics")
	})

	t.Run("customized", func(t *testing.T) {
		m := render(t, allMonitoring+",trafficMetrics.existingSecret=mine,prometheusRule.labels.release=main,prometheusRule.disabled[0]=ZtmeshServersGone"+
			",grafanaDashboard.namespace=grafana,grafanaDashboard.labels.board=1,grafanaDashboard.annotations.folder=mesh")
		m.equals(t, "null", "Secret/ztd-traffic-metrics")
		checkTrafficPort(t, m, "mine")
		m.equals(t, "{release: main}", "PrometheusRule/ztmesh", "metadata", "labels")
		m.equals(t, "ZtmeshNoLeader", "PrometheusRule/ztmesh", "spec", "groups", 0, "rules", 0, "alert")
		m.equals(t, `{name: ztmesh-dashboard, namespace: grafana, labels: {board: "1"}, annotations: {folder: mesh}}`, "ConfigMap/ztmesh-dashboard", "metadata")
		expect(t, renderChart+allMonitoring+",prometheusRule.disabled[0]=NoLeader", "names unknown alerts: NoLeader")
	})

	t.Run("without servers", func(t *testing.T) {
		m := render(t, allMonitoring+",servers.replicas=0,webhook.url=https://ztd.corp.example:7443,trustDomain=")
		m.equals(t, "null", "Secret/ztd-traffic-metrics")
		m.equals(t, "[{port: zt-metrics}]", "PodMonitor/ztmesh-sidecars", "spec", "podMetricsEndpoints")
	})
}

// checkTrafficPort checks every object between Prometheus and the servers' traffic metrics.
func checkTrafficPort(t *testing.T, m manifests, secret string) {
	t.Helper()
	m.equals(t, `[{port: metrics}, {port: traffic-metrics, authorization: {credentials: {name: `+secret+`, key: token}},
		relabelings: [{action: labeldrop, regex: service}]}]`, "ServiceMonitor/ztd", "spec", "endpoints")
	m.lists(t, "{name: traffic-metrics, port: 7406}", "Service/ztd-members", "spec", "ports")
	m.lists(t, "{ports: [{port: traffic-metrics}], from: [{namespaceSelector: {}}]}", "NetworkPolicy/ztd", "spec", "ingress")
	pod := manifests(field(m["StatefulSet/ztd"], "spec", "template", "spec").(map[string]any))
	pod.equals(t, secret, "volumes", 0, "secret", "secretName")
	pod.lists(t, "{name: traffic-metrics, containerPort: 7406}", "containers", 0, "ports")
	pod.lists(t, "{name: traffic-token, mountPath: /etc/ztmesh/traffic-metrics, readOnly: true}", "containers", 0, "volumeMounts")
	pod.lists(t, "--traffic-metrics-listen=:7406", "containers", 0, "args")
	pod.lists(t, "--traffic-metrics-token-file=/etc/ztmesh/traffic-metrics/token", "containers", 0, "args")
}

// trafficToken checks that the servers accept the generated token, and that an upgrade would keep it.
func trafficToken(t *testing.T) {
	token := run(t, "kubectl -n ztmesh get secret ztd-traffic-metrics -o jsonpath={.data.token}")
	const url = " http://$(kubectl -n ztmesh get pod ztd-0 -o jsonpath={.status.podIP}):7406/metrics"
	eventually(t, `curl -sS -m 30 --noproxy '*' -H "Authorization: Bearer $(echo `+token+` | base64 -d)"`+url, `zt_api_service_instances\{.*service="store/orders"`)
	if !strings.Contains(run(t, "helm upgrade ztmesh deploy/helm/ztmesh -n ztmesh --reuse-values --dry-run=server"), token) {
		t.Error("an upgrade would replace the token")
	}
}
