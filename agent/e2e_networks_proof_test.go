package agent_test

import (
	"fmt"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent"
	"github.com/ztmesh/ztmesh/internal/zttest/mesh"
)

// TestNetworkMembership declares a network around a running instance, and then removes the network.
func TestNetworkMembership(t *testing.T) {
	t.Parallel()
	clock := &mesh.Clock{}
	w := &networkWorld{cluster: cluster{mesh.New(t, mesh.Config{Clock: clock})}, t: t}
	host, gateway := w.Loopback(), w.Loopback()
	declare := func(networks string) {
		w.Apply("{apiVersion: ztmesh.dev/v1alpha1, kind: Mesh, metadata: {namespace: mesh, name: mesh}, spec: {trustDomain: shop.example, svidTTL: 1m" + networks + "}}")
	}
	network := func() string { return w.instances("shop/web")[0].Network }
	declare("")
	w.Apply("{apiVersion: ztmesh.dev/v1alpha1, kind: Workload, metadata: {namespace: shop, name: web}, spec: {}}")
	web := w.run("shop/web", func(c *agent.Config) { c.Address = host })

	declare(fmt.Sprintf(`, networks: [{name: site, cidrs: [%s/32], gateway: {addresses: ["%s:15443"]}}]`, host, gateway))
	w.run("mesh/site", func(c *agent.Config) { c.Address = gateway })
	renewals := len(web.lines("renewed"))
	w.Until("the agent learns the gateway's address", func() bool { return len(web.lines("renewed")) > renewals })
	w.Until("the instance joins the network", func() bool { return network() == "site" })

	before := len(web.lines("connected to a server"))
	declare("")
	w.Until("the agent connects directly", func() bool { return len(web.lines("connected to a server")) > before })
	time.Sleep(5 * time.Second) // the leader compares the proofs twice
	declare(", networks: [{name: site, clusters: [east]}]")
	if network() != "site" {
		t.Fatal("the instance has lost its network at once, so a rollback would not restore it")
	}
	w.Until("the proof expires", func() bool {
		clock.Advance(5 * time.Minute)
		time.Sleep(300 * time.Millisecond)
		return network() == "default"
	})
}
