package xds_test

import (
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

func TestIsHealthServerName(t *testing.T) {
	for sni, want := range map[string]bool{
		"zt--counts.zt--health.orders.shop.mesh": true,
		"health.db.shop":                         true, // at an egress gateway
		"zt--counts.orders.shop.mesh":            false,
		"health.shop.mesh":                       false, // a workload named health
		"":                                       false,
	} {
		if got := xds.IsHealthServerName(sni); got != want {
			t.Errorf("%q: got %t", sni, got)
		}
	}
}
