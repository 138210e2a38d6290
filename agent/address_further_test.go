package agent

import (
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
)

// TestLostAddressLingers checks that the agent reports a floating address until its next holder has had time to do so.
func TestLostAddressLingers(t *testing.T) {
	floating := []hostnet.FurtherAddress{{Address: netip.MustParseAddr("10.0.0.100")}}
	var l lingering
	now := time.Now()
	for n, step := range []struct {
		after time.Duration
		held  []hostnet.FurtherAddress
		want  int
	}{{0, floating, 1}, {time.Hour, nil, 1}, {addressLinger - 1, floating, 1}, {1, nil, 1}, {addressLinger - 1, nil, 1}, {1, nil, 0}} {
		now = now.Add(step.after)
		if l.update(step.held, now); len(l.list) != step.want {
			t.Errorf("step %d: the agent reports %v, want %d addresses", n, l.list, step.want)
		}
	}
}
