package agent_test

import (
	"bufio"
	"context"
	"fmt"
	"io"
	"net"
	"net/http"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest"
	"github.com/ztmesh/ztmesh/internal/zttest/edgetest"
	"github.com/ztmesh/ztmesh/internal/zttest/envoy"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/xds"
)

// proxyCounters reads the counters of an agent's Envoy.
type proxyCounters struct {
	t       *testing.T
	dataDir string
}

// sum adds up the numbers that follow the matches of a pattern on an admin page.
func (p proxyCounters) sum(page, pattern string) (total int) {
	p.t.Helper()
	text := must(envoy.NewAdmin(filepath.Join(p.dataDir, "envoy-admin.sock")).Get(p.t.Context(), page))(p.t)
	for _, match := range regexp.MustCompile(`(?m)`+pattern+`(\d+)$`).FindAllStringSubmatch(text, -1) {
		total += must(strconv.Atoi(match[1]))(p.t)
	}
	return total
}

// requestsTo returns the number of requests that the current clusters have sent to an instance.
func (p proxyCounters) requestsTo(address string) int {
	return p.sum("/clusters", "::"+regexp.QuoteMeta(address)+`:\d+::rq_total::`)
}

// churn describes the counters that a change of weights must not affect.
func (p proxyCounters) churn() string {
	return fmt.Sprintf("%d connections, %d cluster changes, %d listener changes", p.sum("/clusters", `^(?:svc|backend)/.*::cx_total::`),
		p.sum("/stats", `^cluster_manager\.cluster_(?:added|modified|removed): `), p.listenerChanges())
}

func (p proxyCounters) listenerChanges() int {
	return p.sum("/stats", `^listener_manager\.listener_(?:added|modified|removed|in_place_updated): `)
}

// steadyLoad sends requests until the test ends, and fails the test if one fails. The result waits for n further requests.
func steadyLoad(t *testing.T, send func() error) (wait func(n int64)) {
	var done atomic.Int64
	var senders sync.WaitGroup
	var stopped atomic.Bool
	t.Cleanup(func() { stopped.Store(true); senders.Wait() })
	for range 2 {
		senders.Go(func() {
			for ; !stopped.Load(); done.Add(1) {
				if err := send(); err != nil && !stopped.Swap(true) {
					t.Errorf("request %d: %v", done.Load(), err)
				}
			}
		})
	}
	return func(n int64) {
		t.Helper()
		n += done.Load()
		if mesh.Until(t, "the load continues", func() bool { return done.Load() >= n || stopped.Load() }); stopped.Load() {
			t.FailNow()
		}
	}
}

// fetchOK sends a request, and returns an error unless the status is 200. The headers are pairs of names and values.
func fetchOK(client *http.Client, url string, headers ...string) error {
	req, err := http.NewRequest(http.MethodGet, url, nil)
	if err != nil {
		return err
	}
	for i := 0; i < len(headers); i += 2 {
		req.Header.Set(headers[i], headers[i+1])
	}
	resp, err := client.Do(req)
	if err != nil {
		return err
	}
	defer resp.Body.Close()
	body, err := io.ReadAll(resp.Body)
	if err == nil && resp.StatusCode != http.StatusOK {
		return fmt.Errorf("got the status %d, the reason %q and the body %q", resp.StatusCode, resp.Header.Get(xds.ReasonHeader), body)
	}
	return err
}

// canaryRules returns rules that send testers and a percentage of the other requests to the second backend.
func canaryRules(stable, canary string, percent int) string {
	return fmt.Sprintf("rules: [{headers: {x-tester: ['yes']}, to: [{%[2]s}]}, {to: [{%[1]s, weight: %[3]d}, {%[2]s, weight: %[4]d}]}]", stable, canary, 100-percent, percent)
}

// shiftWeights moves all requests to a canary and back, and checks which instances receive them.
func shiftWeights(t *testing.T, caller proxyCounters, stable, canary string, load func(int64), setPercent func(int)) {
	t.Helper()
	before := caller.churn()
	for _, percent := range []int{0, 25, 50, 100, 0} {
		setPercent(percent)
		load(2) // the requests that started before the change
		toStable, toCanary := caller.requestsTo(stable), caller.requestsTo(canary)
		load(100)
		toStable, toCanary = caller.requestsTo(stable)-toStable, caller.requestsTo(canary)-toCanary
		if (toStable == 0) != (percent == 100) || (toCanary == 0) != (percent == 0) {
			t.Errorf("at %d%%, the stable instance got %d requests and the canary got %d", percent, toStable, toCanary)
		}
	}
	if after := caller.churn(); after != before {
		t.Errorf("the caller had %s before the weights changed, and has %s now", before, after)
	}
}

// echoOrStream responds with status 200. After an upgrade, it echoes the connection's data.
func echoOrStream(w http.ResponseWriter, r *http.Request) {
	if r.Header.Get("Upgrade") == "" {
		return
	}
	if conn, rest, err := http.NewResponseController(w).Hijack(); err == nil {
		defer conn.Close()
		_, _ = io.WriteString(conn, "HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n")
		_, _ = io.Copy(conn, rest)
	}
}

// openWebSocket starts a stream to echoOrStream. The result checks that the stream still works.
func openWebSocket(t *testing.T, conn net.Conn, host string) (ping func()) {
	t.Helper()
	t.Cleanup(func() { conn.Close() })
	must(io.WriteString(conn, "GET / HTTP/1.1\r\nHost: "+host+"\r\nConnection: Upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"))(t)
	reader := bufio.NewReader(conn)
	if resp := must(http.ReadResponse(reader, nil))(t); resp.StatusCode != http.StatusSwitchingProtocols {
		t.Fatalf("the upgrade got the status %d", resp.StatusCode)
	}
	return func() {
		t.Helper()
		must(io.WriteString(conn, "ping\n"))(t)
		must(reader.ReadString('\n'))(t)
	}
}

// TestCanary creates a route, moves all requests to a canary and back, and deletes the route, all under load.
func TestCanary(t *testing.T) {
	t.Run("workloads", func(t *testing.T) { testCanary(t, false, 0) })
	t.Run("subsets", func(t *testing.T) { testCanary(t, true, 0) })
	t.Run("shared host tables", func(t *testing.T) { testCanary(t, true, 60) })
}

// testCanary lets the caller call a number of other services too.
func testCanary(t *testing.T, subsets bool, others int) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	serves := "{serves: [{name: http, port: 8080, protocol: http, upgrades: [websocket], target: " + c.NewHandler(echoOrStream) + "}]}"
	docs := zttest.Documents{
		"Workload shop/web": "{}", "Workload shop/bystander": "{}", "Workload shop/api": serves, "Workload shop/orders": serves,
		"Grant shop/orders": "{from: {workloads: [web]}, to: {services: [orders]}}",
		"Grant shop/stream": "{from: {workloads: [web]}, to: {services: [orders], upgrades: [websocket]}}",
		"Grant shop/api":    "{from: {workloads: [web, bystander]}, to: {services: [api]}}",
	}
	workloads, backends := [2]string{"shop/orders", "shop/orders"}, [2]string{"service: orders", "service: orders, subset: canary"}
	if !subsets {
		docs["Workload shop/orders"], docs["Workload shop/v1"], docs["Workload shop/v2"] = "", serves, serves
		docs["Service shop/orders"] = "{workloads: [v1, v2]}"
		workloads, backends = [2]string{"shop/v1", "shop/v2"}, [2]string{"service: v1", "service: v2"}
	}
	for i := range others {
		docs[fmt.Sprint("Workload shop/a", i)] = serves
		docs[fmt.Sprint("Grant shop/a", i)] = fmt.Sprintf("{from: {workloads: [web]}, to: {services: [a%d]}}", i)
	}
	c.Apply(docs.YAML())
	stable, bystander := c.Run(workloads[0]), c.Run("shop/bystander")
	canary, cfg := withEnvoy(t, c.config(t, workloads[1])), withEnvoy(t, c.config(t, "shop/web"))
	if cfg.Preload = 0; subsets {
		canary.Subset = "canary"
	}
	start(t, canary).waitServing(t)
	web, counters := demandingCaller{start(t, cfg), t}, proxyCounters{t, cfg.DataDir}
	web.waitListening()
	web.waitServing(t)
	transport := &http.Transport{DialContext: func(context.Context, string, string) (net.Conn, error) { return web.dial() }}
	t.Cleanup(transport.CloseIdleConnections)
	get := func(headers ...string) error {
		return fetchOK(&http.Client{Transport: transport}, "http://orders.shop.mesh/", headers...)
	}
	mesh.Until(t, "both instances respond", func() bool {
		return get() == nil && counters.requestsTo(stable.Address) > 0 && counters.requestsTo(canary.Address) > 0
	})
	c.Settle(canary.Address) // a starting instance gets no share
	routes := must(envoy.NewAdmin(filepath.Join(cfg.DataDir, "envoy-admin.sock")).Get(t.Context(), "/config_dump?resource=dynamic_route_configs"))(t)
	if shared := strings.Contains(routes, "cluster_specifiers.lua"); shared != (others > 0) {
		t.Fatalf("with %d other services, got shared host tables = %t", others, shared)
	}
	ping, listeners := openWebSocket(t, must(web.dial())(t), "orders.shop.mesh"), counters.listenerChanges()
	load := steadyLoad(t, func() error { return get() })
	route := func(rules string) {
		t.Helper()
		if docs["ServiceRoute shop/orders"] = ""; rules != "" {
			docs["ServiceRoute shop/orders"] = "{service: orders, " + rules + "}"
		}
		for _, p := range c.receipt(t, c.Servers[0], c.Submit(docs.YAML()).Revision).Proxies {
			if p.Workload != "shop/web" {
				t.Errorf("the route affects %s", p.Workload)
			}
		}
		ping()
		load(20)
	}

	route("rules: [{to: [{" + backends[0] + "}]}]")
	route(strings.Replace(canaryRules(backends[0], backends[1], 0), "100", "1", 1))
	check(t, get("x-tester", "yes"))
	pingRouted := openWebSocket(t, must(web.dial())(t), "orders.shop.mesh")
	shiftWeights(t, counters, stable.Address, canary.Address, load, func(percent int) { route(canaryRules(backends[0], backends[1], percent)) })
	route("rules: [{to: [{" + backends[1] + "}]}]")
	route("")
	pingRouted()
	if got := counters.listenerChanges(); got != listeners || strings.Contains(web.clusters(), xds.BackendPrefix) {
		t.Errorf("the route has changed %d listeners, or has left a cluster behind", got-listeners)
	}
	bystander.WaitAcked()
}

// TestCanaryAtGateway is like TestCanary for the subsets in an EdgeRoute.
func TestCanaryAtGateway(t *testing.T) {
	t.Parallel()
	w := edgetest.New(t, edgetest.Config{App: echoOrStream, Documents: map[string]string{
		"Grant wiki/staff": "{from: {gateways: [edge/public], anonymous: true}, to: {services: [wiki], ports: [http]}}",
	}}).Start(1)
	canary, counters := w.EnrolInSubset(edgetest.Workload, "canary").Start(), proxyCounters{t, w.Gateways[0].Config.DataDir}
	client := w.PooledClient(false)
	get := func(headers ...string) error { return fetchOK(client, edgetest.WikiURL, headers...) }
	mesh.Until(t, "the canary responds", func() bool { return get() == nil && counters.requestsTo(canary.Address) > 0 })
	w.Settle(canary.Address) // a starting instance gets no share
	load := steadyLoad(t, func() error { return get() })
	route := func(rules string) {
		w.Change(map[string]string{"EdgeRoute wiki/wiki": "{gateways: [edge/public], hosts: [wiki.corp.example, docs.corp.example], " + rules + "}"})
		load(20)
	}
	const stable, subset = "service: wiki", "service: wiki, subset: canary"
	route(strings.Replace(canaryRules(stable, subset, 0), "100", "1", 1))
	check(t, get("x-tester", "yes"))
	shiftWeights(t, counters, w.Callee.Config.Address, canary.Address, load, func(percent int) { route(canaryRules(stable, subset, percent)) })
	route("rules: [{to: [{service: wiki}]}]")
}
