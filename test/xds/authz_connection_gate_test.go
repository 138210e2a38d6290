package xds_test

import (
	"bufio"
	"io"
	"net"
	"net/http"
	"strings"
	"testing"

	"golang.org/x/net/http2"
	"golang.org/x/net/http2/hpack"

	"github.com/ztmesh/ztmesh/identity"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestGateCutsOneIdentity checks that closing a gate terminates the open connections of one caller without
// affecting other callers.
func TestGateCutsOneIdentity(t *testing.T) {
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	request := get("GET", xdstest.OrdersHost, "/public")
	web, err := orders.dial(8080, p.svid(t, id("shop/web")), "http/1.1")
	check(t, err)
	defer web.Close()
	cart, err := orders.dial(8080, p.svid(t, id("shop/cart")), "http/1.1")
	check(t, err)
	defer cart.Close()
	silent := orders.idleHTTP2(p.svid(t, id("shop/web")))
	tcp, err := orders.dial(7000, p.svid(t, id("shop/web")))
	check(t, err)
	defer tcp.Close()
	_, err = io.WriteString(tcp, "x\n")
	check(t, err)
	lines := bufio.NewReader(tcp)
	for _, want := range []string{"hello\n", "x\n"} {
		if got, err := lines.ReadString('\n'); err != nil || got != want {
			t.Fatalf("tcp: %q, %v", got, err)
		}
	}
	for _, c := range []net.Conn{web, cart} {
		if got := exchange(c, request); got.status != 200 {
			t.Fatalf("before the gate is closed: %+v", got)
		}
	}

	orders.apply(xds.Gates([]string{"zt.shop-web"}))
	if got := exchange(web, request); got.status != 0 {
		t.Errorf("an open connection of the caller whose gate is closed: %+v", got)
	}
	if got := orders.raw(8080, p.svid(t, id("shop/web")), request); got.status != 0 {
		t.Errorf("a new connection of the caller whose gate is closed: %+v", got)
	}
	if got := exchange(cart, request); got.status != 200 {
		t.Errorf("an open connection of another caller: %+v", got)
	}
	_, _ = io.WriteString(tcp, "y\n") // the connection may already be closed
	if got, err := lines.ReadString('\n'); !isClosed(err) {
		t.Errorf("the tcp connection is still open: %q, %v", got, err)
	}
	if err := <-silent; !isClosed(err) {
		t.Errorf("a client that only answers pings was not cut: %v", err)
	}

	orders.apply(xds.Gates(nil))
	if got := orders.raw(8080, p.svid(t, id("shop/web")), request); got.status != 200 {
		t.Errorf("after the gate was opened again: %+v", got)
	}
}

// idleHTTP2 opens an HTTP/2 connection that only acknowledges pings and settings. The returned channel
// receives the error that ends the connection.
func (p *proxy) idleHTTP2(pair *identity.KeyPair) <-chan error {
	p.t.Helper()
	c, err := p.dial(8080, pair, "h2")
	check(p.t, err)
	fr := h2(p.t, c)
	ended := make(chan error, 1)
	go func() {
		defer c.Close()
		for {
			f, err := fr.ReadFrame()
			if err == nil {
				err = pong(fr, f)
			}
			if err != nil {
				ended <- err
				return
			}
		}
	}()
	return ended
}

func h2(t *testing.T, c net.Conn) *http2.Framer {
	t.Helper()
	_, err := io.WriteString(c, http2.ClientPreface)
	check(t, err)
	fr := http2.NewFramer(c, c)
	check(t, fr.WriteSettings())
	return fr
}

func pong(fr *http2.Framer, f http2.Frame) error {
	switch f := f.(type) {
	case *http2.SettingsFrame:
		if !f.IsAck() {
			return fr.WriteSettingsAck()
		}
	case *http2.PingFrame:
		if !f.IsAck() {
			return fr.WritePing(true, f.Data)
		}
	}
	return nil
}

// TestNoUpgrade checks that WebSockets are denied without an upgrade rule, and that an extended CONNECT is
// not treated as a GET.
func TestNoUpgrade(t *testing.T) {
	p := newPKI(t)
	orders := newProxy(t, p, newControl(t, p), xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	probe := p.svid(t, id("ops/probe"))
	for name, request := range map[string]string{
		"websocket": "GET /x HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n",
		"connect":   "CONNECT " + xdstest.OrdersHost + ":443 HTTP/1.1\r\nHost: " + xdstest.OrdersHost + "\r\n\r\n",
	} {
		if got := orders.raw(8080, probe, request); got.status == 200 || got.status == http.StatusSwitchingProtocols {
			t.Errorf("%s: %+v", name, got)
		}
	}
	c, err := orders.dial(8080, probe, "h2")
	check(t, err)
	defer c.Close()
	fr := h2(t, c)
	var block strings.Builder
	enc := hpack.NewEncoder(&block)
	for _, f := range [][2]string{
		{":method", "CONNECT"}, {":protocol", "websocket"}, {":scheme", "https"}, {":path", "/public"}, {":authority", xdstest.OrdersHost},
	} {
		check(t, enc.WriteField(hpack.HeaderField{Name: f[0], Value: f[1]}))
	}
	check(t, fr.WriteHeaders(http2.HeadersFrameParam{StreamID: 1, BlockFragment: []byte(block.String()), EndHeaders: true}))
	for {
		f, err := fr.ReadFrame()
		if isClosed(err) {
			return // the connection was closed
		}
		check(t, err)
		switch f := f.(type) {
		case *http2.RSTStreamFrame, *http2.GoAwayFrame:
			return
		case *http2.HeadersFrame:
			fields, err := hpack.NewDecoder(4096, nil).DecodeFull(f.HeaderBlockFragment())
			check(t, err)
			if fields[0].Value == "200" {
				t.Errorf("extended CONNECT passed: %v", fields)
			}
			return
		}
		check(t, pong(fr, f))
	}
}

// TestMissing checks that requests are denied before a policy or gate has been delivered, and after it is
// removed. It verifies property P5 in docs/development/testing.md. See CVE-2020-8664.
func TestMissing(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.OrdersConfig(newApp(t), newTCPApp(t).target)
	orders := newProxy(t, p, c, conf, "policy/shop/orders/http", "gate/shop/orders/grpc")
	web, public := p.svid(t, id("shop/web")), get("GET", xdstest.OrdersHost, "/public")
	rpc := get("POST", xdstest.GRPCHost, "/pkg.S/M")
	all := orders.build(conf)
	policy, gate := all.Get(xds.ExtensionType, "policy/shop/orders/http"), all.Get(xds.ExtensionType, "gate/shop/orders/grpc")

	if got := orders.raw(8080, web, public); got.status != 403 {
		t.Errorf("without a policy: %+v", got)
	}
	if got := orders.raw(9090, web, rpc); got.status != 0 {
		t.Errorf("without a gate: %+v", got)
	}
	orders.apply(policy, gate)
	if got := orders.raw(8080, web, public); got.status != 200 {
		t.Errorf("with a policy: %+v", got)
	}
	if got := orders.raw(9090, web, rpc); got.status != 200 {
		t.Errorf("with a gate: %+v", got)
	}
	c.remove(orders.in.ID, xds.ExtensionType, policy.Name)
	c.remove(orders.in.ID, xds.ExtensionType, gate.Name)
	orders.until(func() bool {
		return orders.raw(8080, web, public).status == 403 && orders.raw(9090, web, rpc).status == 0
	})
}

// TestPolicyEdit checks that a changed grant applies to open connections.
func TestPolicyEdit(t *testing.T) {
	p := newPKI(t)
	conf := xdstest.OrdersConfig(newApp(t), newTCPApp(t).target)
	orders := newProxy(t, p, newControl(t, p), conf)
	conn, err := orders.dial(8080, p.svid(t, id("far/stranger")), "http/1.1")
	check(t, err)
	defer conn.Close()
	public := get("GET", xdstest.OrdersHost, "/public")
	if got := exchange(conn, public); got.status != 200 {
		t.Fatalf("before the change: %+v", got)
	}
	orders.apply(orders.build(withoutGrant(conf, "shop/d-public")).All()...)
	if got := exchange(conn, public); got.status != 403 {
		t.Errorf("after the grant was removed: %+v", got)
	}
	orders.apply(orders.build(conf).All()...)
	if got := exchange(conn, public); got.status != 200 {
		t.Errorf("after the grant was restored: %+v", got)
	}
	for _, stat := range []string{"listener_manager.listener_modified", "listener_manager.lds.update_rejected", "cluster_manager.cluster_modified"} {
		if n, err := orders.Stat(t.Context(), stat); err != nil || n != 0 {
			t.Errorf("%s = %d, %v", stat, n, err)
		}
	}
}

func withoutGrant(c *xds.Config, grant string) *xds.Config {
	d := *c
	d.Inbound = nil
	for _, in := range c.Inbound {
		var rules []xds.Rule
		for _, r := range in.Rules {
			if r.Grant != grant {
				rules = append(rules, r)
			}
		}
		in.Rules = rules
		d.Inbound = append(d.Inbound, in)
	}
	return &d
}

// TestGateSetCutsOneIdentity checks that Envoy admits only the members of a set, and that closing the gate of one member
// leaves the connections of the others open.
func TestGateSetCutsOneIdentity(t *testing.T) {
	p := newPKI(t)
	conf := xdstest.WithCrowd(xdstest.OrdersConfig(newApp(t), newTCPApp(t).target))
	orders := newProxy(t, p, newControl(t, p), conf)
	request := get("GET", xdstest.OrdersHost, "/public")
	if got := orders.raw(8080, p.svid(t, id("crowd/deleted")), request); got.status != 0 {
		t.Errorf("a valid certificate of a workload that is not in the set: %+v", got)
	}
	members := conf.Inbound[0].GateSet[:3]
	var conns []net.Conn
	for _, member := range members {
		c, err := orders.dial(8080, p.svid(t, member), "http/1.1")
		check(t, err)
		defer c.Close()
		if got := exchange(c, request); got.status != 200 {
			t.Fatalf("%s before a gate is closed: %+v", member, got)
		}
		conns = append(conns, c)
	}
	orders.apply(xds.Gates([]string{xds.GateKey(conf.Workload, "http", members[1])}))
	for i, want := range []int{200, 0, 200} {
		if got := exchange(conns[i], request); got.status != want {
			t.Errorf("%s after the gate of %s is closed: got %+v, want the status %d", members[i], members[1], got, want)
		}
	}
}
