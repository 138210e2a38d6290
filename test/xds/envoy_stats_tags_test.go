package xds_test

import (
	"crypto/tls"
	"fmt"
	"net"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/wire/trafficstats"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCountFalseClaims checks that a client cannot hide its traffic by sending the server name of a counting proxy.
func TestCountFalseClaims(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	n := c.countTraffic()
	served := xdstest.OrdersConfig(newScriptedApp(t), newTCPApp(t).target)
	served.Inbound[2].Gate = served.Inbound[0].Gate
	orders := newProxy(t, p, c, served)
	send := func(port uint32, pair *identity.KeyPair, request, description string) {
		conf := &tls.Config{InsecureSkipVerify: true, ServerName: "zt--counts." + xdstest.OrdersHost, Certificates: []tls.Certificate{*pair.TLS()}}
		if conn, err := tls.DialWithDialer(&net.Dialer{Timeout: patience}, "tcp", orders.address(port), conf); err == nil {
			defer conn.Close()
			check(t, conn.SetDeadline(time.Now().Add(patience)))
			exchange(conn, request)
		}
		n.add(1, description)
	}
	web, nobody, read := p.svid(t, id("shop/web")), p.svid(t, id("shop/nobody")), get("GET", xdstest.OrdersHost, "/orders")
	send(8080, web, read, "shop/web > http grant:shop/a-read 200 success")
	send(8080, web, get("DELETE", xdstest.OrdersHost, "/private"), "shop/web > http default 403 denied")
	send(8080, nobody, read, "shop/nobody > http "+trafficstats.ReasonLeftToCaller+" tcp denied")
	send(7000, nobody, read, "shop/nobody > tcp default tcp denied")
	send(8080, newPKI(t).svid(t, id("shop/web")), read, "unknown > http transport tcp denied")
	n.await(t, orders)
}

// TestServerNameOfCountingCaller checks calls between proxies of which only one counts traffic. The host has the longest
// possible name, and the port chooses its filter chain by the server name.
func TestServerNameOfCountingCaller(t *testing.T) {
	t.Parallel()
	for _, callerCounts := range []bool{true, false} {
		t.Run(fmt.Sprint("callerCounts=", callerCounts), func(t *testing.T) {
			t.Parallel()
			p := newPKI(t)
			c := newControl(t, p)
			c.transparent = true
			served, conf := xdstest.OrdersConfig(newScriptedApp(t), xdstest.ClosedPort), xdstest.WebConfig()
			host := strings.Repeat(strings.Repeat("a", 63)+".", 3) + "mesh"
			served.Inbound, conf.Destinations, conf.TCPCalls = served.Inbound[:1], conf.Destinations[:1], nil
			served.Inbound[0].Hosts, conf.Destinations[0].Host = []string{host}, host
			served.Inbound[0].Plaintext = []xds.Plaintext{{Exception: "shop/old", CIDRs: []string{"127.0.0.0/8"}, Until: time.Now().Add(time.Hour).UTC()}}
			orders := newProxy(t, p, c, served)
			c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
			web := newProxy(t, p, c, conf)
			older := web
			if callerCounts {
				older = orders
			}
			older.in.CountsTraffic = false
			older.apply(older.build(older.conf).All()...)
			web.until(func() bool { return web.call(host, "GET", "/orders", false).status == 200 })
			web.until(func() bool { return web.call(host, "DELETE", "/private", false).status == 403 }) // the Exception would allow it
		})
	}
}
