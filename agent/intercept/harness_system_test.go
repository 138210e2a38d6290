//go:build system && linux

package intercept

import (
	"bufio"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"runtime"
	"strings"
	"sync"
	"syscall"
	"testing"
	"time"

	"github.com/vishvananda/netlink"
	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

// inNamespace is the environment variable that is set when the test process runs in its own network
// namespace. It lacks the prefix ZT_, so that the command that replays a random test does not set it.
const inNamespace = "INTERCEPT_TEST_NAMESPACE"

// TestMain runs the tests in a new network namespace, so that they never change the machine's own rules.
func TestMain(m *testing.M) {
	if os.Getenv(inNamespace) != "" {
		os.Exit(m.Run())
	}
	cmd := exec.Command("/proc/self/exe", os.Args[1:]...)
	cmd.Env = append(os.Environ(), inNamespace+"=1")
	cmd.Stdout, cmd.Stderr = os.Stdout, os.Stderr
	cmd.SysProcAttr = &syscall.SysProcAttr{Cloneflags: syscall.CLONE_NEWNET, Pdeathsig: syscall.SIGKILL}
	err := cmd.Run()
	if cmd.ProcessState == nil {
		fmt.Fprintln(os.Stderr, "make a network namespace, which needs root:", err)
		os.Exit(1)
	}
	os.Exit(cmd.ProcessState.ExitCode())
}

// The Unix users on the host under test.
const (
	web    = 2001
	api    = 2002
	nobody = 2003
	envoys = 2100
	// neighbor runs the proxy of another workload.
	neighbor = 2101
)

// The host under test is connected to two networks and forwards packets between them. Each network has one
// other host.
const (
	address, address6 = "10.77.0.1", "fd77::1"
	near, near6       = "10.77.0.3", "fd77::3"
	far               = "10.78.0.3"
)

// A host is a network namespace, together with a thread that opens sockets in that namespace.
type host struct{ jobs chan func() }

// A network is the host under test and its two neighbors. All tests share one network, because its tables are
// kernel state.
type network struct{ host, near, far *host }

var theNetwork = sync.OnceValues(func() (network, error) {
	n := network{newHost(false), newHost(true), newHost(true)}
	err := errors.Join(
		n.host.up("lo"), n.near.up("lo"), n.far.up("lo"),
		n.host.link(n.near, "near", address+"/24", address6+"/64", near+"/24", near6+"/64"),
		n.host.link(n.far, "far", "10.78.0.1/24", "", far+"/24", ""),
		n.near.ip("route add default via "+address), n.far.ip("route add default via 10.78.0.1"),
		os.WriteFile("/proc/sys/net/ipv4/ip_forward", []byte("1"), 0),
	)
	return n, err
})

func newHost(ownNamespace bool) *host {
	h := &host{jobs: make(chan func())}
	go func() {
		runtime.LockOSThread()
		if ownNamespace {
			if err := unix.Unshare(unix.CLONE_NEWNET); err != nil {
				panic(err)
			}
		}
		for job := range h.jobs {
			job()
		}
	}()
	return h
}

// as runs f as a Unix user on the host.
func (h *host) as(user int, f func()) {
	done := make(chan struct{})
	h.jobs <- func() {
		defer close(done)
		unix.Setfsuid(user)
		defer unix.Setfsuid(0)
		unix.Setfsgid(user) // each user has its own primary group
		defer unix.Setfsgid(0)
		f()
	}
	<-done
}

func (h *host) ip(command string) (err error) {
	h.as(0, func() { err = run("", "ip", strings.Fields(command)...) })
	return err
}

func (h *host) up(link string) error { return h.ip("link set " + link + " up") }

// link connects two hosts with a veth pair. Both interfaces get the given name.
func (h *host) link(to *host, name, ours, ours6, theirs, theirs6 string) (err error) {
	to.as(0, func() {
		var ns *os.File
		if ns, err = os.Open("/proc/thread-self/ns/net"); err != nil {
			return
		}
		defer ns.Close()
		h.as(0, func() {
			attributes := netlink.NewLinkAttrs()
			attributes.Name = name
			err = netlink.LinkAdd(&netlink.Veth{LinkAttrs: attributes, PeerName: name, PeerNamespace: netlink.NsFd(ns.Fd())})
		})
	})
	for _, end := range []struct {
		on        *host
		addresses []string
	}{{h, []string{ours, ours6}}, {to, []string{theirs, theirs6}}} {
		err = errors.Join(err, end.on.up(name))
		for _, a := range end.addresses {
			if a != "" {
				err = errors.Join(err, end.on.ip("addr add "+a+" dev "+name+map[bool]string{true: " nodad"}[strings.Contains(a, ":")]))
			}
		}
	}
	return err
}

func run(input, program string, args ...string) error {
	cmd := exec.Command(program, args...)
	cmd.Stdin = strings.NewReader(input)
	if out, err := cmd.CombinedOutput(); err != nil {
		return fmt.Errorf("%s %s: %w\n%s", program, strings.Join(args, " "), err, out)
	}
	return nil
}

func setUp(t *testing.T) network {
	t.Helper()
	n, err := theNetwork()
	if err != nil {
		t.Fatal(err)
	}
	return n
}

// nft runs the nft command on the host with the given input, as other software would.
func nft(t *testing.T, input string) {
	t.Helper()
	if err := run(input, "nft", "-f", "-"); err != nil {
		t.Fatal(err)
	}
}

// serve starts a stand-in for a proxy or an application. It sends each client its name and the connection's
// original destination, and then echoes the data it receives.
func (h *host) serve(t *testing.T, address, name string) {
	t.Helper()
	h.serveAs(t, 0, address, name)
}

// serveAs is like serve, but the listening socket belongs to the given Unix user.
func (h *host) serveAs(t *testing.T, user int, address, name string) {
	t.Helper()
	var l net.Listener
	var err error
	h.as(user, func() { l, err = net.Listen("tcp", address) })
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	go func() {
		for {
			c, err := l.Accept()
			if err != nil {
				return
			}
			go func() {
				defer c.Close()
				fmt.Fprintln(c, name, calledAddress(c.(*net.TCPConn)))
				io.Copy(c, c)
			}()
		}
	}()
}

// calledAddress returns the connection's original destination, which it reads the same way as Envoy.
func calledAddress(c *net.TCPConn) (called netip.AddrPort) {
	called = netip.MustParseAddrPort(c.LocalAddr().String())
	raw, err := c.SyscallConn()
	if err != nil {
		return called
	}
	raw.Control(func(fd uintptr) {
		const originalDestination = 80 // SO_ORIGINAL_DST and IP6T_SO_ORIGINAL_DST
		if called.Addr().Unmap().Is4() {
			if a, err := unix.GetsockoptIPv6Mreq(int(fd), unix.SOL_IP, originalDestination); err == nil { // the result is large enough for a sockaddr_in
				called = netip.AddrPortFrom(netip.AddrFrom4([4]byte(a.Multiaddr[4:])), binary.BigEndian.Uint16(a.Multiaddr[2:]))
			}
		} else if a, err := unix.GetsockoptIPv6MTUInfo(int(fd), unix.SOL_IPV6, originalDestination); err == nil { // the result begins with a sockaddr_in6
			port := binary.BigEndian.Uint16(binary.NativeEndian.AppendUint16(nil, a.Addr.Port))
			called = netip.AddrPortFrom(netip.AddrFrom16(a.Addr.Addr), port)
		}
	})
	return netip.AddrPortFrom(called.Addr().Unmap(), called.Port())
}

type conn struct {
	net.Conn
	r      *bufio.Reader
	called string // the original destination, as the server reports it
}

// line reads the next line from the server and sends the TCP ACK immediately. A delayed ACK could be in
// flight while a table without an owner is being removed, which would terminate the connection.
func (c conn) line() (string, error) {
	c.SetReadDeadline(time.Now().Add(10 * time.Second))
	s, err := c.r.ReadString('\n')
	if raw, err := c.Conn.(*net.TCPConn).SyscallConn(); err == nil {
		raw.Control(func(fd uintptr) { unix.SetsockoptInt(int(fd), unix.IPPROTO_TCP, unix.TCP_QUICKACK, 1) })
	}
	return strings.TrimSpace(s), err
}

// dial connects as a Unix user and returns the name of the server that responds, or "refused" if the
// connection is refused.
func (h *host) dial(t *testing.T, user int, from, to string) (c conn, name string) {
	t.Helper()
	d := net.Dialer{Timeout: 10 * time.Second}
	if from != "" {
		d.LocalAddr = net.TCPAddrFromAddrPort(netip.AddrPortFrom(netip.MustParseAddr(from), 0))
	}
	var err error
	h.as(user, func() { c.Conn, err = d.Dial("tcp", to) })
	if errors.Is(err, unix.ECONNREFUSED) {
		return c, "refused"
	}
	if err != nil {
		return c, err.Error()
	}
	t.Cleanup(func() { c.Close() })
	c.r = bufio.NewReader(c.Conn)
	line, err := c.line()
	if err != nil {
		return c, err.Error()
	}
	name, c.called, _ = strings.Cut(line, " ")
	return c, name
}

// expect checks which server responds, and that the server can determine the original destination.
func (h *host) expect(t *testing.T, user int, to, want string) conn {
	t.Helper()
	c, got := h.dial(t, user, "", to)
	if got != want {
		t.Errorf("user %d calls %s: got %s, want %s", user, to, got, want)
	}
	if c.called != to && want != "refused" {
		t.Errorf("user %d calls %s: %s sees a call to %s", user, to, got, c.called)
	}
	return c
}

// alive checks that all the connections still work.
func alive(t *testing.T, when string, connections map[string]conn) {
	t.Helper()
	for name, c := range connections {
		if _, err := fmt.Fprintln(c, when); err != nil {
			t.Errorf("%s: %s: %v", when, name, err)
		} else if got, err := c.line(); got != when {
			t.Errorf("%s: %s: got %q, %v", when, name, got, err)
		}
	}
}

// open returns a Table with the given rules, which are removed when the test ends.
func open(t *testing.T, r Rules) *Table {
	t.Helper()
	table := openEmpty(t)
	t.Cleanup(func() {
		table.Close()
		if err := openEmpty(t).Remove(r.Workload); err != nil {
			t.Error(err)
		}
	})
	apply(t, table, r)
	return table
}

func openEmpty(t *testing.T) *Table {
	t.Helper()
	table, err := Open(slog.New(slog.NewTextHandler(t.Output(), nil)))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(table.Close)
	return table
}

func apply(t *testing.T, table *Table, r Rules) {
	t.Helper()
	if err := table.Apply(r); err != nil {
		t.Fatal(err)
	}
}

// watch runs the table's Run method until the test ends.
func watch(t *testing.T, table *Table) {
	done := make(chan error)
	go func() { done <- table.Run(t.Context()) }()
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
}

// await calls an address until the expected server responds.
func (h *host) await(t *testing.T, user int, to, want string) {
	t.Helper()
	poll.Wait(t, time.Minute, fmt.Sprintf("user %d to reach %s", user, to), poll.Equal(want, func() string {
		_, got := h.dial(t, user, "", to)
		return got
	}))
}

func until(t *testing.T, what string, condition func() bool) {
	t.Helper()
	poll.Wait(t, time.Minute, what, poll.Equal(true, condition))
}
