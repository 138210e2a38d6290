package xds_test

import (
	"io"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCalls checks calls between two proxies with each protocol, and which calls the proxies deny.
func TestCalls(t *testing.T) {
	for _, secrets := range []xds.SecretSource{xds.FromADS, xds.FromAgent} {
		t.Run(string(secrets), func(t *testing.T) {
			p := newPKI(t)
			c := newControl(t, p)
			orders := startProxy(t, p, c, xdstest.OrdersConfig(newApp(t), newTCPApp(t).target), secrets)
			conf := xdstest.WebConfig()
			c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
			web := startProxy(t, p, c, conf, secrets)

			web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/orders/7", false).status == 200 })
			got := web.call("HTTP.orders.shop.mesh:15001", "GET", "/orders/7?q=1", false)
			if want := "GET /orders/7?q=1 HTTP/1.1\n"; got.status != 200 || !strings.HasPrefix(got.body, want) {
				t.Errorf("http: %+v", got)
			}
			if strings.Contains(got.body, "admin") || !strings.HasSuffix(got.body, "URI="+id("shop/web")) {
				t.Errorf("the application received %q", got.body)
			}
			got = web.call("grpc.orders.shop.mesh", "POST", "/pkg.S/M", true)
			if want := "POST /pkg.S/M HTTP/2.0\n"; got.status != 200 || !strings.HasPrefix(got.body, want) {
				t.Errorf("grpc: %+v", got)
			}
			got = web.call(xdstest.OrdersHost, "DELETE", "/secret", false)
			if got.status != 403 || got.reason != "rbac_access_denied_matched_policy[default-deny]" {
				t.Errorf("denied by the callee: %+v", got)
			}
			got = web.call("payments.shop.mesh", "GET", "/", false)
			if got.status != 403 || got.reason != xds.ReasonNoGrant || got.body != "no grant lets shop/web call this\n" {
				t.Errorf("no destination: %+v", got)
			}
			if got = web.call(xdstest.OrdersHost, "GET", "/a%2fb", false); got.reason != "rbac_access_denied_matched_policy[form]" {
				t.Errorf("form: %+v", got)
			}
			conn, err := net.Dial("tcp", web.address(15432))
			check(t, err)
			defer conn.Close()
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			_, err = io.WriteString(conn, "x")
			check(t, err)
			b := make([]byte, len("hello\nx"))
			if _, err := io.ReadFull(conn, b); err != nil || string(b) != "hello\nx" {
				t.Errorf("tcp: %q, %v", b, err)
			}
			if extra, err := net.Dial("tcp", web.address(15433)); err == nil {
				_ = extra.Close()
				t.Error("a tcp call without a grant has a listener")
			}
		})
	}
}
