package agent_test

import (
	"fmt"
	"net/http"
	"strings"
	"syscall"
	"testing"
	"time"

	"google.golang.org/protobuf/types/known/durationpb"

	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A loadGenerator sends requests from web to orders, and knows how many of them have succeeded.
type loadGenerator struct {
	t         *testing.T
	c         cluster
	web       *running
	succeeded uint64
}

// newLoadGenerator gives orders an application, and starts the agent of web.
func newLoadGenerator(t *testing.T, c cluster) *loadGenerator {
	app := c.NewHandler(func(w http.ResponseWriter, _ *http.Request) { fmt.Fprint(w, "ok") })
	c.Apply(strings.Replace(fmt.Sprintf(spec, "1h"), "port: 8080,", fmt.Sprintf("port: 8080, target: %q,", app), 1))
	return &loadGenerator{t: t, c: c, web: start(t, withEnvoy(t, c.config(t, "shop/web")))}
}

// send returns when n more requests have succeeded. The proxy of orders has then counted all of them, because it logs
// a request before its only worker thread handles the final request, which it denies.
func (l *loadGenerator) send(n int) {
	l.t.Helper()
	for range n {
		mesh.Until(l.t, "a request succeeds", func() bool { return call(l.t.Context(), l.web.cfg.EgressAddress, "orders.shop.mesh", "/") == nil })
		l.succeeded++
	}
	l.c.Until("a request is denied", func() bool {
		err := send(l.t.Context(), http.MethodPost, l.web.cfg.EgressAddress, "orders.shop.mesh", "/")
		return err != nil && strings.HasPrefix(err.Error(), "403")
	})
}

// waitCounted waits until the servers have counted the successful requests, and fails if they have counted more.
func (l *loadGenerator) waitCounted(when string) {
	l.t.Helper()
	var counted uint64
	mesh.Until(l.t, fmt.Sprintf("the servers have counted %d requests %s", l.succeeded, when), poll.Paced(func() bool {
		resp, err := l.c.Admin().GetTraffic(l.t.Context(), &ztv1.GetTrafficRequest{Query: &ztv1.TrafficQuery{Window: durationpb.New(10 * time.Minute)}})
		if err == nil && len(resp.Rows) == 1 {
			counted = resp.Rows[0].Counts.Succeeded
		}
		return counted >= l.succeeded
	}))
	if counted != l.succeeded {
		l.t.Fatalf("the servers have counted %d requests %s, want %d", counted, when, l.succeeded)
	}
}

// TestTrafficAcrossRestarts checks that the counts are exact after the agent, the server and Envoy have restarted, and
// after the instance has deregistered.
func TestTrafficAcrossRestarts(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{})}
	load := newLoadGenerator(t, c)
	cfg := withEnvoy(t, c.config(t, "shop/orders"))
	orders := start(t, cfg)
	load.send(5)
	orders.stop()

	orders = start(t, cfg)
	load.send(7)
	load.waitCounted("after an agent restart")

	load.send(11)
	c.Servers[0].Stop()
	orders.stop()
	c.Servers[0].Start()
	cfg.MetricsListen, cfg.MetricsTokenFile, cfg.DeregisterOnExit = cfg.Address+":15020", metricsTokenFile(t), true
	orders = start(t, cfg)
	load.send(13)
	orders.waitMetrics(t, metricsToken, `zt_agent_requests_total{outcome="success",port="http",side="inbound"} 13`)

	check(t, syscall.Kill(orders.envoyPID(t, 1), syscall.SIGKILL))
	orders.envoyPID(t, 2)
	load.send(17)
	orders.waitMetrics(t, metricsToken, `zt_agent_requests_total{outcome="success",port="http",side="inbound"} 30`,
		`zt_agent_request_duration_seconds_count{port="http",side="inbound"} 30`, "zt_agent_envoy_restarts_total 1")
	load.waitCounted("after a restart of the server and of Envoy")

	load.send(19)
	orders.stop()
	check(t, orders.err)
	load.waitCounted("after the deregistration")
}

// TestTrafficAfterMove checks that the counts are exact after the agent has moved to another server.
func TestTrafficAfterMove(t *testing.T) {
	t.Parallel()
	c := cluster{mesh.New(t, mesh.Config{Servers: 3})}
	load := newLoadGenerator(t, c)
	orders := start(t, withEnvoy(t, c.config(t, "shop/orders")))
	load.send(5)
	load.waitCounted("before the move")

	var first *mesh.Server
	c.Until("the proxy is connected to a server", func() bool {
		config := orders.waitServing(t).Configuration
		for _, s := range c.Servers {
			if config != nil && s.Addresses().Node == config.Server {
				first = s
			}
		}
		return first != nil
	})
	load.send(7)
	first.Stop()
	load.send(11)
	orders.stop()
	first.Start()
	start(t, orders.cfg) // the agent may have saved a report that the stopping server did not acknowledge
	load.waitCounted("after the move")
}
