//go:build system

package clustered_test

import "testing"

// TestOnboardRunningCluster takes an etcd cluster under load through the VM steps of docs/guides/onboard.md, and out of
// the mesh again. The script runs the guide's own commands.
func TestOnboardRunningCluster(t *testing.T) {
	t.Parallel()
	runScenario(t, "testdata/onboard.sh")
}
