package reconcile

import (
	"slices"
	"testing"

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/xds"
)

func TestIsOfPort(t *testing.T) {
	for _, c := range []struct {
		typeURL, name string
		want          bool
	}{
		{xds.ExtensionType, "policy/shop/orders/api", true},
		{xds.ExtensionType, "block/shop/orders/api/plaintext", true},
		{xds.ExtensionType, "policy/shop/orders/api2", false},
		{xds.RouteType, "in/api", true},
		{xds.ClusterType, "app/api/health", true},
		{xds.ClusterType, "svc/shop/orders/api", false},
	} {
		if got := isOfPort(&xds.Resource{Type: c.typeURL, Name: c.name}, "shop/orders", "api"); got != c.want {
			t.Errorf("%s: got %t, want %t", c.name, got, c.want)
		}
	}
}

// TestFormerTargets checks that an intercepted connection keeps its virtual host, unless another port has taken the former name.
func TestFormerTargets(t *testing.T) {
	body, err := anypb.New(&routev3.RouteConfiguration{VhostHeader: "target", VirtualHosts: []*routev3.VirtualHost{
		{Domains: []string{"new|*", "new||host"}}, {Domains: []string{"taken|*"}},
	}})
	if err != nil {
		t.Fatal(err)
	}
	var got routev3.RouteConfiguration
	if err := withTargets(&xds.Resource{Type: xds.RouteType, Body: body}, map[string][]string{"new": {"old", "taken"}}).Any().UnmarshalTo(&got); err != nil {
		t.Fatal(err)
	}
	if want := []string{"new|*", "new||host", "old|*", "old||host"}; !slices.Equal(got.VirtualHosts[0].Domains, want) {
		t.Errorf("got the domains %q, want %q", got.VirtualHosts[0].Domains, want)
	}
}
