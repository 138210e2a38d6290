//go:build system

package hosts_test

import "testing"

// TestInterceptedEnvoyUpgrade runs testdata/envoy_upgrade.sh in new Linux namespaces. In the script, two hosts with
// interception upgrade Envoy under load, while their agents crash.
func TestInterceptedEnvoyUpgrade(t *testing.T) {
	t.Parallel()
	runWithUsers(t, "testdata/envoy_upgrade.sh")
}
