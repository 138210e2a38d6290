package xds_test

import (
	"crypto/tls"
	"encoding/base64"
	"fmt"
	"net"
	"net/http"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// newInstance starts a server with the identity of shop/orders. It responds with its address, and creates a session
// cookie of its own as a servlet container would.
func newInstance(t *testing.T, p *pki, zone string) (xds.Endpoint, *http.Server) {
	t.Helper()
	address := loopback(t)
	l, err := net.Listen("tcp", net.JoinHostPort(address, "8080"))
	check(t, err)
	s := &http.Server{
		ReadHeaderTimeout: patience,
		TLSConfig:         &tls.Config{Certificates: []tls.Certificate{*p.svid(t, id("shop/orders")).TLS()}, MinVersion: tls.VersionTLS13},
		Handler: http.HandlerFunc(func(w http.ResponseWriter, r *http.Request) {
			if _, err := r.Cookie("JSESSIONID"); err != nil {
				w.Header().Add("Set-Cookie", fmt.Sprint("JSESSIONID=", time.Now().UnixNano()))
			}
			fmt.Fprint(w, address)
		}),
	}
	go s.ServeTLS(l, "", "")
	t.Cleanup(func() { s.Close() })
	return xds.Endpoint{Address: address, Port: 8080, Zone: zone, Proxyless: true}, s
}

// browser keeps the cookies of one session.
type browser struct {
	web     *proxy
	cookies map[string]string
	host    string
}

// visit returns the instance that serves the next request.
func (b *browser) visit() string {
	b.web.t.Helper()
	var pairs []string
	for name, value := range b.cookies {
		pairs = append(pairs, name+"="+value)
	}
	a := b.web.call(b.host, "GET", "/", false, "Cookie: "+strings.Join(pairs, "; "))
	for _, line := range a.header.Values("Set-Cookie") {
		pair, _, _ := strings.Cut(line, ";")
		name, value, _ := strings.Cut(pair, "=")
		b.cookies[name] = value
	}
	if a.status != http.StatusOK {
		b.web.t.Fatalf("got %+v", a)
	}
	return a.body
}

// stays checks that several calls reach the same instance, and returns that instance.
func stays(t *testing.T, call func() string) string {
	t.Helper()
	first := call()
	for range 3 {
		if next := call(); next != first {
			t.Fatalf("the session moved from %s to %s", first, next)
		}
	}
	return first
}

// TestAffinity checks each kind of affinity with a real caller.
func TestAffinity(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = nil, []xds.TCPCall{{LocalPort: 15432, Service: "shop/orders", Port: "tcp"}}
	for name, d := range map[string]xds.Destination{
		"cookie":     {Protocol: xds.HTTP, Affinity: xds.Affinity{Cookie: "JSESSIONID"}},
		"opaque":     {Protocol: xds.HTTP, Affinity: xds.Affinity{Cookie: "JSESSIONID", Opaque: true}},
		"header":     {Protocol: xds.HTTP, Affinity: xds.Affinity{Header: "x-session"}},
		"caller":     {Protocol: xds.HTTP, Affinity: xds.Affinity{Caller: true}},
		"tcp":        {Protocol: xds.TCP, Affinity: xds.Affinity{Caller: true}},
		"connection": {Protocol: xds.HTTP, PerConnection: true},
	} {
		d.Service, d.Port, d.ID, d.Host, d.PortNumber = "shop/orders", name, id("shop/orders"), name+".mesh", uint32(8080+len(conf.Destinations))
		conf.Destinations = append(conf.Destinations, d)
	}
	var eps []xds.Endpoint
	servers := map[string]*http.Server{}
	for _, zone := range []string{"a", "a", "b", "a"} {
		e, s := newInstance(t, p, zone)
		eps, servers[e.Address] = append(eps, e), s
	}
	c.set("i-shop-web", endpoints(conf, eps[0].Address)...)
	web := newProxy(t, p, c, conf)
	assign := func(eps ...xds.Endpoint) {
		resources := web.build(conf)
		for _, d := range conf.Destinations {
			plain := xds.NewAssignment(d.Cluster(), eps).ForZone("a")
			web.apply(resources.Get(xds.ClusterType, d.Cluster()).Arrangement(web.in.ID).Apply(plain))
		}
	}
	// spread checks that sessions stay on one instance each, until they have covered the wanted number of instances.
	spread := func(want int, newSession func(n int) func() string) {
		t.Helper()
		seen, n := map[string]bool{}, 0
		web.until(func() bool { n++; seen[stays(t, newSession(n))] = true; return len(seen) >= want })
	}
	dial := func(port uint32) net.Conn {
		conn, err := net.Dial("tcp", web.address(port))
		check(t, err)
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		t.Cleanup(func() { conn.Close() })
		return conn
	}
	byCaller := func() string { return web.call("caller.mesh", "GET", "/", false).body }
	byTCP := func() string { return exchange(dial(15432), withHost("a")).body }
	newBrowser := func(int) func() string { return (&browser{web, map[string]string{}, "cookie.mesh"}).visit }

	assign(eps[:3]...)
	web.until(func() bool { // the test's endpoints need no health checks, so they are usable at once
		n, err := web.Stat(t.Context(), "cluster.svc/shop/orders/tcp.membership_healthy")
		return err == nil && n == 3
	})
	spread(3, func(n int) func() string { // includes the other zone
		return func() string { return web.call("header.mesh", "GET", "/", false, fmt.Sprint("X-Session: ", n)).body }
	})
	spread(2, func(int) func() string {
		conn := dial(xds.EgressPort)
		return func() string { return exchange(conn, withHost("connection.mesh")).body }
	})
	spread(3, newBrowser) // the proxy of an older agent hashes its cookie
	home := stays(t, byCaller)
	if got := stays(t, byTCP); got != home || home == eps[2].Address {
		t.Errorf("HTTP reaches %s and TCP reaches %s, want the same instance in the caller's zone", home, got)
	}

	web.in.Transparent = true
	web.apply(without(web.build(conf), []string{"svc/shop/orders/cookie"})...)
	var b *browser
	var name string
	web.until(func() bool { // the new listener stores the address in the cookie
		b = &browser{web, map[string]string{}, "cookie.mesh"}
		at := b.visit()
		for name = range b.cookies {
			if raw, _ := base64.StdEncoding.DecodeString(strings.Trim(b.cookies[name], `"`)); strings.Contains(string(raw), at) {
				return at == home
			}
		}
		return false
	})
	web.apply(web.build(conf).All()...)
	opaque := &browser{web, map[string]string{}, "opaque.mesh"}
	at := stays(t, opaque.visit)
	for name, value := range opaque.cookies {
		if raw, _ := base64.StdEncoding.DecodeString(strings.Trim(value, `"`)); strings.Contains(value+string(raw), at) {
			t.Errorf("the cookie %s reveals the address %s", name, at)
		}
	}
	spread(3, func(int) func() string { return (&browser{web, map[string]string{}, "opaque.mesh"}).visit })
	outsider := &browser{web, map[string]string{name: base64.StdEncoding.EncodeToString([]byte(eps[3].Address + ":8080"))}, "cookie.mesh"}
	if got := outsider.visit(); got == eps[3].Address {
		t.Error("a cookie steered a call to an address that is not an endpoint")
	}
	assign(eps...)
	spread(3, newBrowser)
	if got := stays(t, b.visit); got != home {
		t.Errorf("adding an instance moved a session from %s to %s", home, got)
	}

	servers[home].Close()
	if got := stays(t, b.visit); got == home { // the first request is retried
		t.Error("the session stayed on an instance that has stopped")
	}
	assign(slices.DeleteFunc(eps, func(e xds.Endpoint) bool { return e.Address == home })...)
	web.until(func() bool { return byTCP() != "" && byTCP() == byCaller() })
	stays(t, byCaller)
}
