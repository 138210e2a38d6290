package xds_test

import (
	"strings"
	"testing"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestForwardProxyNeedsInternalListeners checks that a proxy with an old bootstrap configuration never connects
// directly.
func TestForwardProxyNeedsInternalListeners(t *testing.T) {
	conf := xdstest.EgressConfig(
		xds.Egress{Service: "shop/api", Hosts: []string{"api.example", "*.pay.example"}, Port: 443, Protocol: xds.HTTP, Passthrough: true},
		xds.Egress{Service: "shop/db", Hosts: []string{"*.db.example"}, Port: 5432, Protocol: xds.TCP},
	)
	conf.ForwardProxy = &xds.ForwardProxy{Host: "proxy.example", Port: 3128}
	resources, err := xds.Build(conf, xds.Instance{ID: "i", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
	check(t, err)
	for name, r := range (*resources)[xds.ClusterType] {
		c := &clusterv3.Cluster{}
		check(t, r.Body.UnmarshalTo(c))
		if c.GetLoadAssignment() == nil || len(c.GetLoadAssignment().GetEndpoints()) > 0 {
			t.Errorf("cluster %s can connect", name)
		}
	}
	if routes := resources.Get(xds.RouteType, xds.OutboundHTTP); !strings.Contains(string(routes.Body.GetValue()), xds.ReasonOldBootstrap) {
		t.Error("the routes do not explain the failure")
	}
}
