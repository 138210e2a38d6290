package trafficstats

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestExhaustedRetryBudget checks that only the callee counts an application's response that the caller could not retry.
func TestExhaustedRetryBudget(t *testing.T) {
	for details, want := range map[string]bool{"via_upstream": false, "upstream_reset_before_response_started{overflow}": true} {
		if _, got := request(&xds.Counted{Status: "503", Flags: "UO", Sent: "HTTP/2", Details: details, Side: xds.SideCaller}); got != want {
			t.Errorf("%s: the caller counts the request: %t, want %t", details, got, want)
		}
	}
}
