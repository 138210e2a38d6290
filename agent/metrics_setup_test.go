package agent_test

import (
	"fmt"
	"io"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

const metricsToken = "0123456789abcdef"

func metricsTokenFile(t *testing.T) string {
	path := filepath.Join(t.TempDir(), "token")
	check(t, os.WriteFile(path, []byte(metricsToken+"\n"), 0o600))
	return path
}

// waitMetrics waits until the agent's metrics have all the given series, and returns the metrics. A series is given
// without the workload label, and optionally with its value.
func (r *running) waitMetrics(t *testing.T, token string, series ...string) (body string) {
	t.Helper()
	label := fmt.Sprintf("workload=%q", r.cfg.Workload)
	defer func() {
		if t.Failed() {
			t.Log(body)
		}
	}()
	mesh.Until(t, fmt.Sprint("the metrics have ", series), func() bool {
		req := must(http.NewRequestWithContext(t.Context(), http.MethodGet, "http://"+r.cfg.MetricsListen+"/metrics", nil))(t)
		if token != "" {
			req.Header.Set("Authorization", "Bearer "+token)
		}
		resp, err := http.DefaultClient.Do(req)
		if err != nil {
			return false
		}
		defer resp.Body.Close()
		raw, _ := io.ReadAll(resp.Body)
		body = strings.NewReplacer("{"+label+"}", "", ","+label, "").Replace(string(raw))
		for _, p := range series {
			if !strings.Contains(body, "\n"+p+"\n") && !strings.Contains(body, "\n"+p+" ") {
				return false
			}
		}
		return true
	})
	return body
}

// TestMetrics checks an instance's health metrics before and during a control plane outage.
func TestMetrics(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := withEnvoy(t, c.config(t, "shop/web"))
	cfg.MetricsListen = cfg.Address + ":15020"
	web := start(t, cfg)
	status := web.waitServing(t)
	body := web.waitMetrics(t, "",
		fmt.Sprint(`zt_agent_certificate_expiry_timestamp_seconds{certificate="workload"} `, float64(status.SVID.NotAfter.Unix())),
		fmt.Sprint(`zt_agent_certificate_expiry_timestamp_seconds{certificate="instance"} `, float64(status.Node.NotAfter.Unix())),
		fmt.Sprint(`zt_agent_root_expiry_timestamp_seconds{root="signing"} `, float64(c.Roots()[0].NotAfter.Unix())),
		`zt_agent_config_source{source="server"} 1`, "zt_agent_config_confirmed_timestamp_seconds", "zt_agent_starts_until_timestamp_seconds",
		"zt_agent_envoy_up 1", "zt_agent_envoy_ready 1", "zt_agent_envoy_upstreams_unavailable 1", `zt_agent_interception{state="off"} 1`,
	)
	if strings.Contains(body, "orders") || strings.Contains(body, "active_") {
		t.Errorf("the metrics reveal peers or traffic:\n%s", body)
	}

	c.Servers[0].Stop()
	web.waitMetrics(t, "", `zt_agent_config_source{source="store"} 1`)
	web.stop()
	cfg.Envoy.Path, cfg.Now = "", func() time.Time { return time.Now().Add(50 * time.Minute) } // the renewal is overdue
	web = start(t, cfg)
	mesh.Until(t, "the metrics count a failed renewal", func() bool {
		const failures = `zt_agent_certificate_renewals_total{certificate="workload",result="failure"}`
		return !strings.Contains(web.waitMetrics(t, "", failures, "zt_agent_envoy_up 0"), failures+" 0\n")
	})
}

// TestMetricsPortProblems checks that a new agent explains an unusable address without consuming its join token, and
// that an enrolled agent serves although the host does not have the address yet.
func TestMetricsPortProblems(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	cfg := c.config(t, "shop/web")
	taken := must(net.Listen("tcp", cfg.Address+":0"))(t)
	defer taken.Close()
	const foreign = "192.0.2.1:15020" // reserved for documentation
	for address, want := range map[string]string{taken.Addr().String(): "its own port", foreign: "an IP address of this host"} {
		cfg.MetricsListen = address
		if err := start(t, cfg).waitError(t); !strings.HasPrefix(err.Error(), "metrics-listen: ") || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: %v", address, err)
		}
	}
	cfg.MetricsListen = ""
	r := start(t, cfg)
	r.waitServing(t)
	r.stop()
	cfg.MetricsListen = foreign
	start(t, cfg).waitServing(t)
}
