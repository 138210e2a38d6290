//go:build system

package monitoring_test

import (
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"strings"
	"testing"

	"go.yaml.in/yaml/v3"
)

// canarySeries has a canary in shop that fails every tenth request and is slower than the stable version, a healthy canary
// in bank, and an idle canary in lab.
const canarySeries = `tests:
  - interval: 1m
    input_series:
      - {series: 'zt_traffic_requests_total{service_namespace="shop", subset="orders-canary", outcome="success"}', values: 0+540x9}
      - {series: 'zt_traffic_requests_total{service_namespace="shop", subset="orders-canary", outcome="server_error"}', values: 0+60x9}
      - {series: 'zt_traffic_requests_total{service_namespace="shop", subset="orders-canary", outcome="denied"}', values: 0+600x9}
      - {series: 'zt_traffic_requests_total{service_namespace="shop", outcome="success"}', values: 0+6000x9}
      - {series: 'zt_traffic_requests_total{service_namespace="bank", subset="orders-canary", outcome="success"}', values: 0+60x9}
      - {series: 'zt_traffic_requests_total{service_namespace="lab", subset="orders-canary", outcome="success"}', values: 7x9}
      - {series: 'zt_traffic_request_duration_seconds_bucket{service_namespace="shop", subset="orders-canary", le="1"}', values: 0+60x9}
      - {series: 'zt_traffic_request_duration_seconds_bucket{service_namespace="shop", subset="orders-canary", le="+Inf"}', values: 0+600x9}
      - {series: 'zt_traffic_request_duration_seconds_bucket{service_namespace="shop", le="1"}', values: 0+600000x9}
      - {series: 'zt_traffic_request_duration_seconds_bucket{service_namespace="shop", le="+Inf"}', values: 0+600000x9}
      - {series: 'zt_traffic_request_duration_seconds_bucket{service_namespace="lab", subset="orders-canary", le="1"}', values: 7x9}
      - {series: 'zt_traffic_request_duration_seconds_bucket{service_namespace="lab", subset="orders-canary", le="+Inf"}', values: 7x9}
    promql_expr_test:
`

// TestCanaryTemplates evaluates the queries for Flagger and Argo Rollouts with promtool.
func TestCanaryTemplates(t *testing.T) {
	t.Parallel()
	var queries []string // error rate and latency, for each tool
	for text := range strings.SplitSeq(shipped(t, "canary-flagger.yaml")+"---\n"+shipped(t, "canary-argo-rollouts.yaml"), "---\n") {
		var template struct {
			Spec struct {
				Query   string
				Metrics []struct {
					Provider struct{ Prometheus struct{ Query string } }
				}
			}
		}
		if err := yaml.Unmarshal([]byte(text), &template); err != nil {
			t.Fatal(err)
		}
		if template.Spec.Query != "" {
			queries = append(queries, template.Spec.Query)
		}
		for _, m := range template.Spec.Metrics {
			queries = append(queries, m.Provider.Prometheus.Query)
		}
	}
	if len(queries) != 4 {
		t.Fatalf("the templates have %d queries, want 4", len(queries))
	}
	tests := canarySeries
	for namespace, want := range map[string][2]string{"shop": {"{value: 0.1}", "{value: 1}"}, "bank": {"{value: 0}", ""}, "lab": {}} {
		expand := strings.NewReplacer("{{ namespace }}", namespace, "{{ service }}", "orders", "{{ interval }}", "2m",
			"{{args.namespace}}", namespace, "{{args.subset}}", "orders-canary").Replace
		for i, query := range queries {
			tests += fmt.Sprintf("      - {expr: %q, eval_time: 5m, exp_samples: [%s]}\n", expand(query), want[i%2])
		}
	}
	file := filepath.Join(t.TempDir(), "tests.yaml")
	if err := os.WriteFile(file, []byte(tests), 0o600); err != nil {
		t.Fatal(err)
	}
	if out, err := exec.CommandContext(t.Context(), "promtool", "test", "rules", file).CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}
