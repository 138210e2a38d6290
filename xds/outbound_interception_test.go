package xds_test

import (
	"net/netip"
	"testing"

	"github.com/google/go-cmp/cmp"
	"github.com/google/go-cmp/cmp/cmpopts"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestInterceptedServices checks what the agents of hosts and pods read from the outbound routes.
func TestInterceptedServices(t *testing.T) {
	conf := xdstest.WebConfig()
	conf.Interception = xds.Interception{
		Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16", RefuseUDP: true, UDPDestinations: []string{"10.0.0.5:123"},
	}
	conf.Egress = []xds.Egress{
		{Service: "other/x", Hosts: []string{"x.example"}, Port: 443, Protocol: xds.HTTP, ExplicitOnly: true},
		{Service: "shop/pay", Hosts: []string{"pay.example"}, Port: 443, Protocol: xds.HTTP},
	}
	conf.UngrantedEgress = []xds.Egress{{Service: "shop/db", Addresses: []string{"10.2.0.0/16"}, Port: 5432, Protocol: xds.TCP}}
	want := xds.Intercepted{
		Sorts: true, RefuseUDP: true, UDPDestinations: []xds.UDPDestination{{Addresses: netip.MustParsePrefix("10.0.0.5/32"), Port: 123}},
		External: []xds.InterceptedService{
			{Hosts: []string{"pay.example"}, Ports: []uint16{443, 80}, Granted: true},
			{Addresses: []netip.Prefix{netip.MustParsePrefix("10.2.0.0/16")}, Ports: []uint16{5432}, TCP: true},
		},
	}
	for features, want := range map[xds.Features]xds.Intercepted{
		{Intercepts: true}: {}, {Intercepts: true, SortsEgress: true}: want, {Pod: true, SortsEgress: true}: want,
	} {
		features.InternalListeners, features.Transparent = true, true
		built, err := xds.Build(conf, xds.Instance{ID: "a", Address: "192.0.2.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: features})
		if err != nil {
			t.Fatal(err)
		}
		to, err := xds.ReadIntercepted(built.Get(xds.RouteType, xds.OutboundHTTP).Any())
		if err != nil || to == nil {
			t.Fatalf("%+v: got %v, %v", features, to, err)
		}
		got := xds.Intercepted{Sorts: to.Sorts, External: to.External, RefuseUDP: to.RefuseUDP, UDPDestinations: to.UDPDestinations}
		if diff := cmp.Diff(want, got, cmpopts.EquateEmpty(), cmpopts.EquateComparable(netip.Addr{}, netip.Prefix{})); diff != "" {
			t.Errorf("%+v (-want +got):\n%s", features, diff)
		}
	}
}
