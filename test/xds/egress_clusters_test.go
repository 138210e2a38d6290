package xds_test

import (
	"bufio"
	"fmt"
	"net"
	"net/netip"
	"os"
	"syscall"
	"testing"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// listenFull listens on an address and fills the listener's backlog, so that further connection attempts time
// out.
func listenFull(t *testing.T, at netip.AddrPort) {
	t.Helper()
	fd, err := syscall.Socket(syscall.AF_INET, syscall.SOCK_STREAM, 0)
	check(t, err)
	f := os.NewFile(uintptr(fd), "silent")
	t.Cleanup(func() { f.Close() })
	check(t, syscall.Bind(fd, &syscall.SockaddrInet4{Port: int(at.Port()), Addr: at.Addr().As4()}))
	check(t, syscall.Listen(fd, 0))
	// The first connection always fits in the backlog, so a slow attempt does not mean that it is full.
	for timeout := patience; ; timeout = 100 * time.Millisecond {
		conn, err := net.DialTimeout("tcp", at.String(), timeout)
		if err != nil {
			return
		}
		t.Cleanup(func() { conn.Close() })
	}
}

// TestHostAddresses checks that calls to an external host succeed as long as one of its addresses responds,
// even after the addresses change.
func TestHostAddresses(t *testing.T) {
	app := netip.MustParseAddrPort(newTCPApp(t).target)
	port := uint32(app.Port())
	alive, refuses, refuses6 := app.Addr(), netip.MustParseAddr(loopback(t)), netip.IPv6Loopback()
	drops, refuses2 := netip.MustParseAddr(loopback(t)), netip.MustParseAddr(loopback(t))
	listenFull(t, netip.AddrPortFrom(drops, app.Port()))
	hosts := []struct {
		name      string
		addresses []netip.Addr
	}{
		{"only", []netip.Addr{alive}},
		{"dual-stack", []netip.Addr{alive, refuses6}},
		{"four", []netip.Addr{refuses, drops, refuses6, alive}},
		{"changes", []netip.Addr{refuses, refuses2, refuses6}},
	}
	p := newPKI(t)
	c := newControl(t, p)
	conf := xdstest.WebConfig()
	conf.Destinations, conf.TCPCalls = nil, nil
	for i, h := range hosts {
		service, host := "shop/"+h.name, h.name+".example"
		conf.Egress = append(conf.Egress, xds.Egress{Service: service, Hosts: []string{host}, Port: port, Protocol: xds.TCP, Plaintext: true})
		conf.TCPCalls = append(conf.TCPCalls, xds.TCPCall{LocalPort: uint32(7100 + i), Service: service, Port: xds.ExternalPort})
		c.set("i-shop-web", xds.NewHostAssignment(xds.ExternalCluster(service, host), h.addresses, port).ForZone(""))
	}
	caller := newProxy(t, p, c, conf)
	call := func(i int) (net.Conn, string) {
		conn, err := net.Dial("tcp", caller.address(uint32(7100+i)))
		check(t, err)
		t.Cleanup(func() { conn.Close() })
		check(t, conn.SetDeadline(time.Now().Add(patience)))
		line, _ := bufio.NewReader(conn).ReadString('\n')
		return conn, line
	}
	checkCalls := func(i int) {
		t.Helper()
		for n := range 2 * len(hosts[i].addresses) {
			if _, line := call(i); line != "hello\n" {
				t.Errorf("%s: call %d received %q", hosts[i].name, n, line)
			}
		}
	}
	checkCalls(0)
	checkCalls(1)
	checkCalls(2)

	const changes = 3
	cluster := xds.ExternalCluster("shop/changes", "changes.example")
	if _, line := call(changes); line != "" {
		t.Errorf("no address responds, but a client received %q", line)
	}
	caller.apply(xds.NewHostAssignment(cluster, []netip.Addr{refuses, refuses2, alive}, port).ForZone(""))
	checkCalls(changes)
	open, _ := call(changes)
	caller.apply(xds.NewHostAssignment(cluster, []netip.Addr{alive, drops}, port).ForZone(""))
	checkCalls(changes)
	_, err := fmt.Fprintln(open, "still there")
	check(t, err)
	if line, err := bufio.NewReader(open).ReadString('\n'); line != "still there\n" {
		t.Errorf("a connection that was open when the addresses changed received %q, %v", line, err)
	}
}
