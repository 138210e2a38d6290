package xds_test

import (
	"bytes"
	"fmt"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

var targetFeatures = xds.Features{
	InternalListeners: true, ServesEdge: true, LeasesResponses: true, CountsTraffic: true, RecordsPeople: true, HoldsCredentials: true, ReachesTargets: true,
	OptimizesEdge: true,
}

// withTargets adds a web application, a range of addresses, and 100 long host names to a gateway.
func withTargets(c *xds.Config) {
	var hosts []string
	for i := range 100 {
		hosts = append(hosts, fmt.Sprintf("%060d.%030d.example", i, 0))
	}
	in := c.Gateway.Ingress
	for _, e := range []xds.Egress{
		{Service: "shop/nas", Hosts: []string{"nas.example"}, Port: 443, Protocol: xds.HTTP},
		{Service: "shop/lab", Addresses: []string{"10.2.0.0/16"}, Port: 22, Protocol: xds.TCP, Passthrough: true},
		{Service: "shop/many", Hosts: hosts, Port: 22, Protocol: xds.TCP, Passthrough: true},
	} {
		access := xds.Inbound{Name: xds.TargetPort(e.Service), Port: e.Port, Protocol: e.Protocol}
		xdstest.AddGatewayAccess(&access, xdstest.PublicGateway, "nas.corp.example")
		access.Entrances[0].LoginProvider = ""
		if e.Protocol == xds.TCP {
			access.Entrances[0].Hosts = []string{xds.TunnelHost(e.Service)}
			in.Tunnels = append(in.Tunnels, xds.Tunnel{Service: e.Service, Port: xds.ExternalPort})
		} else {
			in.Sites = append(in.Sites, xds.Site{Route: e.Service, Hosts: xdstest.PublicHosts(xdstest.HTTPSPort, "nas.corp.example"), Rules: []xds.SiteRule{
				{Backends: []xds.Backend{{Service: e.Service, Port: xds.ExternalPort, Weight: 1}}},
			}})
		}
		in.Targets = append(in.Targets, xds.Target{Egress: e, Access: access})
	}
}

// TestLongListOfHosts checks that the gateway says how many hosts it has omitted.
func TestLongListOfHosts(t *testing.T) {
	c := xdstest.PublicConfig()
	withTargets(c)
	resources, err := xds.Build(c, xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: targetFeatures})
	check(t, err)
	end := fmt.Appendf(nil, ",%060d.%030d.example,+19", 80, 0)
	for _, r := range resources.All() {
		if r.Type == xds.RouteType && bytes.Contains(r.Body.Value, end) {
			return
		}
	}
	t.Errorf("no route has a list that ends with %s", end)
}
