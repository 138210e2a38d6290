package metrics

import (
	"context"
	"crypto/x509"
	"errors"
	"flag"
	"fmt"
	"log/slog"
	"maps"
	"net/http"
	"net/http/httptest"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/client_golang/prometheus/testutil/promlint"
	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/agent/internal/reporting"
	"github.com/ztmesh/ztmesh/agent/relay"
	"github.com/ztmesh/ztmesh/internal/zttest/doctable"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const token = "0123456789abcdef"

// fullConfig returns a configuration that produces every series.
func fullConfig(t *testing.T) Config {
	at := time.Unix(1000, 0)
	cert := &x509.Certificate{NotBefore: at, NotAfter: at.Add(time.Second)}
	cfg := Config{
		State: func() State {
			return State{Workload: "shop/orders", Started: at, Restarts: &parent.Restarts{}, Instance: &Instance{
				SVID: cert, Node: cert, SVIDRenewal: &Renewals{}, NodeRenewal: &Renewals{},
				Roots: []*x509.Certificate{{NotAfter: time.Unix(3000, 0)}, {NotAfter: time.Unix(2000, 0)}},
				Proxy: &Proxy{
					Config: relay.Status{Source: relay.FromStore, Since: at}, Confirmed: at, StartsUntil: at, Supervised: true, MaxHeap: 448 << 20,
					Interception: Active, Reports: reporting.Status{Pending: 1, Oldest: at},
					Processes: &envoyproc.Status{Draining: &envoyproc.DrainingStatus{Deadline: at}},
				},
			}}
		},
		Envoy: func(context.Context, string) ([]byte, error) {
			return []byte("cluster.svc/bank/ledger/http.membership_healthy: 2\ncluster.svc/bank/ledger/http.membership_total: 3\n" +
				"cluster.ext/bank/rates/api.example.com.membership_healthy: 0\ncluster.ext/bank/rates/api.example.com.membership_total: 1\n"), nil
		},
		Traffic: &Traffic{}, TokenFile: filepath.Join(t.TempDir(), "token"), Logger: slog.New(slog.DiscardHandler),
	}
	writeToken(t, cfg, token+"\n")
	cfg.Traffic.Add([]*ztv1.TrafficSample{
		{Peer: "spiffe://shop.example/ns/bank/sa/a", Port: "http", Status: 200, Count: 3, LatencyBuckets: []uint64{1, 2}, LatencySumSeconds: 0.25},
		{Peer: "spiffe://shop.example/ns/bank/sa/b", Port: "http", Status: 204, Count: 1, LatencyBuckets: []uint64{1}, Reason: "grant:bank/g"},
		{Port: "http", Status: 403, Denied: true, Count: 5, LatencyBuckets: []uint64{5}},
		{Outbound: true, Tcp: true, Peer: "bank/rates", Port: "bank-sql", Count: 2, RequestBytes: 10, ResponseBytes: 20},
	})
	return cfg
}

func writeToken(t *testing.T, cfg Config, text string) {
	t.Helper()
	if err := os.WriteFile(cfg.TokenFile, []byte(text), 0o600); err != nil {
		t.Fatal(err)
	}
}

// scrape returns the response body, without the label that all series share.
func scrape(t *testing.T, h http.Handler, authorization string, status int) string {
	t.Helper()
	req, w := httptest.NewRequest(http.MethodGet, Path, nil), httptest.NewRecorder()
	req.Header.Set("Authorization", authorization)
	if h.ServeHTTP(w, req); w.Code != status {
		t.Fatalf("with %q: got status %d, want %d: %s", authorization, w.Code, status, w.Body)
	}
	return strings.NewReplacer(`{workload="shop/orders"}`, "", `,workload="shop/orders"`, "").Replace(w.Body.String())
}

func wantLines(t *testing.T, body string, lines ...string) {
	t.Helper()
	for _, line := range lines {
		if !strings.Contains(body, "\nzt_agent_"+line+"\n") {
			t.Errorf("zt_agent_%s is missing from:\n%s", line, body)
		}
	}
}

func TestValues(t *testing.T) {
	body := scrape(t, NewHandler(fullConfig(t)), "Bearer "+token, http.StatusOK)
	wantLines(t, body,
		`certificate_expiry_timestamp_seconds{certificate="workload"} 1001`,
		`root_expiry_timestamp_seconds{root="signing"} 3000`, `root_expiry_timestamp_seconds{root="earliest"} 2000`,
		`config_source{source="store"} 1`, `config_source{source="server"} 0`,
		`envoy_upstream_endpoints{health="healthy"} 2`, `envoy_upstream_endpoints{health="unhealthy"} 2`, `envoy_upstreams_unavailable 1`,
		`requests_total{outcome="success",port="http",side="inbound"} 4`, `requests_total{outcome="denied",port="http",side="inbound"} 5`,
		`requests_total{outcome="server_error",port="http",side="inbound"} 0`,
		`request_duration_seconds_bucket{port="http",side="inbound",le="0.0005"} 2`, `request_duration_seconds_count{port="http",side="inbound"} 4`,
		`connections_total{outcome="success",port="",side="outbound"} 2`, `bytes_total{direction="response",port="",side="outbound"} 20`,
	)
	if strings.Contains(body, "bank") {
		t.Errorf("the metrics name another namespace:\n%s", body)
	}
	if problems, err := promlint.New(strings.NewReader(body)).Lint(); err != nil || len(problems) > 0 {
		t.Errorf("lint: %v, %v", problems, err)
	}
}

var update = flag.Bool("update", false, "rewrite the tables of instance metrics in the manual")

// TestGeneratedTables checks that the manual lists every metric, in the section that matches the metric's access rule.
func TestGeneratedTables(t *testing.T) {
	h, listed := NewHandler(fullConfig(t)), map[string]bool{}
	for _, section := range []struct{ heading, authorization string }{{"Health of an instance", ""}, {"Traffic of an instance", "Bearer " + token}} {
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(strings.NewReader(scrape(t, h, section.authorization, http.StatusOK)))
		if err != nil {
			t.Fatal(err)
		}
		rows := [][]string{doctable.MetricColumns()}
		for _, name := range slices.Sorted(maps.Keys(families)) {
			if listed[name] {
				continue
			}
			listed[name] = true
			var labels []string
			for _, label := range families[name].Metric[0].Label {
				labels = append(labels, label.GetName())
			}
			rows = append(rows, doctable.Metric(name, labels, strings.ToLower(families[name].GetType().String()), families[name].GetHelp()))
		}
		doctable.Check(t, "../../../docs/reference/metrics.md", section.heading, rows, *update)
	}
}

func TestToken(t *testing.T) {
	cfg := fullConfig(t)
	h := NewHandler(cfg)
	for _, wrong := range []string{"Bearer", "Bearer ", "Bearer " + token[1:], "Basic " + token, token} {
		scrape(t, h, wrong, http.StatusUnauthorized)
	}
	writeToken(t, cfg, "new-"+token)
	scrape(t, h, "Bearer "+token, http.StatusUnauthorized)
	scrape(t, h, "bearer new-"+token, http.StatusOK)
	writeToken(t, cfg, "")
	scrape(t, h, "Bearer ", http.StatusServiceUnavailable)
	scrape(t, h, "", http.StatusOK)

	cfg.TokenFile = ""
	if body := scrape(t, NewHandler(cfg), "Bearer "+token, http.StatusOK); strings.Contains(body, "requests_total") {
		t.Errorf("an agent without a token serves traffic series:\n%s", body)
	}
}

func TestEnvoyDown(t *testing.T) {
	cfg := fullConfig(t)
	cfg.Envoy = func(ctx context.Context, _ string) ([]byte, error) {
		if _, limited := ctx.Deadline(); !limited {
			t.Error("a frozen Envoy would block the scrape")
		}
		return nil, errors.New("connection refused")
	}
	body := scrape(t, NewHandler(cfg), "", http.StatusOK)
	if wantLines(t, body, "envoy_up 0", "envoy_ready 0", "enrolled 1"); strings.Contains(body, "envoy_memory_allocated") {
		t.Errorf("a stopped Envoy has statistics:\n%s", body)
	}
}

func TestManyPorts(t *testing.T) {
	var traffic Traffic
	for i := range 3 * maxPorts {
		traffic.Add([]*ztv1.TrafficSample{{Port: fmt.Sprint("p", i), Status: 200, Count: 1}})
	}
	if got := traffic.snapshot(); len(got) != maxPorts+1 || got[port{}]["success"].Count != 2*maxPorts {
		t.Errorf("%d ports, and the rest has the counts %v", len(got), got[port{}])
	}
}

func TestCheckAddress(t *testing.T) {
	for address, valid := range map[string]bool{
		":15020": true, "10.0.0.7:9901": true, "[::1]:9901": true, "localhost:9901": true,
		"9901": false, "10.0.0.7": false, ":http": false, ":65536": false, "host:9901": false, "http://10.0.0.7:9901": false, ":15001": false, ":15007": false,
	} {
		if err := CheckAddress(address); (err == nil) != valid {
			t.Errorf("%s: %v", address, err)
		}
	}
}
