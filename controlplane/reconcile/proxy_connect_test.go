package reconcile

import (
	"testing"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
)

// TestForgetsConfigurations checks that a server keeps a workload's configuration only while at least one of
// its proxies is connected, regardless of whether the other proxies disconnect or are deregistered.
func TestForgetsConfigurations(t *testing.T) {
	m := newMeshLoop(t, 3)
	deregister := func(id string) {
		m.apply(&logv1.Entry{Op: &logv1.Entry_Deregister{Deregister: &logv1.Deregister{Instance: id}}})
		m.serve()
		m.loop.OnDisconnect(id) // the fleet has terminated the instance's stream
	}
	has := func(service int, want bool) {
		t.Helper()
		if got := m.loop.configs[spec.Ref{Namespace: "shop", Name: m.name(service)}] != nil; got != want {
			t.Errorf("the configuration of %s is there: %v, want %v", m.name(service), got, want)
		}
	}
	deregister("s000-0")
	m.loop.OnDisconnect("s001-0")
	has(0, true)
	has(1, true)
	deregister("s000-1")
	m.loop.OnDisconnect("s001-1")
	has(0, false)
	has(1, false)
	has(2, true)
	m.grant(0, "PUT") // affects the workload that has no instances
	m.serve()
	has(0, false)
}
