package xds_test

import (
	"slices"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestOnDemandMarks checks which clusters load on demand.
func TestOnDemandMarks(t *testing.T) {
	conf := xdstest.WebConfig()
	conf.ByAddress, conf.Interception = true, xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"}
	port := func(name string, number uint32, protocol xds.Protocol) xds.Destination {
		return xds.Destination{Service: "shop/a", Port: name, ID: id("shop/a"), Protocol: protocol, Host: name + ".a.shop.mesh", PortNumber: number}
	}
	conf.Destinations = []xds.Destination{port("http", 1, xds.HTTP), port("local", 2, xds.TCP), port("raw", 3, xds.TCP), port("whole", 4, xds.HTTP)}
	conf.Destinations[3].PerConnection, conf.Destinations[3].Forwarded = true, true
	conf.TCPCalls = []xds.TCPCall{{LocalPort: 2000, Service: "shop/a", Port: "local"}}
	intercepted := []string{"peer/shop/a/http", "peer/shop/a/raw", "peer/shop/a/whole", "svc/shop/a/http", "svc/shop/a/raw", "svc/shop/a/whole"}
	for features, want := range map[xds.Features][]string{
		{Transparent: true, Intercepts: true}:                 nil,
		{Transparent: true, OnDemand: true}:                   {"svc/shop/a/http", "svc/shop/a/raw", "svc/shop/a/whole"},
		{Transparent: true, OnDemand: true, Intercepts: true}: intercepted,
		{Transparent: true, OnDemand: true, Pod: true}:        intercepted,
		{OnDemand: true, Intercepts: true}:                    {"svc/shop/a/http"},
	} {
		features.InternalListeners = true
		built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features})
		check(t, err)
		var got []string
		for _, r := range built.All() {
			if xdstest.LoadsOnDemand(r) {
				got = append(got, r.Name)
			}
		}
		if !slices.Equal(got, want) {
			t.Errorf("%+v: got %v, want %v", features, got, want)
		}
	}
}
