package xds_test

import (
	"bufio"
	"io"
	"net"
	"net/netip"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// forwarder forwards connections and records their source addresses.
type forwarder struct {
	at   netip.AddrPort
	from chan string
}

// newForwarder listens on a free port of host.
func newForwarder(t *testing.T, host, to string) forwarder {
	t.Helper()
	l, err := net.Listen("tcp", net.JoinHostPort(host, "0"))
	check(t, err)
	w := forwarder{netip.MustParseAddrPort(l.Addr().String()), make(chan string, 100)}
	done := make(chan struct{})
	go func() {
		defer close(done)
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			w.from <- c.RemoteAddr().(*net.TCPAddr).IP.String()
			on, err := net.Dial("tcp", to)
			if err != nil {
				c.Close()
				continue
			}
			go func() { defer on.Close(); _, _ = io.Copy(on, c) }()
			go func() { defer c.Close(); _, _ = io.Copy(c, on) }()
		}
	}()
	t.Cleanup(func() { l.Close(); <-done })
	return w
}

// TestSourceAddress checks the source address of a proxy's connections. Connections to peers must use the
// instance's address, because peers compare it with the sourceCIDRs of grants. All other connections must use
// the address that the host would use without a proxy.
func TestSourceAddress(t *testing.T) {
	p := newPKI(t)
	c := newControl(t, p)
	app := newForwarder(t, "127.0.0.1", newTCPApp(t).target)
	served := xdstest.GreeterConfig(app.at.String(), "shop/web")
	served.Inbound[0].ServerFirst = false
	greeter := newProxy(t, p, c, served)

	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = nil, nil
	peer := func(name string) xds.Destination {
		return xds.Destination{Service: "shop/greeter", Port: name, ID: id("shop/greeter"), Protocol: xds.TCP, Host: name + ".greeter.shop.mesh", PortNumber: 7000}
	}
	calls := []struct {
		name string
		via  forwarder
		want string // empty means the instance's address
	}{
		{"peer", newForwarder(t, "127.0.0.1", greeter.address(7000)), ""},
		{"peer6", newForwarder(t, "::1", greeter.address(7000)), "::1"},
		{"outside", newForwarder(t, "127.0.0.1", newTCPApp(t).target), "127.0.0.1"},
	}
	for i, call := range calls {
		to := []xds.Endpoint{{Address: call.via.at.Addr().String(), Port: uint32(call.via.at.Port())}}
		t := xds.TCPCall{LocalPort: uint32(7100 + i), Service: "shop/greeter", Port: call.name}
		if call.name == "outside" {
			t.Service, t.Port = "shop/outside", xds.ExternalPort
			conf.Egress = []xds.Egress{{Service: t.Service, Hosts: []string{"outside.example"}, Port: to[0].Port, Protocol: xds.TCP, Plaintext: true}}
			c.set("i-shop-web", xds.Endpoints(xds.ExternalCluster(t.Service, "outside.example"), to))
		} else {
			conf.Destinations = append(conf.Destinations, peer(call.name))
			c.set("i-shop-web", xds.Endpoints(peer(call.name).Cluster(), to))
		}
		conf.TCPCalls = append(conf.TCPCalls, t)
	}
	caller := newProxy(t, p, c, conf)
	for i, call := range calls {
		conn, err := net.Dial("tcp", caller.address(uint32(7100+i)))
		check(t, err)
		defer conn.Close()
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		_, err = conn.Write([]byte("x"))
		check(t, err)
		if line, err := bufio.NewReader(conn).ReadString('\n'); line != "hello\n" {
			t.Errorf("%s: received %q, %v", call.name, line, err)
			continue
		}
		want := call.want
		if want == "" {
			want = caller.in.Address
		}
		if got := <-call.via.from; got != want {
			t.Errorf("%s is called from %s, want %s", call.name, got, want)
		}
	}
	if got := <-app.from; got != "127.0.0.1" {
		t.Errorf("the application is called from %s", got)
	}
}

// TestServerByName checks that a proxy reaches a server whose name resolves to both an IPv4 and an IPv6
// address, even if only one of them works. In this test, nothing listens on ::1.
func TestServerByName(t *testing.T) {
	for name, unbound := range map[string]bool{"from its address": false, "from any address": true} {
		t.Run(name, func(t *testing.T) {
			p := newPKI(t)
			c := newControl(t, p)
			_, port, err := net.SplitHostPort(c.addr)
			check(t, err)
			c.addr, c.unbound = "localhost:"+port, unbound
			c.set("i-shop-web", endpoints(xdstest.WebConfig(), "127.0.0.1")...)
			newProxy(t, p, c, xdstest.WebConfig())
		})
	}
}
