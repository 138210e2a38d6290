package reconcile

import (
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// TestUnblockWhileCatchingUp checks that removing an old Block opens its gate at a proxy that has just connected, although the
// gate has already reopened for all other proxies.
func TestUnblockWhileCatchingUp(t *testing.T) {
	m := &openFleet{peerLoop: newPeerLoop(t)}
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/orders", "serves: [{name: http, port: 80, protocol: http}]")
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [orders]}")
	m.enroll("orders", "shop/orders", "10.0.0.2")
	m.declare("Block", "shop/b", "workloads: [web], reason: stolen")
	m.step()
	m.loop.gates.expire(m.loop.gatesUntil.Add(blockHold + time.Second))
	m.loop.OnConnect("orders")
	closed := func() []string { return xds.ClosedGates(m.loop.outbox.outlets["orders"].parts.Gates) }
	if len(closed()) != 1 || m.loop.gates.count("shop/orders") != 0 {
		t.Fatalf("the new proxy has the closed gates %q, want the one that is open for other proxies", closed())
	}
	m.remove("Block", spec.Ref{Namespace: "shop", Name: "b"})
	if m.step(); len(closed()) > 0 {
		t.Errorf("the Block is gone, but the proxy has the closed gates %q", closed())
	}
}
