package xds_test

import (
	"errors"
	"io"
	"net"
	"net/netip"
	"slices"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestOnDemandDialed checks that an intercepted request or connection waits for its cluster, at every kind of address.
func TestOnDemandDialed(t *testing.T) {
	for _, address := range []string{"virtual", "instance", "ClusterIP"} {
		t.Run(address+" request", func(t *testing.T) { testFirstCall(t, address, false) })
		t.Run(address+" connection", func(t *testing.T) { testFirstCall(t, address, true) })
	}
}

func testFirstCall(t *testing.T, address string, forwarded bool) {
	t.Parallel()
	vm := address == "virtual"
	m := newDialedMesh(t, xds.Features{InternalListeners: true, Intercepts: vm, Pod: !vm, Transparent: true, OnDemand: true})
	admin, main := &m.conf.Destinations[0], &m.conf.Destinations[1]
	// The proxy has already loaded the clusters of the ports, so the port needs a new name.
	admin.Port, admin.PerConnection, admin.Forwarded = "admin2", forwarded, forwarded
	m.web.c.set(m.web.in.ID, endpoints(m.conf, m.orders.in.Address)...)
	var peers []xds.Peer
	switch address {
	case "virtual":
		m.conf.Interception.Virtual, main.Number = rangeAround(m.dialed.Addr())
		admin.Number = main.Number
	case "instance":
		peers = []xds.Peer{{Address: m.dialed, Target: admin.PeerTarget(), Via: netip.MustParseAddr(m.orders.in.Address)}}
	default:
		m.setClusterIP(*admin)
	}
	all := m.resources(peers...)
	m.web.apply(slices.DeleteFunc(slices.Clone(all), xdstest.LoadsOnDemand)...)
	conn := m.dial()
	answered := make(chan answer, 1)
	go func() { answered <- exchange(conn, withHost("a")) }()
	waiting := map[bool]string{false: "http.out_http.downstream_rq_total", true: "tcp.out_tcp.downstream_cx_total"}[forwarded]
	m.web.until(func() bool {
		n, err := m.web.Stat(t.Context(), waiting)
		return err == nil && n > 0
	})
	m.web.apply(all...)
	if got := dialedOutcome(<-answered); got != "admin a" {
		t.Errorf("got %q, want the response of the admin port", got)
	}
}

// dial opens a connection to the dialed address as soon as the proxy listens.
func (m *dialedMesh) dial() (conn net.Conn) {
	m.web.t.Helper()
	m.web.until(func() bool {
		var err error
		conn, err = net.Dial("tcp", m.dialed.String())
		return err == nil
	})
	m.web.t.Cleanup(func() { conn.Close() })
	check(m.web.t, conn.SetDeadline(time.Now().Add(patience)))
	return conn
}

// setClusterIP makes the dialed address the ClusterIP of a destination.
func (m *dialedMesh) setClusterIP(to xds.Destination) {
	const name = "kubernetes/main/shop/orders/80"
	m.conf.Kubernetes.Calls = []xds.KubernetesCall{{
		Name: name, Addresses: []string{m.dialed.Addr().String()}, Port: dialedPort, To: to,
		Via: xds.ViaEndpoints, Host: "orders.shop.svc", Hosts: []string{"orders"}, ClusterIP: true,
	}}
	m.web.c.set(m.web.in.ID, xds.Endpoints(name, []xds.Endpoint{{Address: m.orders.in.Address, Port: to.PortNumber}}))
}

// TestListedClusterIP checks the calls to a ClusterIP that has no listener of its own.
func TestListedClusterIP(t *testing.T) {
	t.Parallel()
	m := newDialedMesh(t, xds.Features{InternalListeners: true, Pod: true, Transparent: true, OnDemand: true})
	admin, main := m.conf.Destinations[0], m.conf.Destinations[1]
	m.setClusterIP(main)
	m.apply(xds.Peer{Address: m.dialed, Target: admin.PeerTarget(), Via: netip.MustParseAddr(m.orders.in.Address)}) // claims the address in vain
	m.expect(withHost("stock.shop.mesh"), "main stock.shop.mesh")
	m.expect(withoutHost, "main orders.shop.svc")

	m.conf.ByAddress = false
	m.apply()
	m.expect(withHost("stock.shop.mesh"), "main orders.shop.svc")
	m.expect(withHost("Orders:80"), "main Orders:80")

	m.setClusterIP(admin)
	m.conf.Kubernetes.Calls[0].Via = xds.ViaDestination
	m.apply()
	m.expect(withHost("a"), "admin orders.shop.svc")

	held := m.dial()
	for range 2 {
		if got := dialedOutcome(exchange(held, withHost("orders"))); got != "admin orders" {
			t.Fatalf("on an open connection: got %q", got)
		}
	}
	m.conf.Kubernetes.Calls = nil
	m.apply()
	m.expect(withHost("a"), "closed")
	if first, second := dialedOutcome(exchange(held, withHost("a"))), dialedOutcome(exchange(held, withHost("a"))); first != "403 no-grant" || second != "closed" {
		t.Errorf("on a connection to a removed Service: got %q and then %q, want a denial and a closed connection", first, second)
	}

	m.conf.ByAddress, admin.PerConnection, admin.Forwarded, admin.IdleTimeout = true, true, true, time.Second
	m.setClusterIP(admin)
	m.apply()
	m.expect(withHost("b"), "admin b")
	if _, err := m.dial().Read(make([]byte, 1)); !errors.Is(err, io.EOF) {
		t.Errorf("an idle connection ended with %v, want EOF", err)
	}
}
