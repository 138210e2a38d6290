package xds_test

import (
	"io"
	"net"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestAge checks that a connection accepts no new requests after its maximum age. Requests in progress
// continue if the gate can terminate them later. Otherwise they are terminated at the maximum age.
func TestAge(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.RulesConfig(newEndlessApp(t), xds.Rule{Grant: "shop/web", Callers: xdstest.ByWeb()})
	conf.MaxConnectionAge = shortAge
	orders := newProxy(t, p, c, conf)
	as := p.svid(t, id("shop/web"))

	started := time.Now()
	http2 := orders.client(as, true)
	long, err := orders.openFeed(http2)
	check(t, err)
	short, err := orders.openFeed(orders.client(as, false))
	check(t, err)
	if _, err := io.Copy(io.Discard, short); err == nil {
		t.Error("HTTP/1.1: the response was completed, want it cut")
	}
	if age := time.Since(started); age < conf.MaxConnectionAge {
		t.Errorf("HTTP/1.1: cut after %v", age)
	}
	stat := func(name string) uint64 {
		n, err := orders.Stat(t.Context(), name)
		check(t, err)
		return n
	}
	orders.until(func() bool { return stat("http.in_http.downstream_cx_max_duration_reached") > 0 })
	orders.until(func() bool { // the second GOAWAY has arrived
		again, err := orders.openFeed(http2)
		return err == nil && again != nil && stat("http.in_http.downstream_cx_http2_total") > 1
	})
	for range 3 {
		if _, err := io.ReadFull(long, make([]byte, 10)); err != nil {
			t.Fatalf("HTTP/2: ended after %v: %v", time.Since(started), err)
		}
	}
	c.set(orders.in.ID, xds.Gates([]string{"zt.shop-web"}))
	if _, err := io.Copy(io.Discard, long); err == nil {
		t.Error("HTTP/2: the response was completed, want it cut")
	}
}

// TestTCPAge checks that a TCP connection stays open if the gate or the agent can terminate it later, and is
// otherwise closed at its maximum age.
func TestTCPAge(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	conf := exceptionConfig(newApp(t), newTCPApp(t).target, "127.0.0.0/8", time.Now().Add(time.Hour))
	conf.MaxConnectionAge = shortAge
	orders := startProxy(t, p, c, conf, xds.FromAgent)
	as := p.svid(t, id("shop/web"))

	// open returns a connection on which the application has responded.
	open := func(dial func() (net.Conn, error)) net.Conn {
		conn, err := dial()
		check(t, err)
		t.Cleanup(func() { conn.Close() })
		if err := expectEcho(conn, "hello\nx"); err != nil {
			t.Fatal(err)
		}
		return conn
	}
	mutual := func() (net.Conn, error) { return orders.dial(7000, as) }
	plain := func() (net.Conn, error) { return net.Dial("tcp", orders.address(7000)) }
	for name, conn := range map[string]net.Conn{"TLS": open(mutual), "plaintext": open(plain)} {
		if _, err := conn.Read(make([]byte, 1)); !isClosed(err) {
			t.Errorf("%s: got %v, want the connection closed at its maximum age", name, err)
		}
	}

	orders.in.CutsSilent = true
	orders.apply(orders.build(conf).All()...)
	lasting, bounded := open(mutual), open(plain)
	if _, err := bounded.Read(make([]byte, 1)); !isClosed(err) {
		t.Errorf("plaintext: got %v, want the connection closed at its maximum age", err)
	}
	if err := expectEcho(lasting, "x"); err != nil { // lasting is older than the connection that was just closed
		t.Errorf("a connection that the agent can cut was closed: %v", err)
	}
}
