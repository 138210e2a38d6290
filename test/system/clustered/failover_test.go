//go:build system

package clustered_test

import "testing"

// TestDeadInstances runs testdata/dead-instances.sh, which checks how callers see an instance whose application, proxy or
// host has stopped.
func TestDeadInstances(t *testing.T) {
	t.Parallel()
	runScenario(t, "testdata/dead-instances.sh")
}

// TestPausedHosts runs testdata/paused-hosts.sh, which checks that open connections survive a pause of any host on their path.
func TestPausedHosts(t *testing.T) {
	t.Parallel()
	runScenario(t, "testdata/paused-hosts.sh")
}

// TestFailover runs testdata/failover.sh, which compares how long the clients of PostgreSQL take to reach a promoted
// standby without the mesh and with it.
func TestFailover(t *testing.T) {
	t.Parallel()
	runScenario(t, "testdata/failover.sh")
}
