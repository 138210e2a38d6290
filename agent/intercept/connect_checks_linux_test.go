package intercept

import (
	"net/netip"
	"testing"
	"testing/synctest"
	"time"
)

func TestHeartbeatNeedsWorkingChecks(t *testing.T) {
	t.Parallel()
	synctest.Test(t, func(t *testing.T) {
		var c ConnectChecks
		if err := c.Reachable(netip.AddrPortFrom(loopback4, 0)); err == nil || c.working() { // nothing can be sent to port 0
			t.Errorf("the heartbeat continues after the result %v", err)
		}
		if time.Sleep(suspendTime + time.Second); !c.working() {
			t.Error("the heartbeat does not resume")
		}
		c.handling.Store(new(time.Now()))
		if time.Sleep(checkingTime); c.working() {
			t.Error("the heartbeat continues while no SYN is read")
		}
	})
}
