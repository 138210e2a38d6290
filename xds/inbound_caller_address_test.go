package xds_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdscheck"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestShowingCallersDrainsNothing checks that a port's listener is the same whether or not its application sees the
// callers' addresses, and that only the intended ports dial those addresses.
func TestShowingCallersDrainsNothing(t *testing.T) {
	build := func(supported, byAddress, fixedTarget bool) *xds.Resources {
		c, in := serveAndCall(), xdstest.Instance
		c.ByAddress, in.Secrets, in.CallerAddress = byAddress, xds.FromAgent, supported
		for i := range c.Inbound {
			c.Inbound[i].FixedTarget = fixedTarget
		}
		r, err := xds.Build(c, in)
		check(t, err)
		check(t, xdscheck.Consistent(r))
		return r
	}
	showing, byName, fixed, old := build(true, true, false), build(true, false, false), build(true, true, true), build(false, true, false)
	for _, port := range []string{"http", "tcp"} {
		listener, cluster := xds.InboundListener(port), xds.AppCluster(port)
		if showing.Get(xds.ListenerType, listener).Version != fixed.Get(xds.ListenerType, listener).Version {
			t.Errorf("removing the target changes %s", listener)
		}
		loopback := old.Get(xds.ClusterType, cluster).Version
		if byName.Get(xds.ClusterType, cluster).Version != loopback || fixed.Get(xds.ClusterType, cluster).Version != loopback {
			t.Errorf("%s does not dial its target, although the mesh routes by name or the port sets a target", cluster)
		}
		if showing.Get(xds.ClusterType, cluster).Version == loopback {
			t.Errorf("%s dials its target, although the application should see its callers", cluster)
		}
	}
}
