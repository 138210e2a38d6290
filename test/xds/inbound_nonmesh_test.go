package xds_test

import (
	"bytes"
	"context"
	"crypto/tls"
	"errors"
	"io"
	"net"
	"net/http"
	"net/netip"
	"os"
	"slices"
	"strconv"
	"strings"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// The ports of an nonMeshProxy.
const (
	nonMeshHTTP    = 8080 // allows WebSockets
	nonMeshGRPC    = 9090
	nonMeshTCP     = 7000 // the application sends a greeting and then echoes
	nonMeshGreeter = 7001 // like nonMeshTCP, but declared as server-first
	nonMeshTLS     = 7002 // the application terminates TLS and then behaves like bulkReply
)

// bulk is larger than all buffers between an application and its caller.
const bulk = 12 << 20

// bulkReply waits until the caller sends a byte or closes its side, sends bulk bytes, and closes the connection.
func bulkReply(c net.Conn) {
	defer c.Close()
	_, _ = c.Read(make([]byte, 1))
	_, _ = c.Write(make([]byte, bulk))
}

// slowWriter discards data slowly enough that the buffers before it fill up.
type slowWriter struct{}

func (slowWriter) Write(b []byte) (int, error) {
	time.Sleep(time.Millisecond)
	return len(b), nil
}

// nonMeshProxy is a proxy with Features.Transparent and a port of every kind.
type nonMeshProxy struct {
	*proxy
	app       *tcpApp
	resources *xds.Resources
}

// newNonMeshProxy starts a proxy whose ports have no Exception.
func newNonMeshProxy(t *testing.T, maxAge time.Duration) *nonMeshProxy {
	t.Helper()
	p := newPKI(t)
	c := newControl(t, p)
	c.transparent = true
	l, err := tls.Listen("tcp", "127.0.0.1:0", &tls.Config{Certificates: []tls.Certificate{*p.svid(t, id("shop/application")).TLS()}})
	check(t, err)
	t.Cleanup(func() { _ = l.Close() })
	go func() {
		for conn, err := l.Accept(); err == nil; conn, err = l.Accept() {
			go bulkReply(conn)
		}
	}()
	app := newTCPApp(t)
	conf := xdstest.OrdersConfig(newUpgradeApp(t), app.target)
	conf.MaxConnectionAge, conf.Federated = maxAge, []string{"partner.example"}
	conf.Inbound[0].Upgrades, conf.Inbound[1].Target = []string{"websocket"}, newApp(t)
	greeter, secure := conf.Inbound[2], conf.Inbound[2]
	greeter.Name, greeter.Port, greeter.ServerFirst = "greeter", nonMeshGreeter, true
	secure.Name, secure.Port, secure.Target = "secure", nonMeshTLS, l.Addr().String()
	conf.Inbound = append(conf.Inbound, greeter, secure)
	c.set("i-shop-orders", xds.Peers(conf, "greeter", p.bundle()))
	o := &nonMeshProxy{proxy: startProxy(t, p, c, conf, xds.FromAgent), app: app}
	o.resources = o.build(conf)
	return o
}

// change edits every port and applies the result. It fails the test if a port's listener changes.
func (o *nonMeshProxy) change(edit func(*xds.Inbound)) {
	o.t.Helper()
	for i := range o.conf.Inbound {
		edit(&o.conf.Inbound[i])
	}
	next := o.build(o.conf)
	for _, r := range o.resources.All() {
		now := next.Get(r.Type, r.Name)
		if r.Type == xds.ListenerType && strings.HasPrefix(r.Name, xds.InboundListener("")) && now.Version != r.Version {
			o.t.Errorf("listener %s has changed", r.Name)
		}
		if now == nil {
			o.c.remove(o.in.ID, r.Type, r.Name)
		}
	}
	o.resources = next
	o.apply(next.All()...)
}

// from connects to a port from a loopback address.
func (o *nonMeshProxy) from(address string, port uint32) net.Conn {
	o.t.Helper()
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: net.ParseIP(address)}}
	conn, err := d.DialContext(o.t.Context(), "tcp", o.address(port))
	check(o.t, err)
	o.t.Cleanup(func() { _ = conn.Close() })
	check(o.t, conn.SetDeadline(time.Now().Add(patience)))
	return conn
}

// greeted sends text to a TCP port and returns the connection if the application replies, or nil.
func (o *nonMeshProxy) greeted(address string, port uint32, text string) net.Conn {
	conn := o.from(address, port)
	_, _ = io.WriteString(conn, text)
	got := make([]byte, len("hello\n"+text))
	if _, err := io.ReadFull(conn, got); err != nil || string(got) != "hello\n"+text {
		return nil
	}
	return conn
}

const openWebSocket = "GET /ws HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\nConnection: upgrade\r\nUpgrade: websocket\r\n\r\n"

// webSocket returns an upgraded connection, or nil.
func (o *nonMeshProxy) webSocket(address string) net.Conn {
	conn := o.from(address, nonMeshHTTP)
	if exchange(conn, openWebSocket).status != http.StatusSwitchingProtocols {
		return nil
	}
	return conn
}

// waitWebSocket waits until an address is allowed, and returns a WebSocket from that address.
func (o *nonMeshProxy) waitWebSocket(address string) (conn net.Conn) {
	o.t.Helper()
	o.until(func() bool { conn = o.webSocket(address); return conn != nil })
	return conn
}

// handshake starts TLS with the certificate of shop/web, and returns the server's identity.
func (o *nonMeshProxy) handshake(conn net.Conn, serverName string) (*tls.Conn, string) {
	c := tls.Client(conn, &tls.Config{
		ServerName: serverName, InsecureSkipVerify: true, Certificates: []tls.Certificate{*o.p.svid(o.t, id("shop/web")).TLS()},
	})
	if c.HandshakeContext(o.t.Context()) != nil {
		return nil, ""
	}
	return c, c.ConnectionState().PeerCertificates[0].URIs[0].String()
}

// waitRefused waits until the proxy has logged a refused connection.
func (p *proxy) waitRefused(address, port, sent string) {
	p.t.Helper()
	p.until(func() bool {
		p.c.mu.Lock()
		defer p.c.mu.Unlock()
		return slices.Contains(p.c.refused, xds.Refused{Address: netip.MustParseAddr(address), Port: port, Sent: sent})
	})
}

// waitClosed fails the test unless the proxy closes a connection on which the test sends nothing.
func waitClosed(t *testing.T, why string, conn net.Conn) {
	t.Helper()
	if _, err := io.Copy(io.Discard, conn); errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("%s: the connection is still open", why)
	}
}

// TestOutsideProtocols checks the protocols that callers can use under an Exception, and that other callers are
// refused and logged.
func TestOutsideProtocols(t *testing.T) {
	t.Parallel()
	o := newNonMeshProxy(t, time.Hour)
	const allowed, blocked, intercepting, proxyless, stranger = "127.9.0.1", "127.9.0.2", "127.9.0.3", "127.9.0.4", "127.8.0.1"
	o.change(func(in *xds.Inbound) {
		xdstest.AllowPlaintext(time.Now().Add(time.Hour), "127.9.0.0/20", "2001:db8::/64")(in)
		in.Plaintext = append(in.Plaintext, xds.Plaintext{Exception: "shop/past", CIDRs: []string{"0.0.0.0/0"}, Until: time.Unix(1, 0)})
		in.Refusals = []xds.Refusal{{Addresses: []string{intercepting + "/32"}}, {Block: "shop/lost", Addresses: []string{blocked + "/32"}}}
		in.Proxyless = []string{proxyless + "/32", stranger + "/32"}
	})

	for _, address := range []string{blocked, intercepting, stranger} {
		silent := o.from(address, nonMeshGreeter)
		if o.greeted(address, nonMeshTCP, "select") != nil || o.greeted(address, nonMeshGreeter, "select") != nil || o.webSocket(address) != nil {
			t.Errorf("%s is allowed", address)
		}
		if _, server := o.handshake(o.from(address, nonMeshTLS), "shop.example"); server != id("shop/orders") {
			t.Errorf("TLS from %s reaches %q", address, server)
		}
		_ = silent.Close()
	}
	if n := o.app.accepted.Load(); n > 0 {
		t.Errorf("the application got %d connections from callers that are not allowed", n)
	}
	_, _ = io.Copy(io.Discard, tls.Client(o.from(stranger, nonMeshTLS), &tls.Config{InsecureSkipVerify: true}))
	o.waitRefused(stranger, "tcp", xds.SentPlaintext)
	o.waitRefused(stranger, "greeter", xds.SentNothing)
	o.waitRefused(stranger, "secure", xds.SentTLS)

	o.waitWebSocket(allowed)
	o.until(func() bool { return o.greeted(allowed, nonMeshTCP, "select") != nil })
	o.until(func() bool { return o.greeted(allowed, nonMeshGreeter, "") != nil })
	if o.greeted(allowed, nonMeshTCP, "x") == nil || o.greeted(proxyless, nonMeshTCP, "select") == nil {
		t.Error("a TCP caller is not served")
	}
	large := "GET / HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\nCookie: " + strings.Repeat("c", 200<<10) + "\r\n\r\n"
	if got := exchange(o.from(allowed, nonMeshHTTP), large); got.status != 200 {
		t.Errorf("large headers: status %d", got.status)
	}
	h2c := &http.Protocols{}
	h2c.SetUnencryptedHTTP2(true)
	dial := func(context.Context, string, string) (net.Conn, error) { return o.from(allowed, nonMeshGRPC), nil }
	client := &http.Client{Transport: &http.Transport{Protocols: h2c, DialContext: dial}}
	o.until(func() bool {
		resp, err := client.Post("http://"+xdstest.GRPCHost+"/pkg.S/M", "application/grpc", nil)
		check(t, err)
		body, _ := io.ReadAll(resp.Body)
		return bytes.HasPrefix(body, []byte("POST /pkg.S/M HTTP/2.0"))
	})
	for _, port := range []uint32{nonMeshGRPC, nonMeshTCP} {
		o.until(func() bool { count, _ := o.c.plaintextCalls(port); return count > 0 })
	}

	// The application terminates TLS, and its whole response arrives regardless of which side closes first.
	for name, ask := range map[string]func(*tls.Conn) error{
		"caller":      func(c *tls.Conn) error { return c.NetConn().(*net.TCPConn).CloseWrite() },
		"application": func(c *tls.Conn) error { _, err := io.WriteString(c, "?"); return err },
	} {
		var conn *tls.Conn
		o.until(func() bool {
			var server string
			conn, server = o.handshake(o.from(allowed, nonMeshTLS), "")
			return server == id("shop/application")
		})
		check(t, ask(conn))
		if n, err := io.Copy(slowWriter{}, conn); n != bulk || err != nil {
			t.Errorf("the %s closes first: received %d of %d bytes: %v", name, n, bulk, err)
		}
	}
	serverFor := func(address, name, want string) {
		t.Helper()
		o.until(func() bool { _, got := o.handshake(o.from(address, nonMeshTLS), name); return got == id(want) })
	}
	serverFor(allowed, "www.mesh.example", "shop/application")
	serverFor(allowed, xdstest.OrdersHost, "shop/orders")
	serverFor(proxyless, "", "shop/orders")

	// A mesh handshake that starts after the listener has stopped waiting still succeeds.
	unmarked := o.from(stranger, nonMeshGreeter)
	o.greeted(allowed, nonMeshGreeter, "") // returns when the same wait has ended for a later connection
	if _, server := o.handshake(unmarked, xdstest.OrdersHost); server != id("shop/orders") {
		t.Errorf("a late handshake reaches %q", server)
	}

	// Federated callers keep the addresses from which they have a grant.
	partner := xds.Rule{Grant: "shop/partner", Callers: xds.Callers{IDs: []string{"spiffe://partner.example/web"}}}
	secure := &o.conf.Inbound[len(o.conf.Inbound)-1]
	secure.Rules = []xds.Rule{partner}
	o.change(func(*xds.Inbound) {})
	serverFor(allowed, "", "shop/orders")
	secure.Rules[0].Sources = []string{"127.9.1.0/24"}
	o.change(func(*xds.Inbound) {})
	serverFor(allowed, "", "shop/application")
	serverFor("127.9.1.1", "", "shop/orders")
}

// TestOutsideLifetime checks that silent HTTP streams last exactly as long as an Exception allows their address,
// regardless of the maximum connection age.
func TestOutsideLifetime(t *testing.T) {
	t.Parallel()
	o := newNonMeshProxy(t, time.Second)
	const kept, blocked, dropped, expiring = "127.9.0.1", "127.9.0.2", "127.9.1.1", "127.9.2.1"
	future := time.Now().Add(time.Hour)
	o.change(xdstest.AllowPlaintext(future, "127.9.0.0/16"))
	streams := map[string]net.Conn{}
	for _, address := range []string{kept, blocked, dropped, expiring} {
		streams[address] = o.waitWebSocket(address)
	}
	// Each request causes a check, and so many checks must not disturb the checks of other streams.
	busy := o.from(kept, nonMeshHTTP)
	for i := range 1200 {
		if got := exchange(busy, get("GET", xdstest.OrdersHost, xds.HealthPath)); got.status != 200 {
			t.Fatalf("request %d: %+v", i, got)
		}
	}

	o.change(func(in *xds.Inbound) {
		in.Plaintext = []xds.Plaintext{
			{Exception: "shop/renamed", CIDRs: []string{"127.9.0.0/24"}, Until: future.Add(time.Hour)},
			{Exception: "shop/brief", CIDRs: []string{expiring + "/32"}, Until: time.Now().Add(3 * time.Second)},
		}
		in.Refusals = []xds.Refusal{{Addresses: []string{kept + "/32"}}, {Block: "shop/lost", Addresses: []string{blocked + "/32"}}}
	})
	waitClosed(t, "blocked", streams[blocked])
	waitClosed(t, "no longer a peer", streams[dropped])
	waitClosed(t, "expired", streams[expiring])
	check(t, streams[kept].SetReadDeadline(time.Now().Add(10*time.Millisecond)))
	if _, err := streams[kept].Read(make([]byte, 1)); !errors.Is(err, os.ErrDeadlineExceeded) {
		t.Errorf("the WebSocket of an allowed caller has ended: %v", err)
	}
	check(t, streams[kept].SetReadDeadline(time.Now().Add(patience)))

	o.change(func(in *xds.Inbound) { in.Plaintext, in.Refusals = nil, nil })
	waitClosed(t, "removed", streams[kept])
	o.until(func() bool { return exchange(busy, get("GET", xdstest.OrdersHost, "/")).status == 403 })
}

// TestUnservedPort checks that a pod's proxy logs a connection to a port that has no listener. Without a redirect, the
// connection's destination is the catch-all listener's own port.
func TestUnservedPort(t *testing.T) {
	t.Parallel()
	p := newPKI(t)
	c := newControl(t, p)
	c.transparent, c.pod = true, true
	conf := xdstest.GreeterConfig("")
	conf.Inbound = nil
	o := &nonMeshProxy{proxy: startProxy(t, p, c, conf, xds.FromAgent)}
	waitClosed(t, "not served", o.from("127.8.0.1", xds.PodInboundPort))
	o.waitRefused("127.8.0.1", strconv.Itoa(xds.PodInboundPort), xds.SentUnserved)
}
