package xds_test

import (
	"fmt"
	"net"
	"net/netip"
	"testing"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestPortRanges checks which server and port the intercepted connections and the tunnels to port ranges reach.
func TestPortRanges(t *testing.T) {
	for name, pod := range map[string]bool{"host": false, "pod": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testPortRanges(t, pod)
		})
	}
}

func testPortRanges(t *testing.T, pod bool) {
	// Three addresses have servers that send first on the same port.
	local := newNamedServer(t, "local", "127.0.0.1:0", true)
	port := local.Port()
	low, high := netip.MustParseAddr(loopback(t)), netip.MustParseAddr(loopback(t))
	if high.Less(low) {
		low, high = high, low
	}
	at := func(host any, port uint16) string { return net.JoinHostPort(fmt.Sprint(host), fmt.Sprint(port)) }
	newNamedServer(t, "low", at(low, port), true)
	newNamedServer(t, "high", at(high, port), true)
	other := newNamedServer(t, "other port", at(low, 0), true).Port()
	secure := newExternalServer(t, "a.tls.localhost", named("secure"))

	wide, allowed := names.PortSet{{First: 1024, Last: 65535}}, []string{"127.0.0.0/8"}
	service := func(name string, hosts ...string) xds.Egress {
		return xds.Egress{Service: "shop/" + name, Hosts: hosts, Port: 990, PortRanges: wide, Protocol: xds.TCP, Passthrough: true, AllowedAddresses: allowed}
	}
	conf := xdstest.EgressConfig(service("ftp", "ftp.localhost", "one.example", "dual.localhost"), service("wild", "*.wild.localhost"), service("evil", "*.evil.localhost"),
		service("lab"), service("blocked", "blocked.example"), service("tls", "*.tls.localhost", "b.example"),
		xds.Egress{Service: "other/x", Hosts: []string{"one.example"}, Port: uint32(port), Protocol: xds.HTTP, Plaintext: true, ExplicitOnly: true})
	conf.ByAddress, conf.Interception = true, xds.Interception{Mode: xds.InterceptAll, RefuseOthers: true, Virtual: "240.77.0.0/16"}
	conf.Egress[2].AllowedAddresses = nil
	conf.Egress[3].Addresses, conf.Egress[3].AllowedAddresses = allowed, []string{low.String() + "/32"}
	conf.Egress[4].Blocks = []xds.Block{{Name: "shop/stop"}}
	conf.Egress[5].Passthrough, conf.Egress[5].CA = false, secure.ca
	conf.UngrantedEgress = []xds.Egress{
		{Service: "shop/closed", Hosts: []string{"closed.wild.localhost"}, Port: uint32(port) - 1, PortRanges: names.PortSet{{First: port - 1, Last: port}}, Protocol: xds.TCP},
		{Service: "shop/listed", Hosts: []string{"listed.wild.localhost"}, Port: uint32(port), Protocol: xds.TCP},
	}
	s := newClassifier(t, conf, pod, nil)
	assign := func(host string, addresses ...netip.Addr) {
		s.apply(xds.NewHostAssignment("ext/shop/ftp/"+host+":*", addresses, 990).ForZone(""))
	}
	assign("ftp.localhost", high, low)
	assign("one.example", high)
	assign("dual.localhost", netip.IPv6Loopback(), local.Addr())

	calls := []struct {
		host string
		port uint16
		want string
	}{
		{"ftp.localhost", port, "low"},
		{"ftp.localhost", other, "other port"},
		{"ftp.localhost", 1023, "closed"},
		{"one.example", port, "high"},
		{"dual.localhost", port, "local"},
		{"a.wild.localhost", port, "local"},
		{"closed.wild.localhost", port, "closed"},
		{"listed.wild.localhost", port, "closed"},
		{"a.evil.localhost", port, "closed"},
		{"blocked.example", port, "closed"},
		{low.String(), port, "low"},
		{low.String(), other, "other port"},
		{high.String(), port, "closed"}, // reserved
	}
	var dialed []xds.DialedName
	addressOf := func(i int) netip.Addr {
		if a, err := netip.ParseAddr(calls[i].host); err == nil {
			return a
		}
		return netip.AddrFrom4([4]byte{192, 0, 2, byte(100 + i)})
	}
	for i, c := range calls {
		dialed = append(dialed, xds.DialedName{Address: netip.AddrPortFrom(addressOf(i), 1000), LastPort: 65535, Host: c.host})
	}
	s.apply(xds.DialedNames(append(dialed, xds.DialedName{Address: netip.MustParseAddrPort("[2001:db8::5]:1024"), LastPort: 65535, Host: "one.example"})))
	tunneled := func(authority string, data ...[]byte) string {
		if conn, _ := s.tunnel(authority); conn != nil {
			return reached(conn, data...)
		}
		return "closed"
	}
	for i, c := range calls {
		intercepted := func() string { return reached(s.intercepted(at(addressOf(i), c.port))) }
		if c.want != "closed" { // the workers may lack the latest update
			s.eventually("a connection to "+at(c.host, c.port), c.want, intercepted)
		}
		if got, through := intercepted(), tunneled(at(c.host, c.port)); got != c.want || through != c.want {
			t.Errorf("%s: a connection reached %s and a tunnel %s, want %s", at(c.host, c.port), got, through, c.want)
		}
	}
	if got := reached(s.intercepted(at("2001:db8::5", port))); got != "high" {
		t.Errorf("an IPv6 connection reached %s, want high", got)
	}
	if got := tunneled(at("a.tls.localhost", uint16(secure.port())), []byte(get("GET", "a.tls.localhost", "/"))); got != "HTTP/1.1 200 OK" {
		t.Errorf("a tunnel to which the proxy adds TLS received %q, want a response", got)
	}
	s.awaitRecord(fmt.Sprintf("no-grant shop/closed closed.wild.localhost:%d tcp", port))
	s.awaitOpenCall(s.intercepted(at(addressOf(0), port)), "shop/ftp")

	before := s.build(conf)
	for i := range conf.Egress[:6] {
		conf.Egress[i].PortRanges = names.PortSet{{First: port, Last: port + 1}}
	}
	for name, l := range (*s.build(conf))[xds.ListenerType] {
		if before.Get(xds.ListenerType, name).Version != l.Version {
			t.Errorf("changing the ranges changes the listener %s, which drains its connections", name)
		}
	}
}

// TestSNIInPortRanges checks that an SNI selects a service with port ranges at an address whose name the proxy does not know.
func TestSNIInPortRanges(t *testing.T) {
	for name, refuse := range map[string]bool{"pass": false, "refuse": true} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			testSNIInPortRanges(t, refuse)
		})
	}
}

func testSNIInPortRanges(t *testing.T, refuse bool) {
	port := newNamedServer(t, "service", "127.0.0.1:0", true).Port()
	serve := func(name string) netip.AddrPort {
		return newNamedServer(t, name, net.JoinHostPort(loopback(t), fmt.Sprint(port)), true)
	}
	unknown, listed, ranged, greeting := serve("unknown"), serve("listed"), serve("ranged"), serve("greeting")
	ports, allowed := names.PortSet{{First: port - 1, Last: port}}, []string{"127.0.0.0/8"}
	hosts := func(name, host string) xds.Egress {
		return xds.Egress{Service: "shop/" + name, Hosts: []string{host}, Port: 21, PortRanges: ports, Protocol: xds.TCP, Passthrough: true, AllowedAddresses: allowed}
	}
	address := func(name string, at netip.AddrPort) xds.Egress {
		e := hosts(name, "")
		e.Hosts, e.Addresses = nil, []string{at.Addr().String() + "/32"}
		return e
	}
	conf := xdstest.EgressConfig(hosts("wild", "*.wild.localhost"), hosts("blocked", "db.example"), address("listed", listed), address("ranged", ranged), address("greeting", greeting))
	conf.ByAddress, conf.Interception = true, xds.Interception{Mode: xds.InterceptAll, RefuseOthers: refuse, Virtual: "240.77.0.0/16"}
	conf.Egress[1].Blocks = []xds.Block{{Name: "shop/stop"}}
	conf.Egress[2].Port, conf.Egress[2].PortRanges = uint32(port), nil
	conf.Egress[4].ServerFirst = true
	conf.UngrantedEgress = []xds.Egress{hosts("closed", "closed.example")}
	s := newClassifier(t, conf, true, nil)

	other := map[bool]string{false: "unknown", true: "closed"}[refuse]
	for _, c := range []struct {
		dialed    netip.AddrPort
		sni, want string
	}{
		{unknown, "a.wild.localhost", "service"},
		{unknown, "db.example", "closed"},
		{unknown, "closed.example", "closed"},
		{unknown, "other.example", other},
		{listed, "a.wild.localhost", "service"},
		{listed, "db.example", "closed"},
		{listed, "other.example", "listed"},
		{ranged, "db.example", "closed"},
		{ranged, "other.example", "ranged"},
		{greeting, "db.example", "greeting"},
	} {
		hello := clientHello(t, c.sni)
		s.eventually(fmt.Sprint("TLS for ", c.sni, " to ", c.dialed), c.want, func() string { return reached(s.intercepted(c.dialed.String()), hello) })
	}
	for dialed, want := range map[netip.AddrPort]string{unknown: other, ranged: "ranged"} {
		if got := reached(s.intercepted(dialed.String())); got != want {
			t.Errorf("a silent client of %s reached %s, want %s", dialed, got, want)
		}
	}

	// The proxy does not wait for the client of a known host, so an SNI has no effect.
	s.resolve(unknown.String(), "a.wild.localhost", ranged.String(), "a.wild.localhost")
	hello := clientHello(t, "db.example")
	for dialed, want := range map[netip.AddrPort]string{unknown: "service", ranged: "ranged"} {
		s.eventually(fmt.Sprint("a known host at ", dialed), want, func() string { return reached(s.intercepted(dialed.String()), hello) })
	}
}
