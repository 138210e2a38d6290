package xds_test

import (
	"bufio"
	"fmt"
	"net"
	"net/http"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestExternalOfAnotherNamespace checks that a service with ExplicitOnly receives only the calls that are
// addressed to the proxy's own port, and that its protected headers do not affect other services. The system
// test TestUnacceptedExternal covers connections that nftables redirects.
func TestExternalOfAnotherNamespace(t *testing.T) {
	t.Parallel()
	own, foreign := newExternalServer(t, "own.example", externalHandler()), newExternalServer(t, "foreign.example", externalHandler())
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = conf.Destinations[:1], nil
	rules := []xds.Rule{{Grant: "shop/all", Callers: xds.Callers{IDs: []string{conf.ID}}, Methods: []string{"GET"}}}
	conf.Egress = []xds.Egress{
		{Service: "shop/own", Hosts: []string{"own.example"}, Port: 443, Protocol: xds.HTTP, CA: own.ca, Rules: rules, ProtectedHeaders: []string{"x-user"}},
		{
			Service: "other/x", Hosts: []string{"foreign.example"}, Port: 443, Protocol: xds.HTTP, CA: foreign.ca, Rules: rules,
			ProtectedHeaders: []string{"x.api.key", "x.user"}, ExplicitOnly: true,
		},
	}
	c.set("i-shop-web", xds.Endpoints(conf.Destinations[0].Cluster(), nil),
		own.endpoints(xds.ExternalCluster("shop/own", "own.example")), foreign.endpoints(xds.ExternalCluster("other/x", "foreign.example")))
	web := newProxy(t, p, c, conf)
	for _, host := range []string{"own.example", "foreign.example"} {
		web.until(func() bool { return web.call(host, "GET", "/", false).status == 200 })
	}

	if got := web.call("foreign.example", "POST", "/", false); got.reason != "rbac_access_denied_matched_policy[default-deny]" {
		t.Errorf("an explicit call that no rule matches: %+v", got)
	}

	for host, want := range map[string][2]string{"own.example": {"key", ""}, "foreign.example": {"", "eve"}} {
		got := web.call(host, "GET", "/", false, "X-Api-Key: key", "X.user: eve")
		if received := [2]string{got.receivedHeader("X-Api-Key"), got.receivedHeader("X.user")}; received != want {
			t.Errorf("%s received X-Api-Key and X.user as %q, want %q", host, received, want)
		}
	}

	// A tunnel to a mesh service passes through the same internal listener as a pod's intercepted calls.
	tunneled := func(host string) answer {
		conn, err := net.Dial("tcp", web.address(xds.EgressPort))
		check(t, err)
		defer conn.Close()
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		fmt.Fprintf(conn, "CONNECT %s:80 HTTP/1.1\r\nHost: %[1]s:80\r\n\r\n", xdstest.OrdersHost)
		opened, err := http.ReadResponse(bufio.NewReader(conn), &http.Request{Method: "CONNECT"})
		check(t, err)
		if opened.StatusCode != 200 {
			t.Fatalf("CONNECT: %s", opened.Status)
		}
		return exchange(conn, get("GET", host, "/"))
	}
	if got := tunneled("own.example"); got.status != 200 {
		t.Errorf("a tunneled call to an accepted service: %+v", got)
	}
	if got := tunneled("foreign.example"); got.status != 403 || got.reason != "rbac_access_denied_matched_policy[not-accepted]" {
		t.Errorf("a tunneled call to a service that is not accepted: %+v", got)
	}
}

// TestExternalPathsAreUnchanged checks that a server receives the bytes of a path that a rule without paths allows.
func TestExternalPathsAreUnchanged(t *testing.T) {
	t.Parallel()
	server := newExternalServer(t, "registry.example", http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
		fmt.Fprint(w, r.ProtoMajor, " ", r.RequestURI)
	}))
	for major, protocol := range map[int]xds.Protocol{1: xds.HTTP, 2: xds.HTTP2} {
		p := newPKI(t)
		c := newControl(t, p)
		c.set("i-shop-web", server.endpoints(xds.ExternalCluster("shop/npm", "registry.example")))
		web := newProxy(t, p, c, xdstest.EgressConfig(xds.Egress{
			Service: "shop/npm", Hosts: []string{"registry.example"}, Port: 443, Protocol: protocol, CA: server.ca, EncodedSlashes: true,
		}))
		web.until(func() bool { return web.call("registry.example", "GET", "/", false).status == 200 })
		for _, path := range []string{"/@scope%2fname", "/@scope%2Fname/-/a%5cb?c=%2f", "/./a%2fb", "/a%252Fb", "//a/%2e%2E/b"} {
			if got := web.call("registry.example", "GET", path, false); got.status != 200 || got.body != fmt.Sprint(major, " ", path) {
				t.Errorf("%s over HTTP/%d: %+v", path, major, got)
			}
		}
	}
}

// egressConfig returns a workload that may call external services, and a service of the mesh.
func egressConfig(stripe, partner externalServer) *xds.Config {
	c := xdstest.WebConfig()
	c.TCPCalls = append(c.TCPCalls, xds.TCPCall{LocalPort: 15440, Service: "shop/ledger", Port: xds.ExternalPort})
	self := xds.Callers{IDs: []string{c.ID}}
	c.Egress = []xds.Egress{
		{
			Service: "shop/stripe", Hosts: []string{"api.stripe.example", "files.stripe.example"}, Port: uint32(stripe.addr.Port()), Protocol: xds.HTTP, CA: stripe.ca,
			Rules: []xds.Rule{
				{Grant: "shop/charge", Callers: self, Methods: []string{"POST"}, Paths: []xds.Path{{Value: "/v1/charges", Kind: xds.Rest}}},
				{Grant: "shop/late", Callers: self, Methods: []string{"GET"}, Paths: []xds.Path{{Value: "/late", Kind: xds.Exact}}, Conditions: xds.Conditions{Until: time.Now().Add(-time.Minute)}},
			},
			Shadow: &xds.Shadow{},
		},
		{Service: "shop/partner", Hosts: []string{"partner.example"}, Port: 443, Protocol: xds.HTTP2, Rules: []xds.Rule{{Grant: "shop/partner", Callers: self}}},
		{Service: "shop/ledger", Hosts: []string{"ledger.example"}, Port: 5432, Protocol: xds.TCP, CA: partner.ca},
	}
	return c
}

// TestEgress checks that the caller's proxy authorizes calls to external hosts regardless of how the host is
// spelled (CVE-2021-39155, ISTIO-2021-008), and that the server's certificate must match the host name.
func TestEgress(t *testing.T) {
	stripe := newExternalServer(t, "api.stripe.example", externalHandler())
	partner := newExternalServer(t, "partner.example", externalHandler())
	p := newPKI(t)
	c := newControl(t, p)
	c.publicRoots = partner.ca
	orders := newProxy(t, p, c, xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	conf := egressConfig(stripe, partner)
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	c.set("i-shop-web",
		stripe.endpoints(xds.ExternalCluster("shop/stripe", "api.stripe.example")),
		stripe.endpoints(xds.ExternalCluster("shop/stripe", "files.stripe.example")),
		partner.endpoints(xds.ExternalCluster("shop/partner", "partner.example")),
		xds.Endpoints(xds.ExternalCluster("shop/ledger", "ledger.example"), nil),
	)
	web := newProxy(t, p, c, conf)
	web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/orders/7", false).status == 200 })

	raw := func(request string) answer {
		conn, err := net.Dial("tcp", web.address(xds.EgressPort))
		check(t, err)
		defer conn.Close()
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		return exchange(conn, request)
	}
	const deny, form = "rbac_access_denied_matched_policy[default-deny]", "rbac_access_denied_matched_policy[form]"
	for _, tt := range []struct {
		method, host, path string
		status             int
		reason             string
	}{
		{"POST", "api.stripe.example", "/v1/charges", 200, ""},
		{"POST", "api.stripe.example", "/v1/charges/7?x=%2f", 200, ""},
		{"POST", "API.Stripe.EXAMPLE", "/v1/charges", 200, ""},
		{"POST", "api.stripe.example:443", "/v1/charges", 200, ""},
		{"POST", "api.stripe.example.", "/v1/charges", 200, ""},
		{"GET", "api.stripe.example", "/v1/charges", 403, deny},
		{"POST", "api.stripe.example", "/v1", 403, deny},
		{"POST", "API.STRIPE.EXAMPLE", "/v1", 403, deny},
		{"POST", "api.stripe.example.:80", "/v1", 403, deny},
		{"POST", "api.stripe.example", "/v1/charges/../x", 403, form},
		{"POST", "api.stripe.example", "/v1/charges/%2e%2e/x", 403, form},
		{"POST", "api.stripe.example", "/v1/charges/;x", 200, ""},
		{"POST", "api.stripe.example", "/v1/charges/%41%3b", 200, ""},
		{"POST", "api.stripe.example", "/v1/charges/a%2fb", 403, form},
		{"TRACE", "api.stripe.example", "/v1/charges", 403, form},
		{"GET", "api.stripe.example", "/late", 403, deny},
		{"POST", "files.stripe.example", "/v1/charges", 503, ""}, // the server's certificate is for a different name
		{"GET", "partner.example", "/anything", 200, ""},
		{"GET", "evil.example", "/", 403, xds.ReasonNoGrant},
		{"GET", "api.stripe.example,x", "/", 403, xds.ReasonNoGrant},
		{"GET", "u@api.stripe.example", "/", 403, xds.ReasonNoGrant},
		{"GET", "stripe.example", "/", 403, xds.ReasonNoGrant},
		{"GET", "x.api.stripe.example", "/", 403, xds.ReasonNoGrant},
		{"GET", "169.254.169.254", "/", 403, xds.ReasonNoGrant},
		{"GET", xdstest.OrdersHost, "/orders/7", 200, ""},
		{"DELETE", xdstest.OrdersHost, "/secret", 403, deny}, // denied by the callee
	} {
		got := raw(get(tt.method, tt.host, tt.path))
		if got.status != tt.status || got.reason != tt.reason {
			t.Errorf("%s %s%s: %d %q, want %d %q\n%s", tt.method, tt.host, tt.path, got.status, got.reason, tt.status, tt.reason, got.body)
		}
	}

	got := raw("POST /v1/charges HTTP/1.1\r\nHost: API.stripe.example\r\nX-HTTP-Method-Override: DELETE\r\nX-Forwarded-For: 1.2.3.4\r\nX-Forwarded-Client-Cert: URI=x\r\nContent-Length: 0\r\n\r\n")
	for _, want := range []string{"sni=api.stripe.example\n", "proto=HTTP/1.1\n", "host=" + fmt.Sprintf("api.stripe.example:%d", stripe.addr.Port()) + "\n"} {
		if !strings.Contains(got.body, want) {
			t.Errorf("the server did not receive %q:\n%s", want, got.body)
		}
	}
	for name, want := range map[string]string{
		"X-Forwarded-For": "1.2.3.4", "X-Http-Method-Override": "", "X-Forwarded-Client-Cert": "", "X-Forwarded-Proto": "", "X-Envoy-External-Address": "",
	} {
		if got.receivedHeader(name) != want {
			t.Errorf("the server received %s: %s", name, got.receivedHeader(name))
		}
	}
	if got := raw(get("GET", "partner.example", "/")); !strings.Contains(got.body, "proto=HTTP/2.0\n") || !strings.Contains(got.body, "host=partner.example\n") {
		t.Errorf("the partner received %s", got.body)
	}
	upgrade := "GET /x HTTP/1.1\r\nHost: partner.example\r\nConnection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n"
	if got := raw(upgrade); got.status != 403 {
		t.Errorf("an upgrade: %+v", got)
	}

	// Block the service, and then remove the policy.
	blocked := egressConfig(stripe, partner)
	blocked.Egress[1].Blocks = []xds.Block{{Name: "mesh/leak"}}
	blocked.Egress[2].Blocks = []xds.Block{{Name: "mesh/leak"}}
	r := web.build(blocked)
	web.apply(r.Get(xds.ExtensionType, xds.EgressBlocks))
	if got := raw(get("GET", "partner.example", "/")); got.status != 403 || got.reason != "rbac_access_denied_matched_policy[block:mesh/leak]" {
		t.Errorf("blocked: %+v", got)
	}
	if got := raw(get("GET", xdstest.OrdersHost, "/orders/7")); got.status != 200 {
		t.Errorf("a service that is not blocked: %+v", got)
	}
	if r.Get(xds.ListenerType, xds.TCPListener(15440)) != nil || web.build(conf).Get(xds.ListenerType, xds.TCPListener(15440)) == nil {
		t.Error("a tcp service needs a listener exactly if it is not blocked")
	}
	c.remove("i-shop-web", xds.ExtensionType, xds.EgressPolicy)
	web.until(func() bool { return raw(get("POST", "api.stripe.example", "/v1/charges")).status == 403 })
}

// TestEgressMissing checks that no call leaves the mesh while the egress policy is missing. Calls within the
// mesh still work, because the callee authorizes them.
func TestEgressMissing(t *testing.T) {
	stripe := newExternalServer(t, "api.stripe.example", externalHandler())
	partner := newExternalServer(t, "partner.example", externalHandler())
	p := newPKI(t)
	c := newControl(t, p)
	c.publicRoots = partner.ca
	orders := newProxy(t, p, c, xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	conf := egressConfig(stripe, partner)
	c.set("i-shop-web", endpoints(conf, orders.in.Address)...)
	c.set("i-shop-web",
		stripe.endpoints(xds.ExternalCluster("shop/stripe", "api.stripe.example")),
		stripe.endpoints(xds.ExternalCluster("shop/stripe", "files.stripe.example")),
		partner.endpoints(xds.ExternalCluster("shop/partner", "partner.example")),
		xds.Endpoints(xds.ExternalCluster("shop/ledger", "ledger.example"), nil),
	)
	web := newProxy(t, p, c, conf, xds.EgressPolicy)
	web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/orders/7", false).status == 200 })
	for _, host := range []string{"api.stripe.example", "partner.example", "API.STRIPE.EXAMPLE:15001", "nowhere.example"} {
		if got := web.call(host, "POST", "/v1/charges", false); got.status != 403 {
			t.Errorf("%s without a policy: %+v", host, got)
		}
	}
	web.apply(without(web.build(conf), nil)...)
	web.until(func() bool { return web.call("api.stripe.example", "POST", "/v1/charges", false).status == 200 })
}
