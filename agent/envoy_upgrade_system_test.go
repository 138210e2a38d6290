//go:build system && linux

package agent_test

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"fmt"
	"net"
	"net/http"
	"os"
	"path/filepath"
	"strings"
	"sync"
	"sync/atomic"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/credmesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/webca"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// TestEnvoyUpgradeUnderLoad replaces the Envoys of a caller and a callee while requests that cannot be retried flow
// between them. It needs its own network namespace for the sysctl.
func TestEnvoyUpgradeUnderLoad(t *testing.T) {
	t.Parallel()
	if !enterNamespace(t) {
		return
	}
	check(t, os.WriteFile("/proc/sys/net/ipv4/tcp_migrate_req", []byte("1"), 0o600))
	c := newUpgradeCluster(t)
	var agents []*running
	for _, workload := range []string{"shop/web", "shop/orders"} {
		cfg := c.upgradable(t, workload)
		cfg.Preload, cfg.Envoy.Concurrency = 0, 2
		agents = append(agents, start(t, cfg).waitReady(t))
	}
	egress := agents[0].cfg.EgressAddress
	c.Until("a request succeeds", func() bool { return call(t.Context(), egress, "orders.shop.mesh", "/") == nil })
	http.DefaultClient.CloseIdleConnections()
	session(t, agents[0]).Close()

	var requests, connections atomic.Uint64
	requests.Add(1)
	loading, stopLoad := context.WithCancel(t.Context())
	var load sync.WaitGroup
	defer load.Wait()
	defer stopLoad()
	repeat := func(count *atomic.Uint64, f func() error) {
		load.Go(func() {
			for ; loading.Err() == nil; time.Sleep(5 * time.Millisecond) {
				if err := f(); err != nil {
					t.Errorf("at %s: %v", time.Now().Format(time.StampMilli), err)
					return
				}
				count.Add(1)
			}
		})
	}
	for _, keepAlive := range []bool{true, true, false} {
		client := &http.Client{Transport: &http.Transport{DisableKeepAlives: !keepAlive}}
		repeat(&requests, func() error {
			req := must(http.NewRequestWithContext(t.Context(), http.MethodPost, "http://"+net.JoinHostPort(egress, "15001"), nil))(t)
			req.Host = "orders.shop.mesh"
			resp, err := client.Do(req)
			if err == nil && (resp.Body.Close() != nil || resp.StatusCode != http.StatusOK) {
				err = fmt.Errorf("POST: %s", resp.Status)
			}
			return err
		})
	}
	repeat(&connections, func() error {
		conn, err := net.Dial("tcp", net.JoinHostPort(egress, "7001"))
		if err != nil {
			return err
		}
		defer conn.Close()
		return echo(conn)
	})

	upgrade := func(i int, change func(*agent.Config)) {
		t.Helper()
		transaction, before, cfg := session(t, agents[0]), agents[i].envoys(t).PID, agents[i].cfg
		change(&cfg)
		agents[i] = agents[i].reload(t, cfg)
		if s := agents[i].envoys(t); s.PID == before || s.Draining == nil {
			t.Fatalf("%s: %+v", cfg.Workload, s)
		}
		check(t, echo(transaction))
		transaction.Close()
	}
	finish := func() {
		t.Helper()
		for _, r := range agents {
			c.Until("the old process has ended", func() bool { return r.envoys(t).Draining == nil })
		}
	}
	build := func(name string) func(*agent.Config) {
		return func(cfg *agent.Config) { installEnvoy(t, cfg.Envoy.Path, name) }
	}
	upgrade(1, build("second"))
	upgrade(0, build("second"))
	finish()
	upgrade(0, func(cfg *agent.Config) { cfg.OnDemand = false }) // the processes need different listeners
	finish()
	stopLoad()
	load.Wait()
	var counted uint64
	defer func() {
		t.Logf("%d requests, of which the servers have counted %d, and %d TCP connections", requests.Load(), counted, connections.Load())
	}()
	c.Until("the servers have counted the requests of all processes", poll.Paced(func() bool {
		resp, _ := c.Admin().GetTraffic(t.Context(), &ztv1.GetTrafficRequest{Query: &ztv1.TrafficQuery{Window: durationpb.New(10 * time.Minute)}})
		if rows := resp.GetRows(); len(rows) == 1 {
			counted = rows[0].Counts.Succeeded
		}
		return counted >= requests.Load()
	}))
	if counted != requests.Load() {
		t.Errorf("the servers have counted %d of %d requests", counted, requests.Load())
	}

	// Rolling back also works without a server.
	loading, stopLoad = context.WithCancel(t.Context())
	defer stopLoad()
	c.Servers[0].Stop()
	repeat(&requests, func() error { return send(t.Context(), http.MethodPost, egress, "orders.shop.mesh", "/") })
	upgrade(1, build(""))
	upgrade(0, build(""))
}

// TestInterceptionWaitsForEnvoy turns interception on and off while the upgrade of Envoy fails or waits.
func TestInterceptionWaitsForEnvoy(t *testing.T) {
	t.Parallel()
	if !enterNamespace(t) {
		return
	}
	ip(t, "address add 10.0.0.1 dev lo")
	ip(t, "address add 10.0.0.2 dev lo")
	c := upgradeCluster{cluster: newClusterAt(t, "10.0.0.1")}
	c.app, c.echo = newBlockingApp(c.cluster), c.NewTCPApp()
	c.Apply(c.spec("", "GET, POST"))
	caller, cfg := withEnvoy(t, c.config(t, "shop/web")), adopting(t, c.config(t, "shop/orders"))
	caller.Address, cfg.Address = "10.0.0.1", "10.0.0.2"
	web := start(t, caller)
	orders, working := start(t, cfg).waitReady(t), cfg.Envoy.Path
	wantRules := func(upgrade string, want bool) {
		t.Helper()
		c.Until("the upgrade is "+upgrade, func() bool { return orders.envoys(t).Upgrade == upgrade })
		if _, err := agent.InterceptionRules(cfg.DataDir); (err == nil) != want {
			t.Fatalf("intercept %v, upgrade %q: reading the rules returns the error %v", cfg.Intercept, upgrade, err)
		}
		session(t, web).Close()
	}
	held := session(t, web)
	cfg.Envoy.Concurrency++
	orders = orders.reload(t, cfg)
	cfg.Intercept = []string{"12345"}
	orders = orders.reload(t, cfg)
	wantRules(agent.UpgradeWaiting, false)
	held.Close()
	wantRules("", true)

	// This Envoy fails only after it has replaced the stored configuration.
	cfg.Intercept, cfg.Envoy.UpgradeTimeout, cfg.Envoy.Path = nil, time.Millisecond, filepath.Join(t.TempDir(), "envoy")
	install(t, cfg.Envoy.Path, strings.NewReader("#!/bin/sh\nexec "+working+
		` --disable-extensions envoy.filters.network/envoy.filters.network.tcp_proxy "$@"`))
	orders = orders.reload(t, cfg)
	c.Until("the upgrade has failed", func() bool { return orders.envoys(t).Upgrade == agent.UpgradeFailed })
	c.Confirm(c.spec("", "GET")) // the failed Envoy's NACK may still be in the status
	wantRules(agent.UpgradeFailed, true)
	cfg.Envoy.Path = working
	orders = orders.reload(t, cfg)
	wantRules("", false)
}

// TestGatewayEnvoyUpgrade upgrades a gateway that clients keep visiting, with and without a server.
func TestGatewayEnvoyUpgrade(t *testing.T) {
	t.Parallel()
	if !enterNamespace(t) {
		return
	}
	check(t, os.WriteFile("/proc/sys/net/ipv4/tcp_migrate_req", []byte("1"), 0o600))
	ca, m := webca.New(t), credmesh.New(t, "127.0.0.1", credmesh.Gateway([]string{"host: shop.example, certificate: shop"}, "", "[shop.example]")+
		credmesh.Document("Credential", "shop", "{hosts: [shop.example], certificate: {}}"))
	chain, key := ca.IssuePEM("shop.example")
	m.Set("shop", chain+key)
	cfg := adopting(t, m.Agent)
	r := start(t, cfg).waitReady(t)
	m.AwaitVisit("shop.example", ca.PEM(), nil).Close()

	visiting, stop := context.WithCancel(t.Context())
	var clients sync.WaitGroup
	defer clients.Wait()
	defer stop()
	for _, keepAlive := range []bool{true, false} {
		config := &tls.Config{ServerName: "shop.example", RootCAs: x509.NewCertPool()}
		config.RootCAs.AppendCertsFromPEM([]byte(ca.PEM()))
		transport := &http.Transport{TLSClientConfig: config, DisableKeepAlives: !keepAlive, ForceAttemptHTTP2: keepAlive}
		clients.Go(func() {
			for ; visiting.Err() == nil; time.Sleep(10 * time.Millisecond) {
				req := must(http.NewRequestWithContext(t.Context(), http.MethodPost, fmt.Sprintf("https://%s:%d", cfg.Address, credmesh.HTTPSPort), nil))(t)
				req.Host = "shop.example"
				if resp, err := transport.RoundTrip(req); err != nil || resp.Body.Close() != nil || resp.StatusCode != http.StatusFound {
					t.Errorf("a visit: %v, %v", resp, err)
					return
				}
			}
		})
	}
	for range 2 {
		before := r.envoys(t).PID
		cfg.Envoy.Concurrency++
		r = r.reload(t, cfg)
		if s := r.envoys(t); s.PID == before {
			t.Fatalf("after the reload: %+v", s)
		}
		m.Until("the old process has ended", func() bool { return !alive(before) })
		m.Servers[0].Stop()
	}
}
