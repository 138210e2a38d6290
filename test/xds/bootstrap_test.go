package xds_test

import (
	"bytes"
	"os"
	"path/filepath"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestBootstrapAccepted checks that Envoy accepts the output of Bootstrap, with servers specified by name and
// by IP address.
func TestBootstrapAccepted(t *testing.T) {
	for name, boot := range bootstraps() {
		if boot.NodeDir == "" {
			boot.NodeDir = "/not/used"
		}
		b, err := xds.Bootstrap(boot)
		check(t, err)
		again, err := xds.Bootstrap(boot)
		check(t, err)
		if !bytes.Equal(b, again) {
			t.Errorf("%s: two renderings differ", name)
		}
		dir := t.TempDir()
		b = bytes.ReplaceAll(b, []byte(boot.NodeDir), []byte(dir)) // the files must exist
		for _, f := range []string{xds.NodeFile, xds.ControlBundleFile} {
			check(t, os.WriteFile(filepath.Join(dir, f), []byte("{}"), 0o600))
		}
		file := filepath.Join(dir, "bootstrap.json")
		check(t, os.WriteFile(file, b, 0o600))
		if err := envoy.Validate(t.Context(), file); err != nil {
			t.Errorf("%s: %v", name, err)
		}
	}
}

func bootstraps() map[string]xds.BootstrapConfig {
	base := xds.BootstrapConfig{
		TrustDomain: td, Workload: "shop/web",
		Instance:    xds.Instance{ID: "i-1", Address: "127.0.0.21", Egress: "127.0.0.1", Secrets: xds.FromADS},
		Servers:     []string{"127.0.0.1:7401", "[::1]:7401"},
		AdminSocket: "/run/ztmesh/admin", NodeDir: "/var/lib/ztmesh/node",
	}
	agent := base
	agent.Instance.Secrets, agent.NodeDir, agent.AgentSocket, agent.RelaySocket = xds.FromAgent, "", "/run/ztmesh/agent", "/run/ztmesh/relay"
	agent.Servers = nil
	agent.BindAddress, agent.MaxConnections, agent.MaxHeap = true, 100, 448<<20
	return map[string]xds.BootstrapConfig{"files": base, "agent": agent}
}

// TestBasicStats checks that Envoy counts responses by status unless Config.BasicStats is set.
func TestBasicStats(t *testing.T) {
	for _, basic := range []bool{false, true} {
		conf := xdstest.RulesConfig(newApp(t), xds.Rule{Grant: "shop/a", Callers: xdstest.ByWeb()})
		conf.BasicStats = basic
		p := newPKI(t)
		orders := newProxy(t, p, newControl(t, p), conf)
		orders.testRequests(8080, []requestCase{{request: ask("GET", "/a"), want: "200"}})
		stats, err := orders.Get(t.Context(), "/stats?filter=^cluster.app/http.upstream_rq_")
		check(t, err)
		if text := string(stats); !strings.Contains(text, "upstream_rq_total: 1") || strings.Contains(text, "upstream_rq_2xx") == basic {
			t.Errorf("BasicStats is %t, and Envoy reports:\n%s", basic, text)
		}
	}
}
