package xds_test

import (
	"bufio"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"io"
	"math/big"
	"net"
	"net/url"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestCalleeIdentity checks that a proxy does not accept another workload of the mesh at the
// callee's address.
func TestCalleeIdentity(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	impostor := xdstest.OrdersConfig(newApp(t), newTCPApp(t).target)
	impostor.Workload, impostor.ID = "shop/mallory", id("shop/mallory")
	mallory := newProxy(t, p, c, impostor)
	conf := xdstest.WebConfig()
	c.set("i-shop-web", endpoints(conf, mallory.in.Address)...)
	web := newProxy(t, p, c, conf)
	const refused = "cluster.svc/shop/orders/http.ssl.fail_verify_san"
	web.until(func() bool {
		n, err := web.Stat(t.Context(), refused)
		check(t, err)
		return n > 0
	})
	if got := web.call(xdstest.OrdersHost, "GET", "/orders/7", false); got.status != 503 {
		t.Errorf("got %+v", got)
	}
}

// TestTransport checks that only callers with a valid mesh certificate and an open gate get a response.
func TestTransport(t *testing.T) {
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	request := get("GET", xdstest.OrdersHost, "/public")

	if got := orders.raw(8080, p.svid(t, id("far/stranger")), request); got.status != 200 {
		t.Errorf("a caller of the mesh: %+v", got)
	}
	now := time.Now()
	for name, pair := range map[string]*identity.KeyPair{
		"no certificate":                nil,
		"another cluster's certificate": newPKI(t).svid(t, id("far/stranger")),
		"not in the gate":               p.svid(t, id("shop/nobody")),
		"a node of the control plane":   p.node(t, "i-1"),
		"of another trust domain":       p.forge(t, now.Add(time.Hour), "spiffe://other.example/ns/far/sa/stranger"),
		"expired":                       p.forge(t, now.Add(-time.Minute), id("far/stranger")),
		"two identities":                p.forge(t, now.Add(time.Hour), id("shop/nobody"), id("far/stranger")),
		"two identities, joined":        p.forge(t, now.Add(time.Hour), id("far/stranger"), id("far/stranger")),
	} {
		if got := orders.raw(8080, pair, request); got.status != 0 {
			t.Errorf("%s: got the response %+v", name, got)
		}
	}

	old := &tls.Config{
		InsecureSkipVerify: true, MaxVersion: tls.VersionTLS12, // the proxy must reject TLS 1.2
		Certificates: []tls.Certificate{*p.svid(t, id("far/stranger")).TLS()},
	}
	if c, err := tls.Dial("tcp", orders.address(8080), old); err == nil {
		_ = c.Close()
		t.Error("TLS 1.2 was accepted")
	}
	plain, err := net.Dial("tcp", orders.address(8080))
	check(t, err)
	defer plain.Close()
	check(t, plain.SetDeadline(time.Now().Add(patience)))
	if got := exchange(plain, request); got.status != 0 {
		t.Errorf("plaintext: %+v", got)
	}
}

// TestNoResumption covers CVE-2025-68121. A resumed TLS session could outlive its certificate, or a Block.
func TestNoResumption(t *testing.T) {
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	conf := &tls.Config{
		InsecureSkipVerify: true, NextProtos: []string{"http/1.1"}, // other tests verify the server
		Certificates:       []tls.Certificate{*p.svid(t, id("far/stranger")).TLS()},
		ClientSessionCache: tls.NewLRUClientSessionCache(4), ServerName: "orders",
	}
	for range 3 {
		c, err := tls.Dial("tcp", orders.address(8080), conf)
		check(t, err)
		check(t, c.SetDeadline(time.Now().Add(patience)))
		if got := exchange(c, get("GET", xdstest.OrdersHost, "/public")); got.status != 200 {
			t.Errorf("got %+v", got)
		}
		if c.ConnectionState().DidResume {
			t.Error("a session was resumed")
		}
		_ = c.Close()
	}
}

// forge issues a certificate with arbitrary identities and expiration, bypassing the authority's checks.
func (p *pki) forge(t *testing.T, end time.Time, ids ...string) *identity.KeyPair {
	t.Helper()
	by := p.authority.Intermediate()
	key, err := identity.NewKey()
	check(t, err)
	template := &x509.Certificate{
		SerialNumber: big.NewInt(7), NotBefore: end.Add(-2 * time.Hour), NotAfter: end,
		KeyUsage: x509.KeyUsageDigitalSignature, ExtKeyUsage: []x509.ExtKeyUsage{x509.ExtKeyUsageClientAuth},
	}
	for _, i := range ids {
		u, err := url.Parse(i)
		check(t, err)
		template.URIs = append(template.URIs, u)
	}
	der, err := x509.CreateCertificate(rand.Reader, template, by.Leaf(), key.Public(), by.Key)
	check(t, err)
	cert, err := x509.ParseCertificate(der)
	check(t, err)
	pair, err := identity.NewKeyPair(key, []*x509.Certificate{cert, by.Leaf()})
	check(t, err)
	return pair
}

// TestServerFirst checks that only authorized clients receive the application's greeting, and that other
// clients never cause a connection to the application. Removing a client from the list must take effect
// immediately without affecting other clients.
func TestServerFirst(t *testing.T) {
	app := newTCPApp(t)
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.GreeterConfig(app.target, "shop/web", "shop/cart")
	c.set("i-shop-greeter", xds.Peers(conf, "tcp", p.bundle()))
	greeter := newProxy(t, p, c, conf)

	// greet connects, sends nothing, and returns the greeting of the application.
	greet := func(pair *identity.KeyPair) (net.Conn, string) {
		conn, err := greeter.dial(7000, pair)
		if err != nil {
			return nil, ""
		}
		greeting, _ := bufio.NewReader(conn).ReadString('\n')
		return conn, greeting
	}
	web, greeting := greet(p.svid(t, id("shop/web")))
	if greeting != "hello\n" {
		t.Fatalf("an admitted client received %q, want the greeting", greeting)
	}
	defer web.Close()
	before := app.accepted.Load()
	for name, pair := range map[string]*identity.KeyPair{
		"not admitted":              p.svid(t, id("far/stranger")),
		"no certificate":            nil,
		"certificate of another CA": newPKI(t).svid(t, id("shop/web")),
		"the greeter itself":        p.svid(t, id("shop/greeter")),
		"certificate of a node":     p.node(t, "i-1"),
	} {
		if _, greeting := greet(pair); greeting != "" {
			t.Errorf("%s: a client received %q", name, greeting)
		}
	}
	if got := app.accepted.Load(); got != before {
		t.Errorf("the application got %d connections of clients that are not admitted", got-before)
	}

	// Remove cart from the list, but keep web.
	next := xdstest.GreeterConfig(app.target, "shop/web")
	greeter.apply(xds.Peers(next, "tcp", p.bundle()))
	if _, greeting := greet(p.svid(t, id("shop/cart"))); greeting != "" {
		t.Errorf("cart was removed, but received %q", greeting)
	}
	if got := app.accepted.Load(); got != before {
		t.Errorf("the application got %d connections of clients that are not admitted", got-before)
	}
	_, err := io.WriteString(web, "still\n")
	check(t, err)
	if got, err := bufio.NewReader(web).ReadString('\n'); err != nil || got != "still\n" {
		t.Errorf("the connection of web: %q, %v", got, err)
	}
	for _, stat := range []string{"listener_manager.listener_modified", "listener_manager.total_filter_chains_draining"} {
		if n, err := greeter.Stat(t.Context(), stat); err != nil || n > 0 {
			t.Errorf("%s: %d, %v", stat, n, err)
		}
	}

	// First block all callers, and then remove all callers from the gate.
	blocked := xdstest.GreeterConfig(app.target, "shop/web")
	blocked.Inbound[0].Blocks = []xds.Block{{Name: "shop/stop", Callers: &xds.Callers{Prefixes: []string{xdstest.AccountPrefix("shop")}}}}
	before = app.accepted.Load()
	for _, conf := range []*xds.Config{blocked, xdstest.GreeterConfig(app.target)} {
		greeter.apply(xds.Peers(conf, "tcp", p.bundle()))
		if _, greeting := greet(p.svid(t, id("shop/web"))); greeting != "" {
			t.Errorf("web is not admitted, but received %q", greeting)
		}
	}
	if got := app.accepted.Load(); got != before {
		t.Errorf("the application got %d connections of clients that are not admitted", got-before)
	}
}

// TestServerFirstMissing checks that no client can connect while the list of peers is missing. See
// CVE-2020-8664.
func TestServerFirstMissing(t *testing.T) {
	app := newTCPApp(t)
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.GreeterConfig(app.target, "shop/web")
	serves := *conf
	conf.Inbound = nil
	greeter := newProxy(t, p, c, conf)
	conf = &serves
	resources := without(greeter.build(conf), nil)
	c.set(greeter.in.ID, resources...)
	greeter.until(func() bool {
		n, err := greeter.Stat(t.Context(), "listener_manager.total_listeners_warming")
		check(t, err)
		return n == 1
	})
	for range 3 {
		if conn, err := greeter.dial(7000, p.svid(t, id("shop/web"))); err == nil {
			if greeting, _ := bufio.NewReader(conn).ReadString('\n'); greeting != "" {
				t.Errorf("web received %q", greeting)
			}
		}
	}
	if got := app.accepted.Load(); got != 0 {
		t.Errorf("the application got %d connections", got)
	}
	greeter.apply(append(resources, xds.Peers(conf, "tcp", p.bundle()))...)
	greeter.until(func() bool {
		conn, err := greeter.dial(7000, p.svid(t, id("shop/web")))
		if err != nil {
			return false
		}
		defer conn.Close()
		greeting, _ := bufio.NewReader(conn).ReadString('\n')
		return greeting == "hello\n"
	})
}

// TestFederation checks that identities from a foreign trust domain are accepted only while that domain's
// roots are configured, and only if its own CA issued them.
func TestFederation(t *testing.T) {
	p, theirs := newPKI(t), newPKIOf(t, "partner.example")
	c := newControl(t, p)
	conf := xdstest.OrdersConfig(newApp(t), "127.0.0.1:1")
	conf.Inbound = conf.Inbound[:1]
	conf.Federated = []string{"partner.example"}
	const foreign = "spiffe://partner.example/ns/shop/sa/web"
	conf.Inbound[0].Gate = append(conf.Inbound[0].Gate, xds.GateEntry{ID: foreign, Key: "zt.partner"})
	conf.Inbound[0].Rules = append(conf.Inbound[0].Rules, xds.Rule{Grant: "shop/partner", Callers: xds.Callers{IDs: []string{foreign}}})
	orders := newProxy(t, p, c, conf)
	request := get("GET", xdstest.OrdersHost, "/x")
	pair := theirs.svid(t, foreign)
	if got := orders.raw(8080, pair, request); got.status != 0 {
		t.Errorf("before the federation: %+v", got)
	}
	both := p.bundle()
	both["partner.example"] = identity.EncodePEM(theirs.roots)
	orders.apply(xds.Bundle(both))
	if got := orders.raw(8080, pair, request); got.status != 200 {
		t.Errorf("federated: %+v", got)
	}
	now := time.Now()
	for name, pair := range map[string]*identity.KeyPair{
		"identity of the partner, our CA": p.forge(t, now.Add(time.Hour), foreign),
		"our identity, CA of the partner": theirs.forge(t, now.Add(time.Hour), id("shop/web")),
		"another identity of the partner": theirs.svid(t, "spiffe://partner.example/ns/shop/sa/other"),
	} {
		if got := orders.raw(8080, pair, request); got.status != 0 {
			t.Errorf("%s: %+v", name, got)
		}
	}
	orders.apply(xds.Bundle(p.bundle()))
	if got := orders.raw(8080, pair, request); got.status != 0 {
		t.Errorf("after the federation has ended: %+v", got)
	}
}

// TestSeveralWorkloads checks that callers of a service backed by several workloads accept the identity of
// each of those workloads, and no other identity.
func TestSeveralWorkloads(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	var proxies []*proxy
	for _, name := range []string{"shop/orders", "shop/orders-b", "shop/mallory"} {
		conf := xdstest.OrdersConfig(newApp(t), "127.0.0.1:1")
		conf.Inbound = conf.Inbound[:1]
		conf.Workload, conf.ID = name, id(name)
		proxies = append(proxies, newProxy(t, p, c, conf))
	}
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = conf.Destinations[:1], nil
	d := &conf.Destinations[0]
	d.ID, d.IDs = "", []string{id("shop/orders-b"), id("shop/orders")}
	c.set("i-shop-web", endpoints(conf, proxies[0].in.Address)...)
	web := newProxy(t, p, c, conf)
	for i, want := range []int{200, 200, 503} {
		web.apply(xds.Endpoints(d.Cluster(), []xds.Endpoint{{Address: proxies[i].in.Address, Port: d.PortNumber}}))
		web.until(func() bool { return web.call(xdstest.OrdersHost, "GET", "/orders/7", false).status == want })
	}
}
