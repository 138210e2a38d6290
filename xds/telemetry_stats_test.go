package xds_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCountingKeepsListeners checks that no listener of a counting proxy depends on grants or destinations.
func TestCountingKeepsListeners(t *testing.T) {
	host := xds.HostFeatures{Secrets: xds.FromAgent, Features: xds.Features{InternalListeners: true, Intercepts: true, Transparent: true, CountsTraffic: true}}
	conf := xdstest.OrdersConfig(xdstest.ClosedPort, xdstest.ClosedPort)
	conf.ByAddress, conf.Interception = true, xds.Interception{Mode: xds.InterceptAll, Virtual: "240.77.0.0/16"}
	conf.Destinations = xdstest.WebConfig().Destinations
	before, err := xds.Prepare(conf, host)
	check(t, err)
	conf.Destinations = nil
	for i := range conf.Inbound {
		conf.Inbound[i].Rules, conf.Inbound[i].Gate = nil, nil
	}
	after, err := xds.Prepare(conf, host)
	check(t, err)
	if before.ListenersVersion() != after.ListenersVersion() {
		t.Error("removing the grants changed a listener")
	}
}
