//go:build soak && linux

package soak

import (
	"context"
	"fmt"
	"io"
	"maps"
	"net"
	"net/http"
	"net/http/httptest"
	"os"
	"slices"
	"strings"
	"sync"
	"testing"
	"time"

	"golang.org/x/net/websocket"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgefleet"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

const (
	patience     = 2 * time.Minute // limits each wait; long enough for a very busy machine
	site         = "https://orders.corp.example"
	orders       = "orders.shop.mesh"
	metricsPort  = ":15020"
	metricsToken = "the-metrics-token-of-the-soak-test"
)

// retention makes the servers compact their logs and delete decision records many times in a run.
var retention = []string{"--snapshot-entries", "64", "--trailing-entries", "32", "--snapshot-interval", "10s", "--decisions-age", "2m"}

// mesh is the system under test. The first server and the steady instances run from start to end.
type mesh struct {
	*edgefleet.World
	envoy        string
	web, guest   *edgefleet.Instance // guest only provides the addresses for short-lived instances
	steady       []*edgefleet.Instance
	reused, once *http.Client // with and without persistent connections
	// logins is held during a login or a server restart, because a logout reports a missing leader to the user.
	logins sync.Mutex
}

func startMesh(ctx context.Context, t *testing.T) *mesh {
	m := &mesh{
		World:  edgefleet.New(t, edgefleet.Config{Servers: 3, Gateways: 1, ServerFlags: retention}),
		reused: &http.Client{Transport: &http.Transport{}}, once: &http.Client{Transport: &http.Transport{DisableKeepAlives: true}},
	}
	t.Cleanup(m.stop)
	var err error
	m.envoy, err = envoy.Find()
	m.Check(err)
	m.Check(os.WriteFile(m.Path("metrics.token"), []byte(metricsToken), 0o600))
	m.web, m.guest = m.NewInstance("web", "shop/web"), m.NewInstance("guest", "")
	m.steady = []*edgefleet.Instance{m.NewInstance("orders", "shop/orders"), m.web, m.Gateways[0], m.NewInstance("egress", "edge/out")}
	m.Change(m.startApplications())
	m.Check(m.replaceCertificate(ctx, 0))
	m.SetCredential("edge/client", edgefleet.Secret)
	for _, i := range m.steady {
		m.Check(m.enroll(ctx, i))
	}
	m.AwaitReady(m.steady...)
	m.AwaitLogins()
	limited, cancel := context.WithTimeout(ctx, patience)
	defer cancel()
	for _, call := range []func(context.Context, int) error{m.requests, m.connection, m.external} {
		m.Check(poll.Until(limited, func() error { return call(limited, 0) }))
	}
	return m
}

// stop may be called more than once.
func (m *mesh) stop() {
	for _, i := range m.steady {
		if i.Agent != nil {
			i.Agent.Stop(patience)
		}
	}
	for _, s := range m.Servers {
		s.Stop(patience)
	}
}

// startApplications returns the documents that describe them. The HTTP application is also the external service.
func (m *mesh) startApplications() zttest.Documents {
	app := httptest.NewServer(http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		if strings.HasPrefix(r.URL.Path, "/socket/") {
			websocket.Server{Handler: func(c *websocket.Conn) { io.Copy(c, c) }}.ServeHTTP(w, r)
			return
		}
		io.WriteString(w, r.URL.Path)
	}))
	m.T.Cleanup(app.Close)
	echo, err := zttest.NewTCPApp("127.0.0.1:0")
	m.Check(err)
	m.T.Cleanup(echo.Close)
	const staff = "{from: {gateways: [edge/public], users: {provider: corp, claims: {groups: [staff]}}}, to: {services: [orders], ports: [http], %s}}"
	return zttest.Documents{
		"Mesh mesh/mesh":                   "{trustDomain: corp.example, svidTTL: 2m, decisions: {samplePercent: 100}}",
		"EdgeGateway " + edgefleet.Gateway: m.GatewaySpec("lifetime: 5m, recheck: 1m"),
		"Workload shop/orders": fmt.Sprintf("{serves: [{name: http, port: 8080, protocol: http, target: %q, upgrades: [websocket]}, "+
			"{name: raw, port: 9000, protocol: tcp, target: %q}]}", app.Listener.Addr(), echo.Address()),
		"Workload shop/web":     `{tcpCalls: [{service: "orders:raw", localPort: 9000}]}`,
		"Grant shop/requests":   readGrant("web", "/open/**"),
		"Grant shop/raw":        "{from: {workloads: [web]}, to: {services: [orders], ports: [raw]}}",
		"EdgeRoute shop/orders": "{gateways: [edge/public], hosts: [orders.corp.example], rules: [{to: [{service: orders, port: http}]}]}",
		"Grant shop/staff":      fmt.Sprintf(staff, "paths: [/open/**]"),
		"Grant shop/sockets":    fmt.Sprintf(staff, "paths: [/socket/**], upgrades: [websocket]"),

		"EdgeGateway edge/out":     "{egress: {namespaces: [shop]}}",
		"Service shop/pay":         fmt.Sprintf("{external: {hosts: [localhost], port: %d, tls: {disabled: true}, via: edge/out}}", app.Listener.Addr().(*net.TCPAddr).Port),
		"Grant shop/pay":           "{from: {workloads: [web]}, to: {services: [pay], methods: [GET], paths: [/open/**]}}",
		"Exception edge/pay":       edgefleet.Loopback("shop/pay"),
		"Exception shop/plaintext": "{finding: plaintext-egress, subject: pay, owner: tests, reason: test, until: 2040-01-01T00:00:00Z}",
	}
}

func readGrant(caller, path string) string {
	return fmt.Sprintf("{from: {workloads: [%s]}, to: {services: [orders], ports: [http], methods: [GET], paths: [%s]}}", caller, path)
}

// ztctl runs a command as the first admin. Unlike the methods of World, those of mesh return their errors, so that a
// failure does not end the run.
func (m *mesh) ztctl(ctx context.Context, args ...string) (string, error) {
	admin := *m.Site
	admin.Env = slices.Concat(m.Env, []string{"HOME=" + m.Dir, "XDG_CACHE_HOME=", "ZTCTL_CONFIG=" + m.Path("ztd-1.admin.yaml"), "ZTCTL_REQUEST_TIMEOUT=1m"})
	out, err := admin.Command(ctx, "ztctl", args...)
	if err != nil {
		err = fmt.Errorf("ztctl %s: %w\n%s", args[0], err, out)
	}
	return out, err
}

// confirm runs a command that waits for the proxies to confirm a change.
func (m *mesh) confirm(ctx context.Context, args ...string) error {
	_, err := m.ztctl(ctx, append(args, "--timeout", patience.String())...)
	return err
}

// apply changes documents. An empty spec removes a document.
func (m *mesh) apply(ctx context.Context, documents zttest.Documents) error {
	maps.Copy(m.Documents, documents)
	if err := os.WriteFile(m.Path("spec.yaml"), []byte(m.Documents.YAML()), 0o600); err != nil {
		return err
	}
	return m.confirm(ctx, "apply", "-f", "spec.yaml", "--yes")
}

// enroll creates a join token for an instance and starts its agent.
func (m *mesh) enroll(ctx context.Context, i *edgefleet.Instance) error {
	if _, err := m.ztctl(ctx, "token", "create", "--workload", i.Workload, "--out", i.Name+".token"); err != nil {
		return err
	}
	return m.startAgent(i, "--token-file", i.Name+".token")
}

func (m *mesh) startAgent(i *edgefleet.Instance, flags ...string) error {
	p, err := zttest.Start(zttest.Command{
		Name: i.Name, Path: m.Program("ztagent"), Dir: m.Dir, Env: m.Env, Log: m.Log(i.Name),
		Args: slices.Concat([]string{
			"run", "--data-dir", m.Path(i.Name), "--workload", i.Workload, "--address", i.Address, "--egress-address", i.Egress,
			"--envoy", m.envoy, "--envoy-concurrency", "1", "--drain-timeout", "0", "--deregister-on-exit",
			"--metrics-listen", i.Address + metricsPort, "--metrics-token-file", m.Path("metrics.token"),
		}, m.ServerFlags(), flags),
	})
	if err == nil {
		i.Agent = p
	}
	return err
}
