package agent_test

import (
	"context"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest"
)

// TestNetworkGatewayUpgrade replaces the Envoy of a gateway's only instance under load. The callers must leave the old process
// without waiting for its deadline.
func TestNetworkGatewayUpgrade(t *testing.T) {
	t.Parallel()
	w := newNetworkWorld(t)
	cfg := w.upgradable(t, "mesh/site")
	cfg.Address = w.gateways[0]
	gateway := start(t, cfg).waitReady(t)
	w.run("shop/orders", func(c *agent.Config) { c.Address, c.Servers = w.hosts[0], []string{w.gateways[0] + ":7401"} })
	w.web = w.run("shop/web", func(*agent.Config) {})
	call := func(context.Context) error {
		_, _, err := w.get("http.orders.shop.mesh", "/", "")
		return err
	}
	w.until("a call passes the gateway", func() error { return w.expectWhy("GET orders:http /", true, "go through its gateway") })
	w.until("a call works", func() error { return call(t.Context()) })

	load, before := zttest.StartCalls(t.Context(), 2, 5*time.Millisecond, call), gateway.envoys(t).PID
	installEnvoy(t, cfg.Envoy.Path, "second")
	gateway = gateway.reload(t, cfg)
	w.Until("the old Envoy exits", func() bool {
		s := gateway.envoys(t)
		return s.PID != before && s.Draining == nil
	})
	if passed, err := load.Stop(); err != nil || passed == 0 {
		t.Errorf("%d requests passed during the upgrade, and others failed: %v", passed, err)
	}
}
