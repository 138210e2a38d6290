//go:build system

// Package monitoring_test tests the alert rules, the dashboard and the example configuration in deploy/monitoring.
package monitoring_test

import (
	"context"
	"crypto/rand"
	"crypto/x509"
	"crypto/x509/pkix"
	"fmt"
	"io"
	"math/big"
	"net"
	"net/http"
	"net/http/httptest"
	"net/url"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

const patience = 5 * time.Minute

// TestAlertRules runs the unit tests of the alert rules.
func TestAlertRules(t *testing.T) {
	t.Parallel()
	cmd := exec.CommandContext(t.Context(), "promtool", "test", "rules", "../../../deploy/monitoring/alerts_test.yaml")
	cmd.Env = append(os.Environ(), "GOGC=800")
	if out, err := cmd.CombinedOutput(); err != nil {
		t.Errorf("%v\n%s", err, out)
	}
}

// shopSpec has services that receive traffic (orders), lose their instance (stock), and have just been
// declared (planned).
const shopSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: web}
spec: {tcpCalls: [{service: orders, localPort: 15432}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: orders}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %q}, {name: db, port: 5432, protocol: tcp, target: %q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: stock}
spec: {serves: [{name: http, port: 8080, protocol: http, target: %[1]q}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: shop, name: planned}
spec: {serves: [{name: http, port: 8080, protocol: http}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-reads-orders}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [http], methods: [GET], paths: [/ok, /fail]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: shop, name: web-uses-db}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [db]}}
`

// bankSpec has the shortest possible certificate lifetime.
const bankSpec = `apiVersion: ztmesh.dev/v1alpha1
kind: Mesh
metadata: {namespace: mesh, name: mesh}
spec: {trustDomain: bank.example, svidTTL: 1m}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: bank, name: teller}
spec: {}
`

// The addresses of the instances, as indexes into a mesh's block. Each instance's egress address is 10 higher.
const (
	webAt = 11 + iota
	ordersAt
	stockAt
	tellerAt
	doorAt
)

// TestMonitoring scrapes two meshes with one Prometheus. The mesh shop.example has three servers and carries traffic,
// and the mesh bank.example has a single server. The test then causes a fault for each important alert.
func TestMonitoring(t *testing.T) {
	t.Parallel()
	shop, bank := fleet.NewTest(t, patience), fleet.NewTest(t, patience)
	token := shop.Path("ztmesh.token")
	shop.Check(os.WriteFile(token, []byte(rand.Text()+rand.Text()+"\n"), 0o600))
	servers := slices.Concat(
		startServers(shop, "shop.example", 3, token),
		startServers(bank, "bank.example", 1, token, "--upstream-ca", expiringRoot(bank, "bank.example")))
	agents := []string{shop.Block.At(webAt), shop.Block.At(ordersAt), bank.Block.At(tellerAt)}
	p := startPrometheus(shop, token, servers, agents)

	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/fail" {
			w.WriteHeader(http.StatusInternalServerError)
		}
	}))
	t.Cleanup(app.Close)
	db, err := zttest.NewTCPApp("127.0.0.1:0")
	shop.Check(err)
	t.Cleanup(db.Close)
	shop.Apply(0, fleet.Documents(fmt.Sprintf(shopSpec, app.Listener.Addr().String(), db.Address())+gatewaySpec))
	startAgent(shop, "shop/orders", ordersAt)
	stock := startAgent(shop, "shop/stock", stockAt)
	startAgent(shop, "shop/web", webAt)
	egress := shop.Block.At(webAt + 10)
	client := &http.Client{Transport: &http.Transport{}}
	get := func(path string) func(context.Context) error {
		return func(ctx context.Context) error { return fleet.Get(ctx, client, egress, "orders.shop.mesh", path) }
	}
	echo := func(ctx context.Context) error { return echoByte(ctx, egress+":15432") }
	for _, call := range []func(context.Context) error{get("/ok"), echo, startGateway(shop)} {
		p.Until("a call to succeed", call)
		keepCalling(t, call)
	}

	// While the meshes are healthy, the dashboard has data, and no alert is firing or about to fire.
	p.await(`count(zt_controlplane_info) == 4 and count(zt_traffic_info) == 4`)
	p.await(`min(zt_api_service_instances{service="shop/stock", state="ready"}) == 1`)
	offered := map[string]string{"mesh": "shop.example", "namespace": "shop", "service": "shop/orders"}
	p.checkDashboard(map[string]string{"mesh": "shop.example", "namespace": ".*", "service": ".*"}, offered)
	p.checkDashboard(offered, offered)
	p.awaitRules("no alert to be pending or firing", func(r rule) error {
		for _, a := range r.Alerts {
			// On a slow machine, the accelerated grace period of the new service may already be over.
			if a.Labels["service"] != "shop/planned" || a.Labels["accelerated"] == "" {
				return fmt.Errorf("%s is active: %v", r.Name, a)
			}
		}
		return nil
	})
	// An overloaded machine can fail all scrapes for a while, which the alerts about missing data rightly report.
	p.awaitNone(`last_over_time(ALERTS{alertstate="firing", accelerated="", alertname!~"ZtmeshServersGone|ZtmeshNoLeader"}[1h])`)

	// The services of one mesh fail.
	keepCalling(t, get("/fail"))
	keepCalling(t, get("/admin"))
	stock.Stop(patience)

	// The other mesh switches to a root that expires soon, and then loses its server.
	bank.Apply(0, fleet.Documents(bankSpec))
	ztctl(bank, "ca", "rotate", "--timeout", "5m")
	startAgent(bank, "bank/teller", tellerAt)
	p.awaitFired("ZtmeshRootExpiring", `mesh="bank.example"`)
	p.awaitFired("ZtmeshServerCertificateExpiring", `mesh="bank.example", certificate="intermediate"`)
	p.awaitFired("ZtmeshInstanceCertificateExpiring", `mesh="bank.example", workload="bank/teller", certificate="instance"`)
	bank.Servers[0].Kill()
	p.awaitFired("ZtmeshServersGone", `mesh="bank.example"`)

	p.awaitFired("ZtmeshServiceWithoutInstances", `mesh="shop.example", service="shop/stock"`)
	p.awaitFired("ZtmeshHighErrorRate", `mesh="shop.example", service="shop/orders", traffic="requests"`)
	p.awaitFired("ZtmeshDenialsRising", `mesh="shop.example", service="shop/orders", traffic="requests"`)
	p.awaitNone(`last_over_time(ALERTS{alertname="ZtmeshRootExpiring", mesh="shop.example"}[1h])`)

	// The first mesh loses its quorum, and then its targets disappear from Prometheus's configuration.
	shop.Servers[0].Kill()
	shop.Servers[1].Kill()
	p.awaitFired("ZtmeshNoLeader", `mesh="shop.example"`)
	p.awaitRules("all annotations to be expanded", func(r rule) error {
		for _, a := range r.Alerts {
			if text := a.Annotations["description"]; strings.Contains(text, "<") || strings.Contains(text, "  ") || strings.Contains(text, " .") {
				return fmt.Errorf("the description of %s is incomplete: %s", r.Name, text)
			}
		}
		return nil
	})
	p.configure(token, servers[3:], agents)
	p.reload()
	p.await(`ALERTS{alertname="ZtmeshServersGone", alertstate="firing", accelerated="true", mesh="shop.example"}`)
	p.awaitFired("ZtmeshInstanceCertificateExpiring", `workload="bank/teller", certificate="workload"`)
}

// startServers starts a cluster whose servers use the ports of the example configuration, and returns their hosts.
func startServers(c *fleet.Test, trustDomain string, count int, tokenFile string, flags ...string) (hosts []string) {
	var servers []*fleet.Server
	for n := 1; n <= count; n++ {
		host := c.Block.At(n)
		hosts = append(hosts, host)
		servers = append(servers, &fleet.Server{Name: fmt.Sprintf("ztd-%d", n), Host: host, Flags: append([]string{
			"--metrics-listen", host + ":7405", "--traffic-metrics-listen", host + ":7406", "--traffic-metrics-token-file", tokenFile,
		}, flags...)})
	}
	c.Check(c.Begin(c.Context(), trustDomain, servers))
	return hosts
}

// ztctl repeats a command until it succeeds. Unlike the harness's API clients, ztctl follows a root rotation.
func ztctl(c *fleet.Test, args ...string) {
	c.T.Helper()
	c.Until("ztctl "+args[0], func(context.Context) error {
		_, err := c.Command(c.Context(), "ztctl", append([]string{"--config", "ztd-1.admin.yaml"}, args...)...)
		return err
	})
}

// startAgent runs an agent and its proxy. The agent serves metrics on the port of the example configuration.
func startAgent(c *fleet.Test, workload string, at int, flags ...string) *zttest.Process {
	binary, err := envoy.Find()
	c.Check(err)
	_, name, _ := strings.Cut(workload, "/")
	ztctl(c, "token", "create", "--workload", workload, "--out", name+".token")
	return c.Agent(name, append(slices.Concat(c.ServerFlags(), flags),
		"--workload", workload, "--token-file", name+".token", "--envoy", binary, "--envoy-concurrency", "1",
		"--address", c.Block.At(at), "--egress-address", c.Block.At(at+10), "--metrics-listen", c.Block.At(at)+":15020")...)
}

// expiringRoot writes a root that expires in 50 minutes to files, and returns the value for --upstream-ca.
func expiringRoot(c *fleet.Test, trustDomain string) string {
	key, err := identity.NewKey()
	c.Check(err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(1), Subject: pkix.Name{CommonName: "company root"}, URIs: []*url.URL{{Scheme: "spiffe", Host: trustDomain}},
		NotBefore: time.Now().AddDate(-1, 0, 0), NotAfter: time.Now().Add(50 * time.Minute),
		IsCA: true, BasicConstraintsValid: true, KeyUsage: x509.KeyUsageCertSign,
	}
	der, err := x509.CreateCertificate(rand.Reader, template, template, key.Public(), key)
	c.Check(err)
	pem, err := key.PEM()
	c.Check(err)
	c.Check(os.WriteFile(c.Path("ca.pem"), identity.EncodeDER([][]byte{der}), 0o600))
	c.Check(os.WriteFile(c.Path("ca.key"), pem.Reveal(), 0o600))
	return "file:" + c.Path("ca.pem") + "," + c.Path("ca.key")
}

// keepCalling repeats a call twice a second until the test ends. Only Prometheus observes the results.
func keepCalling(t *testing.T, call func(context.Context) error) {
	calls := zttest.StartCalls(t.Context(), 1, 500*time.Millisecond, call)
	t.Cleanup(func() { calls.Stop() })
}

// echoByte opens a TCP connection and waits for the echo of one byte.
func echoByte(ctx context.Context, address string) error {
	conn, err := new(net.Dialer).DialContext(ctx, "tcp", address)
	if err != nil {
		return err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })()
	if _, err := conn.Write([]byte{1}); err != nil {
		return err
	}
	_, err = io.ReadFull(conn, make([]byte, 1))
	return err
}
