package xds_test

import (
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// routeToCanary gives a destination a route that sends DELETE requests to a subset. The port "main" plays the part of the
// subset's instance, and the port "admin" that of the other instances.
func (m *dialedMesh) routeToCanary(d *xds.Destination, endpoints string) {
	rest, canary := xds.Backend{Service: d.Service, Port: d.Port, Weight: 1, Without: "canary"}, xds.Backend{Service: d.Service, Port: d.Port, Weight: 1, Subset: "canary"}
	route := xds.ServiceRoute{
		Endpoints: endpoints, Service: d.Service, Host: d.Host, Workloads: []xds.RoutedWorkload{{Name: d.Service, ID: d.ID}}, Without: "canary",
		Rules: []xds.SiteRule{{Methods: []string{"DELETE"}, Backends: []xds.Backend{canary}}, {Backends: []xds.Backend{rest}}},
	}
	d.Routes = []xds.ServiceRoute{route}
	m.web.c.set(m.web.in.ID,
		xds.Endpoints(route.Cluster(canary), []xds.Endpoint{{Address: m.orders.in.Address, Port: 8080}}),
		xds.Endpoints(route.Cluster(rest), []xds.Endpoint{{Address: m.orders.in.Address, Port: dialedPort}}))
}

// TestRoutesByAddress checks that a route applies to a ClusterIP and a virtual address, but not to an instance's address.
func TestRoutesByAddress(t *testing.T) {
	for kind, want := range map[string]string{"ClusterIP": "main a", "virtual": "main a", "instance": "admin a"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			vm := kind == "virtual"
			m := newDialedMesh(t, xds.Features{InternalListeners: true, Intercepts: vm, Pod: !vm, Transparent: true, OnDemand: true})
			admin, main := &m.conf.Destinations[0], &m.conf.Destinations[1]
			var peers []xds.Peer
			switch kind {
			case "ClusterIP":
				m.setClusterIP(*admin)
				m.routeToCanary(&m.conf.Kubernetes.Calls[0].To, m.conf.Kubernetes.Calls[0].Name)
			case "virtual":
				m.conf.Interception.Virtual, main.Number = rangeAround(m.dialed.Addr())
				admin.Number = main.Number
				m.routeToCanary(admin, admin.Cluster())
			default:
				peers = []xds.Peer{{Address: m.dialed, Target: admin.PeerTarget(), Via: netip.MustParseAddr(m.orders.in.Address)}}
				m.routeToCanary(admin, admin.Cluster())
			}
			m.apply(peers...)
			m.expect(withHost("a"), "admin a")
			m.expect(get("DELETE", "a", "/"), want)
		})
	}
}
