package agent

import (
	"testing"
	"time"
)

// TestGatewaySearch checks that an agent finds a gateway that is enrolled some time after its predecessor was removed.
func TestGatewaySearch(t *testing.T) {
	var search gatewaySearch
	now, known := time.Now(), []string{"gateway"}
	for n, step := range []struct {
		after  time.Duration
		known  []string
		server string
		want   bool
	}{
		{0, nil, "server", false},
		{0, known, "gateway", false},
		{0, known, "", false},
		{0, known, "server", true},
		{2 * time.Hour, nil, "server", true},
		{24 * time.Hour, nil, "server", false},
	} {
		now = now.Add(step.after)
		if got := search.due(now, step.known, step.server); got != step.want {
			t.Errorf("step %d: got %t, want %t", n, got, step.want)
		}
	}
}
