package xds_test

import (
	"fmt"
	"net/http/httptest"
	"net/netip"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/zttest/connectproxy"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestForwardProxy checks that every kind of external service is reached through the forward proxy, unless noProxy
// lists its host.
func TestForwardProxy(t *testing.T) {
	api, wild := newExternalServer(t, "api.example", named("api")), newExternalServer(t, "*.pay.example", named("wild"))
	near := newExternalServer(t, "*.near.corp.localhost", named("near"))
	db := newTCPApp(t)
	forward := &connectproxy.Proxy{Targets: map[string]string{
		"api.example:443": api.addr.String(), "api.example:80": newEcho(t), "withheld.example:443": api.addr.String(),
		"a.pay.example:443": wild.addr.String(), "b.pay.example:443": wild.addr.String(), "x.y.pay.example:443": wild.addr.String(),
		"a.pay.example:5000": wild.addr.String(), "db.example:5432": db.target, "a.db.example:5432": db.target,
		"192.0.2.1:5432": db.target, "[2001:db8::1]:5432": db.target, "192.0.2.66:5432": db.target,
	}}
	server := httptest.NewServer(forward)
	t.Cleanup(server.Close)
	at := netip.MustParseAddrPort(server.Listener.Addr().String())

	conf := xdstest.EgressConfig(
		xds.Egress{Service: "shop/api", Hosts: []string{"api.example", "denied.example", "withheld.example"}, Port: 443, Protocol: xds.HTTP2, CA: api.ca},
		xds.Egress{Service: "shop/plain", Hosts: []string{"api.example", "denied.example"}, Port: 80, Protocol: xds.HTTP, Plaintext: true},
		xds.Egress{Service: "shop/wild", Hosts: []string{"*.pay.example"}, Port: 443, Protocol: xds.HTTP, CA: wild.ca},
		xds.Egress{Service: "shop/tls", Hosts: []string{"*.pay.example"}, Port: 5000, Protocol: xds.TCP, CA: wild.ca},
		xds.Egress{Service: "shop/corp", Hosts: []string{"*.corp.localhost"}, Port: near.port(), Protocol: xds.HTTP, CA: near.ca, AllowedAddresses: []string{"127.0.0.1/32"}},
		xds.Egress{Service: "shop/db", Hosts: []string{"db.example", "*.db.example"}, Port: 5432, Protocol: xds.TCP, Passthrough: true},
		xds.Egress{Service: "shop/lab", Addresses: []string{"192.0.2.0/24", "2001:db8::/32"}, Port: 5432, Protocol: xds.TCP, Passthrough: true},
	)
	conf.ForbiddenAddresses = append(conf.ForbiddenAddresses, "192.0.2.66/32")
	conf.ForwardProxy = &xds.ForwardProxy{
		Host: at.Addr().String(), Port: uint32(at.Port()), NoProxy: []string{"near.corp.localhost"}, Withheld: []string{"ext/shop/api/withheld.example"},
	}
	p := newPKI(t)
	c := newControl(t, p)
	c.set("i-shop-web", externalServer{addr: at}.endpoints(conf.ForwardProxy.Cluster()))
	web := newProxy(t, p, c, conf)
	web.until(func() bool { return web.call("api.example:443", "GET", "/", false).status == 200 })

	for _, host := range []string{"api.example:443", "api.example:15001"} { // an unlisted port selects port 443
		web.wantCall(host, 200, "api api.example api.example")
	}
	for _, host := range []string{"api.example:80", "api.example"} { // a URL without a port means port 80
		if got := web.call(host, "GET", "/", false); got.status != 200 || !strings.HasPrefix(got.body, "GET / host=api.example\n") {
			t.Errorf("%s: got %+v, want the response of the plaintext service", host, got)
		}
	}
	for _, host := range []string{"a.pay.example", "b.pay.example"} {
		web.wantCall(host, 200, fmt.Sprintf("wild %s %[1]s", host))
		if !forward.Asked(host + ":443") {
			t.Errorf("the request for %s used the tunnel to another host", host)
		}
	}
	web.wantCall("x.y.pay.example", 503, "") // the certificate covers only one label
	web.wantCall("withheld.example", 503, xds.ReasonNoAddress)
	for _, host := range []string{"denied.example:443", "denied.example:80", "c.pay.example", "far.corp.localhost"} {
		web.wantCall(host, 503, xds.ReasonForwardProxy)
	}
	web.wantCall("a.near.corp.localhost", 200, fmt.Sprintf("near a.near.corp.localhost:%d a.near.corp.localhost", near.port()))

	for _, host := range []string{"db.example", "a.db.example", "192.0.2.1", "2001:db8::1"} {
		web.wantTunnel(host, 5432, "hello")
	}
	web.wantTunnel("192.0.2.66", 5432, "")
	web.wantTunnel("a.pay.example", 5000, "HTTP/1.1 200 OK")
}
