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

	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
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
	callee, conf := ordersConfig("", ""), webConfig()
	gate := callee.Inbound[0].Gate
	callee.ByAddress, callee.Inbound, conf.Destinations, conf.TCPCalls = true, nil, nil, nil
	for name, port := range map[string]uint32{"main": 8080, "admin": dialedPort} {
		hosts := []string{name + "." + ordersHost}
		if name == "main" {
			hosts = []string{ordersHost, hosts[0]}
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

// newNamedEcho starts an application that responds with its name, the request's Host, and any headers that
// the caller's proxy must not add.
func newNamedEcho(t *testing.T, name string) (target string) {
	t.Helper()
	l, err := net.Listen("tcp", "127.0.0.1:0")
	check(t, err)
	s := &http.Server{ReadHeaderTimeout: patience, Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, name, " ", r.Host, r.Header.Get("X-Ztmesh-Target"))
	})}
	go s.Serve(l)
	t.Cleanup(func() { s.Close() })
	return l.Addr().String()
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
		conf = withLookalikes(conf, dialed)
	}
	all := m.web.build(conf).WithPeers(xds.PeerList(peers)).All()
	return slices.DeleteFunc(all, func(r *xds.Resource) bool { return strings.Contains(r.Name, lookalikeNamespace) })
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

// expectReconnect checks that the proxy closes a connection after a request on it has failed to reach an instance.
func (m *dialedMesh) expectReconnect() {
	t := m.web.t
	t.Helper()
	conn, err := net.Dial("tcp", m.dialed.String())
	check(t, err)
	defer conn.Close()
	check(t, conn.SetDeadline(time.Now().Add(patience)))
	if first, second := exchange(conn, withHost("a")), exchange(conn, withHost("a")); dialedOutcome(first) != "503" || second.status != 0 {
		t.Errorf("got %s and then %s, want 503 and a closed connection", dialedOutcome(first), dialedOutcome(second))
	}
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

// TestDialedVirtualAddress checks that a virtual address selects the service, whatever the request's Host is.
func TestDialedVirtualAddress(t *testing.T) {
	for name, onDemand := range map[string]bool{"separate routes": false, "shared routes": true} {
		t.Run(name, func(t *testing.T) { testVirtualAddress(t, onDemand) })
	}
}

func testVirtualAddress(t *testing.T, onDemand bool) {
	t.Parallel()
	m := newDialedMesh(t, xds.Features{InternalListeners: true, Intercepts: true, Transparent: true, OnDemand: onDemand})
	admin, main := &m.conf.Destinations[0], &m.conf.Destinations[1]
	m.conf.Interception.Virtual, main.Number = rangeAround(m.dialed.Addr())
	admin.Number = main.Number

	m.apply() // the dialed port is the admin port
	m.expect(withHost(ordersHost), "admin "+ordersHost)
	m.expect(withoutHost, "admin admin."+ordersHost)

	admin.PortNumber = 9090 // the dialed port selects no port now; the endpoints do not change
	m.apply()
	for _, host := range []string{"www.shop.test", "WWW.shop.test.:8443", "stock.shop.mesh", "10.0.0.1", "[::1]:80", ordersHost} {
		m.expect(withHost(host), "main "+host)
	}
	m.expect(withHost("Admin."+ordersHost+":80"), "admin Admin."+ordersHost+":80")
	m.expect(withoutHost, "main "+ordersHost)
	m.expect("GET / HTTP/1.1\r\nHost: a\r\nX-Ztmesh-Target: http/svc/shop/orders/admin||a\r\nConnection: x-ztmesh-target\r\n\r\n", "main a")
	if a := m.web.call("stock.shop.mesh", "GET", "/", false); a.status != http.StatusServiceUnavailable {
		t.Errorf("on the explicit port, the Host must select shop/stock, which has the wrong identity: got %s", dialedOutcome(a))
	}

	admin.Ungranted = []uint32{dialedPort}
	main.Ungranted = admin.Ungranted
	m.apply()
	m.expect(withHost(ordersHost), "403 no-grant")

	m.conf.ByAddress = false
	m.apply()
	m.expect(withHost(ordersHost), "main "+ordersHost)
	m.expect(withHost("www.shop.test"), "403 no-grant")

	m.conf.ByAddress, admin.Number, main.Number = true, 0, 0 // the address belongs to no callable service now
	m.apply()
	m.expect(withHost(ordersHost), "403 no-grant")
}

// TestDialedInstance checks calls to the address of an instance, in both routing modes.
func TestDialedInstance(t *testing.T) {
	for name, features := range map[string]xds.Features{
		"vm":  {InternalListeners: true, Intercepts: true, Transparent: true},
		"pod": {InternalListeners: true, Pod: true, Transparent: true},

		"vm with shared routes":  {InternalListeners: true, Intercepts: true, Transparent: true, OnDemand: true},
		"pod with shared routes": {InternalListeners: true, Pod: true, Transparent: true, OnDemand: true},
	} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			m := newDialedMesh(t, features)
			orders := xds.Peer{Address: m.dialed, Target: m.conf.Destinations[0].PeerTarget(), Via: netip.MustParseAddr(m.orders.in.Address)}
			m.apply()
			m.expect(withHost(ordersHost), "closed")
			if features.Pod { // the Host must not redirect a call to a ClusterIP that no grant allows
				m.conf.Kubernetes.HTTP = []string{m.dialed.Addr().String()}
				m.apply()
				m.expect(withHost(ordersHost), "403 no-grant")
			}
			m.apply(orders)
			m.expect(withHost("stock.shop.mesh"), "admin stock.shop.mesh")
			m.expect(withoutHost, "admin admin."+ordersHost)

			held, err := net.Dial("tcp", m.dialed.String())
			check(t, err)
			defer held.Close()
			check(t, held.SetDeadline(time.Now().Add(patience)))
			stillOpen := func(want string) {
				t.Helper()
				if a := exchange(held, withHost("a")); dialedOutcome(a) != want {
					t.Errorf("on the open connection: got %q, want %q", dialedOutcome(a), want)
				}
			}
			stillOpen("admin a")
			listeners := (*m.web.build(m.conf))[xds.ListenerType]

			// The instance must have the identity of the workload that the address belongs to.
			stock := orders
			stock.Target = m.conf.Destinations[2].PeerTarget()
			m.apply(append(manyPeers(600, orders.Target), stock)...)
			m.expect(withHost("a"), "503")
			m.expectReconnect()
			stillOpen("admin a")

			m.conf.ByAddress = false
			m.conf.Destinations = append(m.conf.Destinations, xds.Destination{
				Service: "shop/zoo", Port: "db", ID: id("shop/zoo"), Protocol: xds.TCP, Host: "zoo.shop.mesh", PortNumber: 5432, Number: 7,
			})
			m.web.c.set(m.web.in.ID, endpoints(m.conf, m.orders.in.Address)...)
			m.apply(append(manyPeers(600, stock.Target), orders)...)
			m.expect(withHost("10.0.0.3:15006"), "admin admin."+ordersHost)
			m.expect(withHost("admin."+ordersHost+":15006"), "admin admin."+ordersHost+":15006")
			stillOpen("admin admin." + ordersHost)
			for name, l := range (*m.web.build(m.conf))[xds.ListenerType] {
				if listeners[name] == nil || listeners[name].Version != l.Version {
					t.Errorf("a new service or routing mode changed the listener %s", name)
				}
			}
		})
	}
}

// manyPeers returns peers whose addresses sort both before and after loopback addresses.
func manyPeers(n int, target string) (out []xds.Peer) {
	for i := range n {
		address := netip.AddrFrom4([4]byte{[]byte{10, 192}[i%2], byte(i >> 16), byte(i >> 8), byte(i)})
		out = append(out, xds.Peer{Address: netip.AddrPortFrom(address, 8080), Target: target})
	}
	return out
}

func TestReadPeers(t *testing.T) {
	for _, n := range []int{0, 1, 33, 600} {
		peers := manyPeers(n, "http/peer/shop/orders/http")
		var want []netip.AddrPort
		for i := range peers {
			peers[i].Via = netip.MustParseAddr("10.9.9.9")
			want = append(want, peers[i].Address)
		}
		slices.SortFunc(want, netip.AddrPort.Compare)
		got, err := xds.ReadPeers(xds.PeerList(peers).Any())
		check(t, err)
		if !slices.Equal(got, want) {
			t.Errorf("got %v, want %v", got, want)
		}
	}
}

// TestDialedClusterIP checks that a request to a ClusterIP keeps its Host if the mesh routes by address.
func TestDialedClusterIP(t *testing.T) {
	conf := webConfig()
	conf.Interception = xds.Interception{Mode: xds.InterceptMesh, Virtual: "240.77.0.0/16"}
	conf.Kubernetes.Calls = []xds.KubernetesCall{{
		Name: "kubernetes/main/shop/orders/80", Addresses: []string{"10.96.0.7"}, Port: 80, To: conf.Destinations[0],
		Via: xds.ViaDestination, Host: "orders.shop.svc", Hosts: []string{"orders"},
	}}
	in := xds.Instance{ID: "i", Address: "10.0.0.1", Egress: "127.0.0.1", Secrets: xds.FromAgent, Features: xds.Features{Pod: true, Transparent: true}}
	for byAddress, want := range map[bool]string{true: "", false: "orders.shop.svc"} {
		conf.ByAddress = byAddress
		built, err := xds.Build(conf, in)
		check(t, err)
		var rc routev3.RouteConfiguration
		check(t, built.Get(xds.RouteType, conf.Kubernetes.Calls[0].Name).Any().UnmarshalTo(&rc))
		others := rc.VirtualHosts[len(rc.VirtualHosts)-1]
		if got := others.Routes[len(others.Routes)-1].GetRoute().GetHostRewriteLiteral(); got != want || !slices.Contains(others.Domains, "*") {
			t.Errorf("byAddress %t: the Host of requests for %v is replaced with %q, want %q", byAddress, others.Domains, got, want)
		}
	}
}
