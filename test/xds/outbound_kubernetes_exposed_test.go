package xds_test

import (
	"fmt"
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/xds"
)

// TestExposedPorts checks a pod's calls to external addresses and node ports. Consecutive results differ, so that each step
// waits for its own configuration.
func TestExposedPorts(t *testing.T) {
	for name, onDemand := range map[string]bool{"separate routes": false, "shared routes": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newDialedMesh(t, xds.Features{InternalListeners: true, Pod: true, Transparent: true, OnDemand: onDemand})
			main, ip, k := m.conf.Destinations[1], m.dialed.Addr().String(), &m.conf.Kubernetes
			k.Calls = []xds.KubernetesCall{{
				Name: "kubernetes/main/shop/orders/80", Addresses: []string{"10.96.0.1", "fd00:96::1"}, Port: 80, ClusterIP: true,
				To: main, Via: xds.ViaDestination, Host: "orders.shop.svc", Hosts: []string{"orders.shop.svc", "[fd00:96::1]"},
			}}
			call := &k.Calls[0]
			step := func(want string, port xds.ExposedPort, peers ...xds.Peer) {
				t.Helper()
				k.Exposed = []xds.ExposedPort{port}
				m.apply(peers...)
				m.expect(withHost("www.shop.test"), want)
			}
			at := func(sources ...string) []xds.ExposedAddress {
				return []xds.ExposedAddress{{Address: ip, Sources: sources}}
			}
			const served, servedByAdmin, denied, outside = "main www.shop.test", "admin www.shop.test", "403 no-grant", "closed"

			granted := xds.ExposedPort{Port: dialedPort, Addresses: at(), Call: call}
			step(served, granted)
			step(outside, xds.ExposedPort{Port: 80, Addresses: at(), Call: call})
			var ranges []string // as many as the servers record
			for i := range 511 {
				ranges = append(ranges, fmt.Sprintf("fd00:%x::/%d", i+1, 32+i%97))
			}
			step(served, xds.ExposedPort{Port: dialedPort, Addresses: at(append(ranges, "127.0.0.0/8")...), Call: call})
			step(outside, xds.ExposedPort{Port: dialedPort, Addresses: at("10.0.0.0/8"), Call: call})
			step(denied, xds.ExposedPort{Port: dialedPort, Addresses: at()})
			m.expectReconnect(denied)

			// Instances and ClusterIPs take precedence.
			step(servedByAdmin, granted, xds.Peer{Address: m.dialed, Target: m.conf.Destinations[0].PeerTarget(), Via: netip.MustParseAddr(m.orders.in.Address)})
			k.HTTP = []string{"fd00:96::1", ip}
			step(denied, granted)
			k.HTTP = nil

			for i := range 600 {
				k.Nodes = append(k.Nodes, fmt.Sprintf("fd00::%x", i+1))
			}
			step(outside, xds.ExposedPort{NodePort: dialedPort, Call: call})
			k.Nodes = append(k.Nodes, ip)
			step(served, xds.ExposedPort{NodePort: dialedPort, Call: call})
			step(outside, xds.ExposedPort{NodePort: dialedPort + 1, Call: call})
			step(denied, xds.ExposedPort{NodePort: dialedPort})

			// The callee's admin port has the dialed number, so it plays the part of the node port.
			k.NodeDetours = []xds.NodeDetour{{Dialed: ip, Via: m.orders.in.Address}}
			for _, node := range k.Nodes[:600] {
				k.NodeDetours = append(k.NodeDetours, xds.NodeDetour{Dialed: node, Via: "127.0.0.1"})
			}
			call.To = m.conf.Destinations[0]
			step(servedByAdmin, xds.ExposedPort{NodePort: dialedPort, Call: call, ViaNode: true})
			call.To.Routes = []xds.ServiceRoute{{ // leads to a subset without endpoints
				Endpoints: call.Name, Service: call.To.Service, Host: call.To.Host, Workloads: []xds.RoutedWorkload{{Name: call.To.Service, ID: call.To.ID}},
				Rules: []xds.SiteRule{{Backends: []xds.Backend{{Service: call.To.Service, Port: call.To.Port, Subset: "canary", Weight: 1}}}},
			}}
			empty := xds.NewAssignment(call.To.Routes[0].Cluster(call.To.Routes[0].Rules[0].Backends[0]), nil).ForZone("")
			for _, viaNode := range []bool{false, true} {
				k.Exposed[0].ViaNode = viaNode
				m.web.apply(append(m.resources(), empty)...)
				m.expect(withHost("www.shop.test"), map[bool]string{false: "503", true: servedByAdmin}[viaNode])
			}
			call.To = m.conf.Destinations[2] // has another identity
			step("503", xds.ExposedPort{NodePort: dialedPort, Call: call, ViaNode: true})
		})
	}
}
