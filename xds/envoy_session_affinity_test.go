package xds_test

import (
	"fmt"
	"testing"

	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCallerAffinitySpread checks that callers spread over the instances by weight, and that a new instance takes
// callers only for itself.
func TestCallerAffinitySpread(t *testing.T) {
	conf := xdstest.WebConfig()
	d := &conf.Destinations[0]
	d.Affinity.Caller = true
	resources, err := xds.Build(conf, xds.Instance{ID: "i-1", Address: "127.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromADS})
	check(t, err)
	choice := func(endpoints *xds.Resource, caller int) string {
		cla := &endpointv3.ClusterLoadAssignment{}
		check(t, resources.Get(xds.ClusterType, d.Cluster()).Arrangement(fmt.Sprint("i-", caller)).Apply(endpoints).Body.UnmarshalTo(cla))
		if first := cla.Endpoints[0]; first.Priority != 0 || len(first.LbEndpoints) != 1 || cla.Endpoints[1].Priority != 1 {
			t.Fatalf("want one endpoint with the highest priority, got %v", cla)
		}
		return cla.Endpoints[0].LbEndpoints[0].GetEndpoint().GetAddress().GetSocketAddress().GetAddress()
	}
	eps := []xds.Endpoint{{Address: "10.0.0.1", Port: 80}, {Address: "10.0.0.2", Port: 80, Weight: 300}, {Address: "10.0.0.3", Port: 80}}
	two, three := xds.Endpoints(d.Cluster(), eps[:2]), xds.Endpoints(d.Cluster(), eps)
	callers := map[string]int{}
	for caller := range 1000 {
		before, after := choice(two, caller), choice(three, caller)
		if before != after && after != eps[2].Address {
			t.Fatalf("caller %d moved from %s to %s", caller, before, after)
		}
		callers[after]++
	}
	for address, want := range map[string]int{"10.0.0.1": 200, "10.0.0.2": 600, "10.0.0.3": 200} {
		if got := callers[address]; got < want-70 || got > want+70 {
			t.Errorf("%s has %d of 1000 callers, want about %d", address, got, want)
		}
	}
}
