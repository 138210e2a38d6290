package xds_test

import (
	"fmt"
	"net/netip"
	"slices"
	"strings"
	"testing"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"

	"github.com/ztmesh/ztmesh/xds"
)

func TestEndpointsAcrossNetworks(t *testing.T) {
	at := func(network, address, zone string, weight uint32, tunnel bool) xds.Endpoint {
		e := xds.Endpoint{Address: address, Port: 80, Zone: zone, Weight: weight, Network: network, InRanges: network != "default"}
		if tunnel {
			e.Tunnel = xds.TunnelName(network, "1", 80, false)
		}
		return e
	}
	near, far := at("dc", "10.0.0.2", "a", 0, true), at("dc", "10.0.0.3", "b", 0, false)
	branch, pod := at("branch", "10.0.0.2", "a", 300, true), at("cluster", "10.9.0.1", "", 0, false)
	dc := xds.Vantage{Network: "dc", Ranges: []netip.Prefix{netip.MustParsePrefix("10.0.0.0/24")}, Direct: []string{"default"}, ChecksSocket: "/checks"}
	old := dc
	old.ChecksSocket = ""
	for name, c := range map[string]struct {
		from      xds.Vantage
		endpoints []xds.Endpoint
		want      string // the priority, address, weight and hash key of each endpoint
	}{
		"zone, network, others":         {dc, []xds.Endpoint{near, far, branch}, "0 10.0.0.2 100 10.0.0.2:80/dc; 1 10.0.0.3 100; 2 i1-80.branch 300 10.0.0.2:80/branch"},
		"only other networks":           {dc, []xds.Endpoint{branch, pod}, "0 i1-80.branch 0 10.0.0.2:80"},
		"an old proxy":                  {old, []xds.Endpoint{far, branch}, "0 10.0.0.3 0"},
		"no gateway yet":                {dc, []xds.Endpoint{pod}, "0 10.9.0.1 0"},
		"another host has the address":  {old, []xds.Endpoint{branch}, ""},
		"undeclared, in the same range": {dc, []xds.Endpoint{at("default", "10.0.0.9", "", 0, false)}, "0 10.0.0.9 0"},
	} {
		var assignment endpointv3.ClusterLoadAssignment
		if err := xds.NewAssignment("c", c.endpoints).Filtered(xds.EndpointFilter{Vantage: c.from}).ForZone("a").Any().UnmarshalTo(&assignment); err != nil {
			t.Fatal(err)
		}
		var got []string
		for _, group := range assignment.Endpoints {
			for _, e := range group.LbEndpoints {
				a, key := e.GetEndpoint().Address, e.GetMetadata().GetFilterMetadata()["envoy.lb"].GetFields()["hash_key"].GetStringValue()
				got = append(got, strings.TrimSpace(fmt.Sprint(group.Priority, " ", a.GetSocketAddress().GetAddress(), a.GetEnvoyInternalAddress().GetEndpointId(),
					" ", e.GetLoadBalancingWeight().GetValue(), " ", key)))
			}
		}
		if slices.Sort(got); strings.Join(got, "; ") != c.want {
			t.Errorf("%s: got %q, want %q", name, strings.Join(got, "; "), c.want)
		}
	}
}
