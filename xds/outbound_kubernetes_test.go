package xds_test

import (
	"slices"
	"testing"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestDialedClusterIP checks that a request to a ClusterIP keeps its Host if the mesh routes by address.
func TestDialedClusterIP(t *testing.T) {
	conf := xdstest.WebConfig()
	conf.Interception = xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"}
	conf.Kubernetes.Calls = []xds.KubernetesCall{{
		Name: "kubernetes/main/shop/orders/80", Addresses: []string{"10.96.0.7"}, Port: 80, To: conf.Destinations[0],
		Via: xds.ViaDestination, Host: "orders.shop.svc", Hosts: []string{"orders"},
	}}
	in := xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{Pod: true, Transparent: true}}
	for byAddress, want := range map[bool]string{true: "", false: "orders.shop.svc"} {
		conf.ByAddress = byAddress
		built, err := xds.Build(conf, in)
		check(t, err)
		var rc routev3.RouteConfiguration
		check(t, built.Get(xds.RouteType, conf.Kubernetes.Calls[0].Name).Any().UnmarshalTo(&rc))
		others := rc.VirtualHosts[len(rc.VirtualHosts)-1]
		if got := others.Routes[len(others.Routes)-1].GetRoute().GetHostRewriteLiteral(); got != want || !slices.Contains(others.Domains, "*") {
			t.Errorf("byAddress %t: the Host of requests for %v is replaced with %q, want %q", byAddress, others.Domains, got, want)
		}
	}
}
