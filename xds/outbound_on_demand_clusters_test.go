package xds_test

import (
	"fmt"
	"maps"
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

// TestPreloadList checks that a temporary destination adds a list of the other ports, and changes no other resource.
func TestPreloadList(t *testing.T) {
	build := func(temporary, onDemand bool) *xds.Resources {
		conf := xdstest.WebConfig()
		conf.Interception, conf.Destinations, conf.TCPCalls = xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"}, nil, nil
		for i, name := range []string{"a", "b"} {
			to := xds.Destination{Service: "shop/" + name, Port: "p", ID: id("shop/" + name), Protocol: xds.TCP, Host: name + ".shop.mesh", PortNumber: 80}
			to.Temporary = temporary && name == "b"
			conf.Destinations = append(conf.Destinations, to)
			conf.Kubernetes.Calls = append(conf.Kubernetes.Calls, xds.KubernetesCall{
				Name: "kubernetes/" + name, Addresses: []string{fmt.Sprint("10.96.0.", i+1)}, Port: 80, To: to, Via: xds.ViaEndpoints, ClusterIP: true,
			})
		}
		features := xds.Features{Pod: true, Transparent: true, InternalListeners: true, OnDemand: onDemand}
		built, err := xds.Build(conf, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features})
		check(t, err)
		return built
	}
	if diff := diffResources(build(false, false), build(true, false)); diff != "" {
		t.Errorf("a temporary destination changes a proxy that loads everything in advance: %s", diff)
	}
	built := build(true, true)
	got := slices.Sorted(maps.Keys(xds.ReadPreloadList(built.Get(xds.ClusterType, xds.PreloadListName).Any())))
	if want := []string{"kubernetes/a", "svc/shop/a/p"}; !slices.Equal(got, want) {
		t.Errorf("the list has %v, want %v", got, want)
	}
	delete((*built)[xds.ClusterType], xds.PreloadListName)
	if diff := diffResources(build(false, true), built); diff != "" {
		t.Errorf("a temporary destination changes more than the list: %s", diff)
	}
}
