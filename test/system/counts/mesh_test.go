//go:build system

package counts_test

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"net"
	"net/url"
	"os"
	"slices"
	"strings"
	"syscall"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/fleet"
)

// These constants are the namespaces.
const (
	withAgent = "agent"
	agentless = "agentless"
)

var namespaces = []string{withAgent, agentless}

// shop is the spec of a namespace. Its parameters are the namespace and the addresses of the three applications.
const shop = `---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: %[1]s, name: web}
spec: {tcpCalls: [{service: "orders:db", localPort: 7000}]}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Workload
metadata: {namespace: %[1]s, name: orders}
spec:
  serves:
  - {name: http, port: 8443, protocol: http, target: %[2]q}
  - {name: grpc, port: 9443, protocol: grpc, target: %[3]q}
  - {name: db, port: 7443, protocol: tcp, target: %[4]q}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: %[1]s, name: read}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [http], methods: [GET]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: %[1]s, name: check}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [grpc], methods: [grpc.health.v1.Health/Check]}}
---
apiVersion: ztmesh.dev/v1alpha1
kind: Grant
metadata: {namespace: %[1]s, name: db}
spec: {from: {workloads: [web]}, to: {services: [orders], ports: [db]}}
`

const (
	metricsPort  = ":7405"
	metricsToken = "0123456789abcdef"
)

// mesh consists of three servers, and of one caller and several callees in each namespace.
type mesh struct {
	*fleet.Test
	web     map[string]*proxy   // by namespace
	orders  map[string][]*proxy // by namespace
	proxies int                 // the number of enrolled instances
	load    *load
}

// proxy is an instance that can be restarted.
type proxy struct {
	*zttest.Process // the agent, or Envoy if there is no agent
	name            string
	address, egress string
	command         []string
	admin           *envoy.Admin
}

func begin(t *testing.T) *mesh {
	t.Helper()
	m := &mesh{Test: fleet.NewTest(t, patience), web: map[string]*proxy{}, orders: map[string][]*proxy{}}
	m.Env = append(m.Env, "ZTCTL_CONFIG="+m.Path("ztd-1.admin.yaml"))
	tokenFile, err := m.TokenFile("metrics", metricsToken)
	m.Check(err)
	var servers []*fleet.Server
	for n := 1; n <= 3; n++ {
		servers = append(servers, &fleet.Server{Name: fmt.Sprintf("ztd-%d", n), Host: m.Block.At(n), Flags: []string{
			"--traffic-metrics-listen", m.Block.At(n) + metricsPort, "--traffic-metrics-token-file", tokenFile,
		}})
	}
	m.Check(m.Begin(m.Context(), "counts.example", servers))

	app := func(a *zttest.App, err error) string {
		m.Check(err)
		t.Cleanup(a.Close)
		return a.Address()
	}
	at := net.JoinHostPort(m.Block.At(9), "0")
	http, grpc, tcp := app(zttest.NewHTTPApp("orders", at)), app(zttest.NewGRPCApp(at)), app(zttest.NewTCPApp(at))
	for _, namespace := range namespaces {
		m.Apply(0, fleet.Documents(fmt.Sprintf(shop, namespace, http, grpc, tcp)))
		m.web[namespace] = m.enroll(namespace, "web")
	}
	m.addInstances(1)
	m.load = newLoad(m)
	return m
}

// addInstances adds instances of orders to each namespace, and waits until the callers use them.
func (m *mesh) addInstances(n int) {
	m.T.Helper()
	for _, namespace := range namespaces {
		for range n {
			m.orders[namespace] = append(m.orders[namespace], m.enroll(namespace, "orders"))
		}
	}
	m.waitHealthy()
}

// enroll starts a new instance of a workload.
func (m *mesh) enroll(namespace, workload string) *proxy {
	m.T.Helper()
	binary, err := envoy.Find()
	m.Check(err)
	m.proxies++
	p := &proxy{name: fmt.Sprintf("%s-%d", workload, m.proxies), address: m.Block.At(10 + m.proxies), egress: m.Block.At(30 + m.proxies)}
	workload = namespace + "/" + workload
	flags := append(m.ServerFlags(), "--workload", workload, "--token-file", m.WorkloadToken(p.name, workload), "--address", p.address, "--egress-address", p.egress)
	if namespace == withAgent {
		p.command = slices.Concat([]string{m.Program("ztagent"), "run", "--data-dir", p.name, "--envoy", binary, "--envoy-concurrency", "1"}, flags)
		p.admin = envoy.NewAdmin(m.Path(p.name, "envoy-admin.sock"))
	} else {
		_, err := m.Command(m.Context(), "ztctl", slices.Concat([]string{"bootstrap", p.name}, flags)...)
		m.Check(err)
		p.command = []string{binary, "-c", m.Path(p.name, "bootstrap.json"), "--concurrency", "1", "--disable-hot-restart", "--log-level", "warning"}
		p.admin = envoy.NewAdmin(m.Path(p.name, "admin.sock"))
	}
	m.start(p)
	return p
}

// start starts or restarts an instance. It does not wait until the instance is ready.
func (m *mesh) start(p *proxy) {
	m.T.Helper()
	var err error
	p.Process, err = zttest.Start(zttest.Command{Name: p.name, Path: p.command[0], Args: p.command[1:], Dir: m.Dir, Env: m.Env, Log: m.Log(p.name)})
	m.Check(err)
	process := p.Process
	m.T.Cleanup(func() {
		if process.Stop(0); m.T.Failed() {
			m.T.Logf("--- the last lines of %s\n%s", process.Log(), zttest.Tail(process.Log(), 5))
		}
	})
}

// killEnvoy kills the Envoy process of an agent, which then starts another one.
func (m *mesh) killEnvoy(p *proxy) {
	m.T.Helper()
	log, err := os.ReadFile(p.Log())
	m.Check(err)
	var last struct{ PID int }
	for line := range strings.Lines(string(log)) {
		if strings.Contains(line, `"msg":"envoy started"`) {
			m.Check(json.Unmarshal([]byte(line), &last))
		}
	}
	if last.PID == 0 {
		m.T.Fatalf("%s has not logged the start of Envoy", p.name)
	}
	m.Check(syscall.Kill(last.PID, syscall.SIGKILL))
}

// startServers starts the servers that are not running.
func (m *mesh) startServers() {
	m.T.Helper()
	for _, s := range m.Servers {
		if !s.Running() {
			m.Check(s.Start(m.Site))
		}
	}
	for _, s := range m.Servers {
		m.Until(s.Name+" to become ready", func(ctx context.Context) error {
			_, err := s.Get(ctx, "/readyz")
			return err
		})
	}
}

// waitHealthy waits until the callers have a healthy endpoint for every port of every instance.
func (m *mesh) waitHealthy() {
	m.T.Helper()
	const ports = 3
	for _, p := range slices.Concat(m.orders[withAgent], m.orders[agentless], slices.Collect(maps.Values(m.web))) {
		m.Until(p.name+" to become ready", func(ctx context.Context) error {
			_, err := p.admin.Get(ctx, "/ready")
			return err
		})
	}
	for namespace, web := range m.web {
		m.Until("healthy endpoints in the namespace "+namespace, func(ctx context.Context) error {
			stats, err := web.admin.Get(ctx, "/stats?type=Gauges&filter="+url.QueryEscape(`^cluster\.svc/.*\.membership_healthy$`))
			if err == nil && strings.Count(stats, fmt.Sprintf(": %d\n", len(m.orders[namespace]))) < ports {
				err = fmt.Errorf("the caller's statistics are:\n%s", stats)
			}
			return err
		})
	}
}

// raftIndex returns the index of the last Raft log entry that the leader has applied.
func (m *mesh) raftIndex() string {
	m.T.Helper()
	state, err := m.Servers[m.LeaderIndex()].Get(m.Context(), "/debug/state")
	m.Check(err)
	index, _, _ := strings.Cut(state, " ")
	return index
}

// ask runs a command and decodes its JSON output.
func (m *mesh) ask(ctx context.Context, into any, program string, args ...string) error {
	out, err := m.Command(ctx, program, append(args, "-o", "json")...)
	if err != nil {
		return err
	}
	return json.Unmarshal([]byte(out), into)
}
