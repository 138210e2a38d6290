package agent_test

import (
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// blockingApp is an application that holds requests for /wait until release is closed. It responds to all
// other requests immediately.
type blockingApp struct {
	target  string
	waiting chan struct{} // receives a value for each request that waits
	release chan struct{} // closed by the test to let the requests finish
}

func newBlockingApp(c cluster) *blockingApp {
	h := &blockingApp{waiting: make(chan struct{}, 100), release: make(chan struct{})}
	h.target = c.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		if r.URL.Path == "/wait" {
			h.waiting <- struct{}{}
			select {
			case <-h.release:
			case <-r.Context().Done():
			}
		}
		fmt.Fprint(w, "ok")
	})
	return h
}

// call sends a GET request to a service through a workload's proxy.
func call(ctx context.Context, egress, host, path string) error {
	return send(ctx, http.MethodGet, egress, host, path)
}

// send sends a request to a service through a workload's proxy.
func send(ctx context.Context, method, egress, host, path string) error {
	req, err := http.NewRequestWithContext(ctx, method, "http://"+net.JoinHostPort(egress, "15001")+path, nil)
	if err != nil {
		return err
	}
	req.Host = host
	resp, err := http.DefaultClient.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && string(body) != "ok" {
		err = fmt.Errorf("%s: %s", resp.Status, body)
	}
	return err
}

// calls starts n requests for /wait and returns once all of them have reached the application. The returned
// channel receives their results.
func (h *blockingApp) calls(t *testing.T, n int, egress string) <-chan error {
	t.Helper()
	results := make(chan error, n)
	for range n {
		go func() { results <- call(t.Context(), egress, "orders.shop.mesh", "/wait") }()
	}
	for range n {
		select {
		case <-h.waiting:
		case err := <-results:
			t.Fatalf("a call has finished early: %v", err)
		case <-time.After(mesh.Patience):
			t.Fatal("a call has not reached the application")
		}
	}
	return results
}

// healthy returns how many instances of orders the agent's proxy considers healthy.
func (r *running) healthy(t *testing.T) uint64 { return r.membership(t, "healthy") }

// membership returns how many instances of orders the agent's proxy has in its cluster. The kind argument
// selects the Envoy statistic: "healthy" or "total".
func (r *running) membership(t *testing.T, kind string) uint64 {
	n, err := envoy.NewAdmin(filepath.Join(r.cfg.DataDir, "envoy-admin.sock")).Stat(t.Context(), "cluster.svc/shop/orders/http.membership_"+kind)
	if err != nil {
		return 0 // Envoy is not responding yet
	}
	return n
}

// TestDrain checks that stopping an agent does not interrupt any request. Active requests finish, and another
// instance serves new requests.
func TestDrain(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	app := newBlockingApp(c)
	c.Apply(strings.Replace(fmt.Sprintf(spec, "1h"), "port: 8080,", fmt.Sprintf("port: 8080, target: %q,", app.target), 1))
	agents := map[string]*running{}
	for name, workload := range map[string]string{"web": "shop/web", "first": "shop/orders", "second": "shop/orders"} {
		cfg := withEnvoy(t, c.config(t, workload))
		cfg.DrainTimeout = agent.DefaultDrainTimeout
		agents[name] = start(t, cfg)
	}
	web := agents["web"].cfg.EgressAddress
	c.Until("web can call both instances", func() bool {
		return agents["web"].healthy(t) == 2 && call(t.Context(), web, "orders.shop.mesh", "/") == nil
	})
	load := zttest.StartCalls(t.Context(), 4, 5*time.Millisecond, func(ctx context.Context) error {
		return call(ctx, web, "orders.shop.mesh", "/")
	})
	inFlight := app.calls(t, 4, web) // two for each instance

	stopped := make(chan struct{})
	go func() { defer close(stopped); agents["first"].stop() }()
	c.Until("web only calls the other instance", func() bool { return agents["web"].healthy(t) == 1 })
	close(app.release)
	for range 4 {
		if err := <-inFlight; err != nil {
			t.Errorf("a request that was running: %v", err)
		}
	}
	<-stopped
	if passed, err := load.Stop(); err != nil {
		t.Error(err)
	} else {
		t.Logf("%d calls, all answered", passed)
	}
}

// TestRollingRestart restarts two instances in turn under load. The control plane notifies callers when an
// instance shuts down, and each POST must arrive exactly once.
func TestRollingRestart(t *testing.T) {
	t.Parallel()
	c := newCluster(t, "1h")
	var mu sync.Mutex
	arrived := map[string]int{}
	app := c.NewHandler(func(w http.ResponseWriter, r *http.Request) {
		mu.Lock()
		arrived[r.URL.Path]++
		mu.Unlock()
		fmt.Fprint(w, "ok")
	})
	c.Apply(strings.NewReplacer("port: 8080,", fmt.Sprintf("port: 8080, target: %q,", app), "[GET]", "[POST]").Replace(fmt.Sprintf(spec, "1h")))
	web := start(t, withEnvoy(t, c.config(t, "shop/web")))
	var instances []*running
	for range 2 {
		cfg := withEnvoy(t, c.config(t, "shop/orders"))
		cfg.DrainTimeout = agent.DefaultDrainTimeout
		instances = append(instances, start(t, cfg))
	}
	all := func() bool { return web.membership(t, "total") == 2 && web.healthy(t) == 2 }
	c.Until("web can call both instances", all)
	c.Until("a call through web succeeds", func() bool {
		return send(t.Context(), http.MethodPost, web.cfg.EgressAddress, "orders.shop.mesh", "/first") == nil
	})
	var sent atomic.Int64
	load := zttest.StartCalls(t.Context(), 4, 5*time.Millisecond, func(ctx context.Context) error {
		return send(ctx, http.MethodPost, web.cfg.EgressAddress, "orders.shop.mesh", fmt.Sprint("/", sent.Add(1)))
	})
	for _, r := range instances {
		stopped := make(chan struct{})
		go func() { defer close(stopped); r.stop() }()
		c.Until("web no longer has the instance", func() bool { return web.membership(t, "total") == 1 })
		<-stopped
		again := r.cfg
		again.DrainTimeout = 0
		start(t, again)
		c.Until("web can call both instances again", all)
	}
	passed, err := load.Stop()
	check(t, err)
	for path, n := range arrived {
		if n != 1 {
			t.Errorf("POST %s arrived %d times", path, n)
		}
	}
	if answered := passed + 1; len(arrived) != answered {
		t.Errorf("%d requests arrived, and %d were answered", len(arrived), answered)
	}
}

// TestGatewayLifecycle starts a gateway while one of its ports is taken, and stops it behind a load balancer.
func TestGatewayLifecycle(t *testing.T) {
	t.Parallel()
	m := credmesh.New(t, "127.0.0.1", credmesh.Document("Credential", "site", "{hosts: [shop.example], certificate: {}}")+
		credmesh.Document("EdgeGateway", "web", "{httpPort: 18080, listeners: [{host: shop.example, port: 18443, certificate: site}]}"))
	taken := must(net.Listen("tcp", net.JoinHostPort(m.Agent.Address, "18443")))(t)
	defer taken.Close()
	m.Agent.DrainTimeout = 24 * time.Second
	stop := m.StartAgent()
	m.Until("the status and the agent's log have the fix", func() bool {
		const hint = "stop the program that uses the port"
		proxies := m.Status()
		return len(proxies) == 1 && len(proxies[0].Nacks) == 1 && strings.Contains(proxies[0].Nacks[0].Message, hint) &&
			strings.Contains(m.AgentLog.String(), hint)
	})

	// Like most load balancers, the client keeps no connection between its checks.
	balancer := &http.Client{Timeout: mesh.Patience, Transport: &http.Transport{DisableKeepAlives: true}}
	health := func(want int) func() bool {
		return func() bool {
			resp, err := balancer.Get("http://" + net.JoinHostPort(m.Agent.Address, "18080") + xds.HealthPath)
			return err == nil && resp.Body.Close() == nil && resp.StatusCode == want
		}
	}
	m.Until("the gateway is healthy", health(http.StatusOK))
	stopped := make(chan struct{})
	go func() { defer close(stopped); stop() }()
	m.Until("the agent drains", func() bool { return strings.Contains(m.AgentLog.String(), `"accepting_for":"8s"`) })
	m.Until("the gateway fails its health check", health(http.StatusServiceUnavailable))
	<-stopped
}
