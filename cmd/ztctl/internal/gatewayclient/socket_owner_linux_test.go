package gatewayclient

import (
	"errors"
	"net"
	"net/netip"
	"os"
	"testing"

	"golang.org/x/sys/unix"
)

func TestSocketOwner(t *testing.T) {
	l, err := net.Listen("tcp", "127.0.0.1:0")
	if err != nil {
		t.Fatal(err)
	}
	defer l.Close()
	c, err := net.Dial("tcp", l.Addr().String())
	if err != nil {
		t.Fatal(err)
	}
	from, to := c.LocalAddr().(*net.TCPAddr).AddrPort(), c.RemoteAddr().(*net.TCPAddr).AddrPort()
	if uid, err := socketOwner(from, to); uid != os.Geteuid() || err != nil {
		t.Errorf("the owner of an open socket is %d, %v; want %d", uid, err, os.Geteuid())
	}
	if uid, err := socketOwner(to, to); err == nil {
		t.Errorf("looking up a missing connection returned the listener's user %d, want an error", uid)
	}
	c.Close()
	if uid, err := socketOwner(from, to); err == nil {
		t.Errorf("looking up a closed socket returned the user %d, want an error", uid)
	}
}

// TestCheckUser covers each kind of loopback address, and IPv6 sockets that connect to an IPv4-mapped address, as Java's do.
func TestCheckUser(t *testing.T) {
	for _, tt := range [][2]string{{"127.0.0.2", "127.0.0.2"}, {"::1", "::1"}, {"127.0.0.1", "::ffff:127.0.0.1"}, {"::ffff:127.0.0.1", "127.0.0.1"}} {
		l, err := net.Listen("tcp", net.JoinHostPort(tt[0], "0"))
		if err != nil {
			t.Fatal(err)
		}
		defer l.Close()
		port, to := l.Addr().(*net.TCPAddr).Port, netip.MustParseAddr(tt[1])
		family, address := unix.AF_INET6, unix.Sockaddr(&unix.SockaddrInet6{Port: port, Addr: to.As16()})
		if to.Is4() {
			family, address = unix.AF_INET, &unix.SockaddrInet4{Port: port, Addr: to.As4()}
		}
		fd, err := unix.Socket(family, unix.SOCK_STREAM|unix.SOCK_CLOEXEC, 0)
		if err := errors.Join(err, unix.Connect(fd, address)); err != nil {
			t.Fatal(err)
		}
		c, err := l.Accept()
		if err != nil {
			t.Fatal(err)
		}
		defer c.Close()
		if err := errors.Join(unix.Shutdown(fd, unix.SHUT_WR), CheckUser(c)); err != nil {
			t.Errorf("%v: checking this user's half-closed socket: %v", tt, err)
		}
		// Only root can give a socket away.
		if unix.Fchown(fd, os.Geteuid()+1, -1) == nil && CheckUser(c) == nil {
			t.Errorf("%v: another user's socket was accepted", tt)
		}
		unix.Close(fd)
	}
}
