package xds_test

import (
	"encoding/binary"
	"fmt"
	"net"
	"net/http"
	"net/netip"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// dialedPort is the port of the listener that routes by the dialed address, on VMs and in pods.
const dialedPort = xds.PodOutboundPort

// dialedMesh is a caller and a callee with two HTTP ports. Tests cannot redirect connections, so they connect
// directly to the caller's listener, whose own address plays the part of the dialed address.
type dialedMesh struct {
	web, orders *proxy
	conf        *xds.Config
	dialed      netip.AddrPort
}

func newDialedMesh(t *testing.T, features xds.Features) *dialedMesh {
	t.Helper()
	p := newPKI(t)
	c := newControl(t, p)
	callee, conf := xdstest.OrdersConfig("", ""), xdstest.WebConfig()
	gate := callee.Inbound[0].Gate
	callee.ByAddress, callee.Inbound, conf.Destinations, conf.TCPCalls = true, nil, nil, nil
	for name, port := range map[string]uint32{"main": 8080, "admin": dialedPort} {
		hosts := []string{name + "." + xdstest.OrdersHost}
		if name == "main" {
			hosts = []string{xdstest.OrdersHost, hosts[0]}
		}
		callee.Inbound = append(callee.Inbound, xds.Inbound{
			Name: name, Port: port, Target: newNamedEcho(t, name), Protocol: xds.HTTP, Hosts: hosts, Gate: gate,
			Rules: []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{Any: true}}},
		})
		conf.Destinations = append(conf.Destinations, xds.Destination{
			Service: "shop/orders", Port: name, ID: id("shop/orders"), Protocol: xds.HTTP, Host: hosts[0], Aliases: hosts[1:], PortNumber: port,
		})
	}
	slices.SortFunc(conf.Destinations, func(a, b xds.Destination) int { return strings.Compare(a.Port, b.Port) })
	conf.Destinations = append(conf.Destinations, xds.Destination{
		Service: "shop/stock", Port: "http", ID: id("shop/stock"), Protocol: xds.HTTP, Host: "stock.shop.mesh", PortNumber: dialedPort,
	})
	conf.ByAddress, conf.Interception = true, xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16"}
	m := &dialedMesh{orders: newProxy(t, p, c, callee), conf: conf}
	c.set("i-shop-web", endpoints(conf, m.orders.in.Address)...)
	m.web = newProxy(t, p, c, conf)
	m.web.in.Features = features
	m.dialed = netip.MustParseAddrPort(m.web.address(dialedPort))
	return m
}

func (m *dialedMesh) apply(peers ...xds.Peer) {
	m.web.t.Helper()
	m.web.apply(m.resources(peers...)...)
}

// resources builds the caller's resources. A caller that loads ports on demand gets enough destinations to share routes.
func (m *dialedMesh) resources(peers ...xds.Peer) []*xds.Resource {
	m.web.t.Helper()
	conf := m.conf
	if m.web.in.OnDemand {
		_, dialed := rangeAround(m.dialed.Addr())
		conf = xdstest.WithLookalikes(conf, dialed)
	}
	all := m.web.build(conf).WithPeers(xds.PeerList(peers)).All()
	return slices.DeleteFunc(all, func(r *xds.Resource) bool { return strings.Contains(r.Name, xdstest.LookalikeNamespace) })
}

// expect sends a request on new connections until the response is the wanted one.
func (m *dialedMesh) expect(request, want string) {
	m.web.t.Helper()
	poll.Wait(m.web.t, patience, fmt.Sprintf("the response to %q", request), poll.Equal(want, func() string {
		conn, err := net.Dial("tcp", m.dialed.String())
		if err != nil {
			return err.Error()
		}
		defer conn.Close()
		check(m.web.t, conn.SetDeadline(time.Now().Add(patience)))
		return dialedOutcome(exchange(conn, request))
	}))
}

func dialedOutcome(a answer) string {
	if flags := a.header.Get("X-Ztmesh-Flags"); flags != "" {
		return "the proxy's internal header: " + flags
	}
	switch a.status {
	case 0:
		return "closed"
	case http.StatusOK:
		return a.body
	}
	return strings.TrimSpace(fmt.Sprint(a.status, " ", a.reason))
}

func withHost(host string) string { return get("GET", host, "/") }

const withoutHost = "GET / HTTP/1.0\r\n\r\n"

// rangeAround returns a virtual address range whose lower half contains an address, and that address's number.
func rangeAround(a netip.Addr) (virtual string, number uint32) {
	value := binary.BigEndian.Uint32(a.AsSlice())
	for bits := 22; ; bits-- {
		if half := uint32(1) << (31 - bits); value&half == 0 && value%half > 1 {
			return netip.PrefixFrom(a, bits).Masked().String(), value%half - 1
		}
	}
}
