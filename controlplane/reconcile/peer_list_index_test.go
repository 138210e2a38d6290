package reconcile

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// TestReleaseAfterReset checks that a list from before a change of networks does not take its successor with it.
func TestReleaseAfterReset(t *testing.T) {
	m := newPeerLoop(t)
	m.declare("Workload", "shop/web", "")
	m.declare("Workload", "shop/db", servesDB)
	m.declare("Grant", "shop/g", "from: {workloads: [web]}, to: {services: [db]}")
	m.enroll("web", "shop/web", "10.0.0.9")
	m.step()
	m.intercept("web")
	web := spec.Ref{Namespace: "shop", Name: "web"}
	old := m.loop.configs[web].peers[""]
	m.loop.peers = peerLists{} // as in updatePeers, which then gets a new configuration for every workload
	m.declare("Workload", "shop/web", servesDB)
	m.step()
	if next := m.loop.configs[web].peers[""]; next == old || next.key != old.key {
		t.Fatal("the workload did not get a new list with the same key")
	}
	m.enroll("db", "shop/db", "10.0.0.2")
	m.selects("10.0.0.2:5432", "shop/db")
}
