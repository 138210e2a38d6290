package controlplane_test

import (
	"fmt"
	"io"
	"net/http"
	"os"
	"path/filepath"
	"regexp"
	"strings"
	"testing"
	"time"

	"github.com/prometheus/common/expfmt"
	"github.com/prometheus/common/model"

	"github.com/ztmesh/ztmesh/controlplane"
	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/doctable"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

const privateMetricsToken = "a-token-for-private-metrics"

// metricsText returns the metrics at an address.
func (c *cluster) metricsText(address string) string {
	c.t.Helper()
	req, err := http.NewRequestWithContext(c.ctx(), http.MethodGet, "http://"+address+"/metrics", nil)
	c.check(err)
	req.Header.Set("Authorization", "Bearer "+privateMetricsToken)
	resp, err := http.DefaultClient.Do(req)
	c.check(err)
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	c.check(err)
	return string(body)
}

// TestHealthMetrics checks the metrics that alerts use on a leader, a follower and a restarted server, and after a
// loss of quorum.
func TestHealthMetrics(t *testing.T) {
	t.Parallel()
	start := time.Now().Unix()
	c := newCluster(t, 2, nil)
	await := func(s *mesh.Server, series string, want float64) {
		t.Helper()
		c.Until(fmt.Sprintf("%s to be %v on %s", series, want, s), func() bool { return s.Metric(series) == want })
	}
	healthy := func() {
		t.Helper()
		for _, s := range c.Servers {
			await(s, `zt_controlplane_info{mesh="shop.example",server="`+s.ID(), 1)
			await(s, "zt_controlplane_has_leader", 1)
			await(s, `zt_controlplane_servers{mesh="shop.example",role="voter"}`, 2)
			await(s, "zt_controlplane_unreachable_servers", 0)
			await(s, "zt_api_status_warnings", 0)
			await(s, "zt_api_root_expiry_timestamp_seconds", float64(c.Roots()[0].NotAfter.Unix()))
			await(s, `zt_controlplane_certificate_expiry_timestamp_seconds{certificate="intermediate"`, float64(s.Intermediate().Leaf().NotAfter.Unix()))
			if at := s.Metric("zt_store_scrubbed_timestamp_seconds"); at < float64(start) {
				t.Errorf("%s reports its last integrity check at %v, before it started", s, at)
			}
		}
	}
	healthy()
	one, other := c.Servers[0], c.Servers[1]
	other.Stop()
	await(one, `zt_controlplane_unreachable_servers{mesh="shop.example",role="voter"}`, 1)
	await(one, "zt_controlplane_has_leader", 0)
	other.Start()
	healthy()
}

// TestWarningMetrics checks that each documented status warning has a series, and that a series follows its warning.
func TestWarningMetrics(t *testing.T) {
	t.Parallel()
	c := newCluster(t, 1, nil)
	s := c.Servers[0]
	page, err := os.ReadFile("../docs/operations/alerts.md")
	c.check(err)
	_, section, _ := strings.Cut(string(page), "\n## Status warnings\n")
	section, _, _ = strings.Cut(section, "\n## ")
	codes := regexp.MustCompile("(?m)^\\| `([a-z-]+)` \\|").FindAllStringSubmatch(section, -1)
	var metrics string
	c.Until("a series for each documented code", func() bool {
		metrics = c.metricsText(s.Addresses().Local)
		return len(codes) > 0 && strings.Count(metrics, "\nzt_api_status_warnings{") == len(codes)
	})
	for _, code := range codes {
		if !strings.Contains(metrics, `zt_api_status_warnings{code="`+code[1]+`",mesh="shop.example"} 0`) {
			t.Errorf("the code %s has no series with the value 0", code[1])
		}
	}

	const series = `zt_api_status_warnings{code="quota"`
	c.Submit(shop + "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Mesh\nmetadata: {namespace: mesh, name: mesh}\n" +
		"spec: {trustDomain: shop.example, quotas: [{namespaces: [shop], services: 1}]}\n")
	c.Until("the warning to be counted", func() bool { return s.Metric(series) == 1 })
	if strings.Contains(c.metricsText(s.Addresses().Local), `"shop/`) {
		t.Error("the unauthenticated metrics name a workload")
	}
	c.Submit(rootRotation("manual"))
	c.Until("the warning to end", func() bool { return s.Metric(series) == 0 })
}

// TestMetricsDocumented checks that the manual lists each metric that a server serves, with the right port, type and labels.
func TestMetricsDocumented(t *testing.T) {
	t.Parallel()
	c := newClusterWithTrafficMetrics(t)
	c.Submit(shop)
	page, err := os.ReadFile("../docs/reference/metrics.md")
	c.check(err)
	private, public, _ := strings.Cut(string(page), "\n## Server metrics\n")
	addresses := c.Servers[0].Addresses()
	for address, section := range map[string]string{addresses.TrafficMetrics: private, addresses.Local: public} {
		var text string
		c.Until("the metrics of the API at "+address, func() bool { text = c.metricsText(address); return strings.Contains(text, "\nzt_api_") })
		parser := expfmt.NewTextParser(model.UTF8Validation)
		families, err := parser.TextToMetricFamilies(strings.NewReader(text))
		c.check(err)
		for name, family := range families {
			var labels []string
			for _, label := range family.Metric[0].Label {
				if label.GetName() != "mesh" {
					labels = append(labels, label.GetName())
				}
			}
			row := strings.Join(doctable.Metric(name, labels, strings.ToLower(family.GetType().String()), family.GetHelp()), " | ")
			if strings.HasPrefix(name, "zt_") && !strings.Contains(section, row) {
				t.Errorf("the section of the manual for this port lacks the row %s", row)
			}
		}
	}
}

// newClusterWithTrafficMetrics starts one server that has a traffic metrics port.
func newClusterWithTrafficMetrics(t *testing.T) *cluster {
	t.Helper()
	tokenFile := filepath.Join(t.TempDir(), "token")
	if err := os.WriteFile(tokenFile, []byte(privateMetricsToken), 0o600); err != nil {
		t.Fatal(err)
	}
	return newCluster(t, 1, func(cfg *controlplane.Config) {
		cfg.TrafficMetrics = controlplane.TrafficMetrics{Listen: cfg.AdminListen, TokenFile: tokenFile}
	})
}

// TestServiceMetrics follows the instances and certificates of a service until the service is deleted.
func TestServiceMetrics(t *testing.T) {
	t.Parallel()
	c := newClusterWithTrafficMetrics(t)
	s := c.Servers[0]
	await := func(present bool, lines ...string) {
		t.Helper()
		for _, line := range lines {
			c.Until(fmt.Sprintf("the presence of %q to be %v", line, present), func() bool {
				text := c.metricsText(s.Addresses().TrafficMetrics)
				return strings.Contains(text, "zt_traffic_info{") && strings.Contains(text, line) == present
			})
		}
	}
	instances := func(service string, grouped bool, registered, connected, ready int) {
		t.Helper()
		for state, n := range map[string]int{"registered": registered, "connected": connected, "ready": ready} {
			await(true, fmt.Sprintf(`zt_api_service_instances{grouped="%v",mesh="shop.example",service="shop/%s",service_namespace="shop",state=%q} %d`+"\n",
				grouped, service, state, n))
		}
	}
	notExpiring := func(certificate string) string {
		return fmt.Sprintf(`zt_api_expiring_certificates{certificate=%q,mesh="shop.example",workload="shop/orders"} 0`+"\n", certificate)
	}
	const service = "---\napiVersion: ztmesh.dev/v1alpha1\nkind: Service\nmetadata: {namespace: shop, name: %s}\nspec: %s\n"
	c.Submit(shop + fmt.Sprintf(service, "front", "{workloads: [orders]}") + fmt.Sprintf(service, "mail", "{external: {hosts: [mail.example], port: 443}}"))
	instances("orders", true, 0, 0, 0)
	await(false, `"shop/mail"`, `"shop/web"`)

	c.Enrol("shop/orders") // never connects
	in := c.Run("shop/orders")
	instances("orders", true, 2, 1, 1)
	instances("front", false, 2, 1, 1)
	end := in.Node.NotAfter()
	expiry := fmt.Sprintf(`zt_api_certificate_expiry_timestamp_seconds{certificate="instance",mesh="shop.example",workload="shop/orders"} %v`+"\n", float64(end.Unix()))
	await(true, notExpiring("workload"), notExpiring("instance"), expiry)

	// After a renewal, the old certificate of the proxy's open connection no longer matters.
	c.Until("a new certificate to expire later", func() bool { return time.Now().Add(identity.NodeLife).Unix() > end.Unix() })
	c.check(in.Renew(s))
	await(false, expiry)
	in.Leave()
	instances("orders", true, 2, 1, 0)

	c.Submit(workload("shop", "web"))
	await(false, `"shop/orders"`, `"shop/front"`)
}
