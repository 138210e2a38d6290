package xds_test

import (
	"net"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
)

// TestPlaintextLog checks that each plaintext connection allowed by an Exception is logged once, regardless
// of its number of requests. Denied requests and TLS clients must not be logged.
func TestPlaintextLog(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	conf := exceptionConfig(newEcho(t), newTCPApp(t).target, "127.0.0.0/8", time.Now().Add(time.Hour))
	orders := newProxy(t, p, c, conf)
	if got := orders.raw(8080, p.svid(t, id("shop/web")), get("GET", xdstest.OrdersHost, "/orders")); got.status != 200 {
		t.Errorf("with TLS: %+v", got)
	}
	if got := orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, "/a/../b")); got.status != 403 {
		t.Errorf("a denied request: %+v", got)
	}
	for range 2 {
		conn, err := net.Dial("tcp", orders.address(8080))
		check(t, err)
		defer conn.Close()
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		for range 10 {
			if got := exchange(conn, get("GET", xdstest.OrdersHost, "/")); got.status != 200 || got.receivedHeader("X-Ztmesh-Http") != "" {
				t.Errorf("without TLS: %+v", got)
			}
		}
	}
	if got := orders.readLine(7000, "select"); got != "hello\n" {
		t.Errorf("tcp: %q", got)
	}
	for port, want := range map[uint32]int{8080: 2, 7000: 1} {
		orders.until(func() bool { count, _ := c.plaintextCalls(port); return count >= want })
		if count, from := c.plaintextCalls(port); count != want || len(from) != 1 || from[0] != "127.0.0.1" {
			t.Errorf("port %d: logged %d times, from %v, want %d", port, count, from, want)
		}
	}
}
