package xds_test

import (
	"bufio"
	"io"
	"net"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// requestPlaintext sends a request without TLS.
func (p *proxy) requestPlaintext(port uint32, request string) answer {
	p.t.Helper()
	conn, err := net.Dial("tcp", p.address(port))
	check(p.t, err)
	defer conn.Close()
	check(p.t, conn.SetDeadline(time.Now().Add(patience)))
	return exchange(conn, request)
}

// readLine connects without TLS, writes text, and reads a line.
func (p *proxy) readLine(port uint32, text string) string {
	p.t.Helper()
	conn, err := net.Dial("tcp", p.address(port))
	check(p.t, err)
	defer conn.Close()
	check(p.t, conn.SetDeadline(time.Now().Add(patience)))
	_, _ = io.WriteString(conn, text)
	line, _ := bufio.NewReader(conn).ReadString('\n')
	return line
}

// exceptionConfig returns a configuration that lets peers in an address range connect without TLS
// until a given time.
func exceptionConfig(target, tcp, cidr string, until time.Time) *xds.Config {
	c := xdstest.OrdersConfig(target, tcp)
	c.Inbound = []xds.Inbound{c.Inbound[0], c.Inbound[2]}
	c.StripHeaders = []string{"x-user"}
	for i := range c.Inbound {
		c.Inbound[i].Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{cidr}, Until: until}}
	}
	return c
}

// TestPlaintext checks that an Exception allows only clients from its address range, and only until it
// expires. It must not affect TLS clients.
func TestPlaintext(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	echo, db := newEcho(t), newTCPApp(t)
	future := time.Now().Add(time.Hour)
	orders := newProxy(t, p, c, exceptionConfig(echo, db.target, "127.0.0.0/8", future))
	const forged = "DELETE /any/thing HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\nX-User: admin\r\nX-Forwarded-Client-Cert: URI=spiffe://shop.example/ns/shop/sa/web\r\n\r\n"
	got := orders.requestPlaintext(8080, forged)
	if got.status != 200 || got.receivedHeader("X-User") != "" || got.receivedHeader("X-Forwarded-Client-Cert") != "" {
		t.Errorf("without TLS: %+v", got)
	}
	if got := orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, xds.HealthPath)); got.status != 200 || got.body != "" {
		t.Errorf("health: %+v", got)
	}
	for path, want := range map[string]int{"/a;b": 200, "/a%2fb": 403, "/a/../b": 403} {
		if got := orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, path)); got.status != want {
			t.Errorf("%s: %+v", path, got)
		}
	}
	if got := orders.requestPlaintext(8080, get("GET", "other.shop.mesh", "/")); got.status != 404 {
		t.Errorf("another host: %+v", got)
	}
	if got := orders.requestPlaintext(8080, "GET / HTTP/1.1\r\nHost: "+xdstest.OrdersHost+"\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"); got.status != 403 {
		t.Errorf("an upgrade: %+v", got)
	}
	for _, text := range []string{"select", "x"} { // the proxy classifies a short message as plaintext after a timeout
		if got := orders.readLine(7000, text); got != "hello\n" {
			t.Errorf("tcp, %q: %q", text, got)
		}
	}
	if got := orders.raw(8080, p.svid(t, id("far/stranger")), get("DELETE", xdstest.OrdersHost, "/any/thing")); got.status != 403 {
		t.Errorf("with TLS, without a grant: %+v", got)
	}
	if got := orders.raw(8080, p.svid(t, id("shop/web")), get("GET", xdstest.OrdersHost, "/orders")); got.status != 200 {
		t.Errorf("with TLS, with a grant: %+v", got)
	}
	if got := orders.raw(8080, nil, get("GET", xdstest.OrdersHost, "/orders")); got.status != 0 {
		t.Errorf("with TLS, without a certificate: %+v", got)
	}

	// A Block that applies to all callers also denies plaintext clients, through a separate resource.
	blocked := exceptionConfig(echo, db.target, "127.0.0.0/8", future)
	blocked.Inbound[0].Blocks = []xds.Block{{Name: "shop/lost", Callers: &xds.Callers{IDs: []string{id("shop/web")}}}}
	orders.apply(orders.build(blocked).Get(xds.ExtensionType, xds.PlaintextBlockName("shop/orders", "http")))
	if got := orders.requestPlaintext(8080, forged); got.status != 200 {
		t.Errorf("without TLS, while another caller is blocked: %+v", got)
	}
	// A Block of a workload also denies plaintext clients at the address of one of its instances. Plaintext
	// is likewise denied from the address of an instance that uses interception, even on open connections.
	conn, err := net.Dial("tcp", orders.address(8080))
	check(t, err)
	defer conn.Close()
	check(t, conn.SetDeadline(time.Now().Add(patience)))
	for _, tt := range []struct {
		refused, address string
		status           int
	}{
		{"", "127.0.0.9/32", 200},
		{"", "127.0.0.1/32", 403},
		{"shop/lost", "127.0.0.9/32", 200},
		{"shop/lost", "127.0.0.1/32", 403},
	} {
		blocked.Inbound[0].Refusals = []xds.Refusal{{Block: tt.refused, Addresses: []string{tt.address}}}
		r := orders.build(blocked)
		orders.apply(r.Get(xds.ExtensionType, xds.PlaintextBlockName("shop/orders", "http")))
		orders.apply(r.Get(xds.ExtensionType, xds.ExceptionsName("shop/orders", "http")))
		if got := exchange(conn, get("GET", xdstest.OrdersHost, "/")); got.status != tt.status {
			t.Errorf("on an open connection, refused %+v: %+v", tt, got)
		}
	}
	blocked.Inbound[0].Blocks = []xds.Block{{Name: "shop/stop"}}
	orders.apply(orders.build(blocked).Get(xds.ExtensionType, xds.PlaintextBlockName("shop/orders", "http")))
	if got := orders.requestPlaintext(8080, forged); got.status != 403 {
		t.Errorf("without TLS, while everybody is blocked: %+v", got)
	}
}

// TestPlaintextElsewhere checks that plaintext clients are denied if the Exception has expired or covers
// other addresses.
func TestPlaintextElsewhere(t *testing.T) {
	past, future := time.Now().Add(-time.Second), time.Now().Add(time.Hour)
	for name, conf := range map[string]func(target, tcp string) *xds.Config{
		"other addresses": func(target, tcp string) *xds.Config { return exceptionConfig(target, tcp, "10.0.0.0/8", future) },
		"expired":         func(target, tcp string) *xds.Config { return exceptionConfig(target, tcp, "127.0.0.0/8", past) },
		"one expired, the other for other addresses": func(target, tcp string) *xds.Config {
			c := exceptionConfig(target, tcp, "127.0.0.0/8", past)
			for i := range c.Inbound {
				c.Inbound[i].Plaintext = append(c.Inbound[i].Plaintext, xds.Plaintext{Exception: "shop/new", CIDRs: []string{"10.0.0.0/8"}, Until: future})
			}
			return c
		},
	} {
		t.Run(name, func(t *testing.T) {
			p := newPKI(t)
			db := newTCPApp(t)
			orders := newProxy(t, p, newControl(t, p), conf(newEcho(t), db.target))
			for _, path := range []string{"/orders", xds.HealthPath} {
				if got := orders.requestPlaintext(8080, get("GET", xdstest.OrdersHost, path)); got.status == 200 {
					t.Errorf("%s: %+v", path, got)
				}
			}
			if got := orders.readLine(7000, "select"); got != "" || db.accepted.Load() > 0 {
				t.Errorf("tcp: received %q, and the application got %d connections", got, db.accepted.Load())
			}
			if got := orders.raw(8080, p.svid(t, id("shop/web")), get("GET", xdstest.OrdersHost, "/orders")); got.status != 200 {
				t.Errorf("with TLS: %+v", got)
			}
		})
	}
}
