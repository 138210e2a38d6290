package xds_test

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestSharedHostNames checks that Envoy finds the cluster for every spelling of a Host, and denies all other names.
func TestSharedHostNames(t *testing.T) {
	t.Parallel()
	m := newDialedMesh(t, xds.Features{InternalListeners: true, Intercepts: true, Transparent: true, OnDemand: true})
	m.apply()
	m.web.until(func() bool {
		dump, err := m.web.Get(t.Context(), "/config_dump?resource=dynamic_route_configs")
		return err == nil && strings.Contains(dump, "like/") && m.web.call(xdstest.OrdersHost, "GET", "/", false).status == 200
	})
	for host, port := range map[string]string{
		xdstest.OrdersHost: "main", "main." + xdstest.OrdersHost + ".": "main", "admin." + xdstest.OrdersHost + ":80": "admin", "Admin.ORDERS.shop.mesh.:1": "admin",
		"x." + xdstest.OrdersHost: "", xdstest.OrdersHost + "..": "", "shop.mesh": "", "s99.aaa.mesh": "",
	} {
		want := port + " " + host
		if port == "" {
			want = "403 no-grant"
		}
		for _, http2 := range []bool{false, true} {
			if got := dialedOutcome(m.web.call(host, "POST", "/", http2)); got != want {
				t.Errorf("%s, HTTP/2 %v: got %q, want %q", host, http2, got, want)
			}
		}
	}
}

// TestSharedHostUpdates checks that replacing the table fails no request, although running requests keep the old script alive.
func TestSharedHostUpdates(t *testing.T) {
	t.Parallel()
	m := newDialedMesh(t, xds.Features{InternalListeners: true, Pod: true, Transparent: true, OnDemand: true})
	m.setClusterIP(m.conf.Destinations[1])
	m.apply()
	m.expect(withHost("a"), "main a")
	for i := range 5 {
		conn := m.dial()
		_, err := fmt.Fprint(conn, "POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 2\r\n\r\n1")
		check(t, err)
		m.conf.Kubernetes.Calls[0].To.Upgrades = [][]string{{"websocket"}, nil}[i%2]
		m.web.apply(slices.DeleteFunc(m.resources(), func(r *xds.Resource) bool { return r.Type != xds.RouteType })...)
		if got := dialedOutcome(exchange(conn, "2")); got != "main a" {
			t.Fatalf("update %d: got %q", i, got)
		}
	}
	m.expect(withHost("b"), "main b")
}
