package xds_test

import (
	"fmt"
	"io"
	"net"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
)

// connections returns the number of open connections on a port of the proxy.
func (p *proxy) connections(port uint32) uint64 {
	p.t.Helper()
	n, err := p.Stat(p.t.Context(), fmt.Sprintf("listener.%s_%d.downstream_cx_active", p.in.Address, port))
	check(p.t, err)
	return n
}

// TestUnusedConnections checks that if a client closes a connection without sending any data, both proxies
// close it too and the application never sees it. An idle connection must stay open and remain usable.
func TestUnusedConnections(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	db := newTCPApp(t)
	served := exceptionConfig(newApp(t), db.target, "127.0.0.0/8", time.Now().Add(time.Hour))
	orders := newProxy(t, p, c, served)
	conf := xdstest.WebConfig()
	conf.Destinations = conf.Destinations[2:]
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	web := newProxy(t, p, c, conf)

	open := func(address string) *net.TCPConn {
		conn, err := net.Dial("tcp", address)
		check(t, err)
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		return conn.(*net.TCPConn)
	}
	echoes := func(conn *net.TCPConn) {
		t.Helper()
		_, err := io.WriteString(conn, "x")
		check(t, err)
		b := make([]byte, len("hello\nx"))
		if _, err := io.ReadFull(conn, b); err != nil || string(b) != "hello\nx" {
			t.Errorf("a connection in use: %q, %v", b, err)
		}
	}
	ways := map[string]string{"through the caller's proxy": web.address(15432), "without TLS": orders.address(7000)}
	pooled := map[string]*net.TCPConn{}
	for way, address := range ways {
		pooled[way] = open(address)
		defer pooled[way].Close()
	}
	for way, address := range ways {
		for name, end := range map[string]func(*net.TCPConn) error{
			"close":      (*net.TCPConn).Close,
			"half-close": (*net.TCPConn).CloseWrite,
			"reset":      func(c *net.TCPConn) error { return c.SetLinger(0) }, // the reset is sent by the Close below
		} {
			conn := open(address)
			check(t, end(conn))
			if name == "half-close" {
				if n, err := conn.Read(make([]byte, 1)); err != io.EOF {
					t.Errorf("%s, %s: %d bytes, %v", way, name, n, err)
				}
			}
			_ = conn.Close()
		}
	}
	web.until(func() bool { return web.connections(15432) == 1 && orders.connections(7000) <= 2+1 })
	if n := db.accepted.Load(); n != 0 {
		t.Errorf("the application got %d connections", n)
	}
	for way := range ways {
		echoes(pooled[way])
	}
	conn := open(web.address(15432))
	defer conn.Close()
	echoes(conn)
	check(t, conn.CloseWrite())
	if rest, err := io.ReadAll(conn); err != nil || len(rest) > 0 {
		t.Errorf("after the client has finished: %q, %v", rest, err)
	}
}
