//go:build system && linux

package intercept

import (
	"bufio"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

// A pair holds both ends of a connection between the host under test and another host.
type pair struct{ local, remote conn }

// connectPair opens a connection from a user of one host to a user of another. The result's local end is the client's.
func connectPair(t *testing.T, client *host, clientUser int, server *host, serverUser int, to string) pair {
	t.Helper()
	return connectAs(t, client, clientUser, server, serverUser, serverUser, to)
}

// connectAs is like connectPair, but another user than the one who listens may accept the connection.
func connectAs(t *testing.T, client *host, clientUser int, server *host, listener, serverUser int, to string) pair {
	t.Helper()
	var l net.Listener
	var p pair
	server.must(t, listener, func() (err error) {
		l, err = (&net.ListenConfig{KeepAlive: -1}).Listen(t.Context(), "tcp", to)
		return err
	})
	defer l.Close()
	client.must(t, clientUser, func() (err error) {
		p.local.Conn, err = (&net.Dialer{KeepAlive: -1, Timeout: time.Minute}).Dial("tcp", to)
		return err
	})
	server.must(t, serverUser, func() (err error) {
		p.remote.Conn, err = l.Accept()
		return err
	})
	for _, c := range []*conn{&p.local, &p.remote} {
		c.r = bufio.NewReader(c.Conn)
		t.Cleanup(func() { c.Close() })
	}
	return p
}

func (p pair) reversed() pair { return pair{p.remote, p.local} }

func (p pair) flow() Flow {
	return Flow{Local: netip.MustParseAddrPort(p.local.LocalAddr().String()), Peer: netip.MustParseAddrPort(p.local.RemoteAddr().String())}
}

// send sends a line from the local end to the remote one.
func (p pair) send() error {
	if _, err := fmt.Fprintln(p.local, "hello"); err != nil {
		return err
	}
	_, err := p.remote.line()
	return err
}

// expectOpen checks that the connections survive the loss of their entries, whichever end sends first.
func (h *host) expectOpen(t *testing.T, when string, pairs map[string]pair) {
	t.Helper()
	for name, p := range pairs {
		for first, p := range map[string]pair{"local": p, "remote": p.reversed()} {
			h.flushTracking(t)
			for _, p := range []pair{p, p.reversed()} {
				if err := p.send(); err != nil {
					t.Fatalf("%s: %s, when the %s end sends first: %v", when, name, first, err)
				}
			}
		}
	}
}

func (h *host) nft(t *testing.T, input string) {
	t.Helper()
	h.must(t, 0, func() error { return run(input, "nft", "-f", "-") })
}

// refusingRules returns the rules for "otherDestinations: refuse".
func refusingRules() Rules {
	r := webRules()
	r.Resolver, r.Resolver6, r.CallerSource = netip.AddrPort{}, 0, callerSource
	r.DNS = &DNS{Restricted: true, Resolvers: []netip.Addr{netip.MustParseAddr(near), netip.MustParseAddr(near6)}}
	return r
}

// TestDirectConnectionsStayOpen checks the connections that the filter must let through although the kernel does not track them.
func TestDirectConnectionsStayOpen(t *testing.T) {
	h, outside := newLink(t)
	pairs := map[string]pair{}
	addresses := map[string]string{address: near, "[" + address6 + "]": "[" + near6 + "]"}
	for own, other := range addresses {
		pairs["an older call to "+other] = connectPair(t, h, web, outside, 0, other+":9000")
		pairs["an older caller of "+own] = connectPair(t, outside, 0, h, web, own+":8080").reversed()
		pairs["an older caller of an undeclared port at "+own] = connectPair(t, outside, 0, h, web, own+":7000").reversed()
	}
	halfClosed := connectPair(t, outside, 0, h, web, address+":8080").reversed()
	halfClosed.remote.Conn.(*net.TCPConn).CloseWrite()
	halfClosed.local.line() // returns when the FIN has arrived

	rules := refusingRules()
	table := h.start(t, rules)
	if err := halfClosed.send(); err != nil {
		t.Errorf("the response to an older caller that has half-closed its connection: %v", err)
	}
	for own, other := range addresses {
		pairs["a caller of an undeclared port at "+own] = connectPair(t, outside, 0, h, web, own+":7001").reversed()
		pairs["a caller of a port that root has opened at "+own] = connectAs(t, outside, 0, h, 0, web, own+":7003").reversed()
		pairs["DNS at "+other] = connectPair(t, h, web, outside, 0, other+":53")
		pairs["another user's call to "+other] = connectPair(t, h, nobody, outside, 0, other+":9000")
	}
	h.expectOpen(t, "after the first load", pairs)

	h.flushTracking(t)
	h.must(t, 0, func() error { return table.Apply(rules.WithoutEnvoy()) })
	table.Close()
	h.expectOpen(t, "while the agent is down", pairs)

	h.flushTracking(t)
	table = h.start(t, rules)
	h.expectOpen(t, "after a restart", pairs)

	h.flushTracking(t)
	h.nft(t, "flush ruleset")
	h.must(t, 0, table.repair)
	h.expectOpen(t, "after a repair", pairs)

	h.must(t, 0, func() error { return run("", "sh", "-c", "(echo flush ruleset; nft list ruleset) | nft -f -") })
	h.must(t, 0, table.repair)
	h.expectOpen(t, "after a saved ruleset was restored", pairs)

	// The rules of an earlier release lack the sets, too.
	older := rules
	older.beforeScan = true
	h.must(t, 0, func() error { return table.replace(older, false) })
	table.Close()
	h.serve(t, rules.Other.String(), "proxy")
	redirected := h.expect(t, web, near+":9000", "proxy")
	table = h.start(t, rules)
	alive(t, "after an upgrade", map[string]conn{"a redirected call": redirected})
	h.expectOpen(t, "after an upgrade", pairs)
	if table.exempts(pair{local: redirected}.flow()) {
		t.Error("the upgrade has exempted a redirected connection from the filter")
	}

	h.nft(t, "table inet firewall { chain in { type filter hook prerouting priority raw; tcp dport 7002 notrack; }; "+
		"chain out { type filter hook output priority raw; tcp sport 7002 notrack; tcp dport 9002 notrack; }; }")
	h.expectOpen(t, "without tracking", map[string]pair{"a caller of an undeclared port": connectPair(t, outside, 0, h, web, address+":7002")})
	outside.serve(t, ":9002", "outside")
	h.expect(t, web, near+":9002", "refused")
}

// exempts reports whether the kernel has an IPv4 connection in directSet.
func (t *Table) exempts(f Flow) bool {
	for _, key := range t.kernel.elements(t.loaded.name, directSet) {
		if string(key) == string(f.directKey()) {
			return true
		}
	}
	return false
}

// TestKeepDirect checks the connections whose destinations become intercepted later.
func TestKeepDirect(t *testing.T) {
	h, outside := newLink(t)
	container := addContainer(t, h, outside)
	rules := externalRules()
	rules.Containers, rules.External.Addresses = &Containers{Interfaces: []string{"br-shop"}}, nil
	table := h.start(t, rules)
	pairs := map[string]pair{
		"a call": connectPair(t, h, web, outside, 0, near+":9000"), "an IPv6 call": connectPair(t, h, web, outside, 0, "["+near6+"]:9000"),
		"a container's call": connectPair(t, container, 0, outside, 0, near+":9000"),
	}
	h.must(t, 0, func() error { return table.SetExternal(endpointList(near+":9000", "["+near6+"]:9000")) })
	var flows []Flow
	for name, p := range pairs {
		if flows = append(flows, p.flow()); p.send() != nil {
			t.Fatalf("%s does not continue until the agent has found it", name)
		}
	}
	h.must(t, 0, func() error { return table.KeepDirect(flows) })
	h.expectOpen(t, "after KeepDirect", pairs)
	table.Close()
	table = h.start(t, rules)
	h.must(t, 0, func() error { return table.SetExternal(endpointList(near + ":9000")) })
	h.expectOpen(t, "after a restart", pairs)

	// A redirected connection does not inherit the exemption of a closed one.
	h.serve(t, rules.External.Target.String(), "proxy")
	for name, from := range map[string]*host{"a call": h, "a container's call": container} {
		p := pairs[name]
		p.local.Conn.(*net.TCPConn).SetLinger(0)
		p.local.Close()
		h.flushTracking(t)
		from.must(t, web, func() error {
			c, err := (&net.Dialer{LocalAddr: p.local.LocalAddr(), Timeout: time.Minute}).Dial("tcp", near+":9000")
			if err == nil {
				t.Cleanup(func() { c.Close() })
			}
			return err
		})
		if table.exempts(p.flow()) {
			t.Errorf("%s has inherited an exemption", name)
		}
	}
}

// TestInboundConnectionsExemptNoOthers checks that a redirected connection gains nothing from an earlier inbound connection
// with the same peer and local port.
func TestInboundConnectionsExemptNoOthers(t *testing.T) {
	l := newLeakTest(t)
	rules := refusingRules()
	rules.Served = nil
	table := l.host.start(t, rules)
	for _, port := range []string{":8080", ":20000"} {
		p := connectPair(t, l.outside, 0, l.host, web, address+port)
		p.local.Conn.(*net.TCPConn).SetLinger(0)
		p.local.Close()
		p.remote.Close()
	}
	rules.Served, rules.Listening = webRules().Served, map[uint16]netip.Addr{8080: netip.MustParseAddr(address)}
	l.host.must(t, 0, func() error { return table.Apply(rules) })
	l.prepare(rules.Other.String(), "[::1]:15003")
	l.connectFrom(netip.MustParseAddrPort(address+":20000"), netip.MustParseAddrPort(near+":9000"), nil)
	for _, operation := range []string{"flush", "write", "reset", "accept", "flush", "write"} {
		l.perform(operation)
	}
}

// TestForgedInboundConnections checks that an application cannot pose as an outside caller of its own port, whose address would
// then receive the replies.
func TestForgedInboundConnections(t *testing.T) {
	l := newLeakTest(t)
	container := addContainer(t, l.host, l.outside)
	rules := refusingRules()
	rules.Containers = &Containers{Interfaces: []string{"br-shop"}}
	l.host.ips(t, "route add default via 172.18.0.2 table 100") // the container is a gateway for selected packets
	l.host.start(t, rules)
	l.prepare()

	listener := l.open(l.host, web, netip.MustParseAddrPort("["+address6+"]:7000"))
	defer unix.Close(listener)
	l.host.must(t, web, func() error {
		fd, err := unix.Socket(unix.AF_INET6, unix.SOCK_STREAM|unix.SOCK_NONBLOCK|unix.SOCK_CLOEXEC, 0)
		defer unix.Close(fd)
		_, from := socketAddress(netip.MustParseAddrPort("[" + near6 + "]:9000"))
		_, to := socketAddress(netip.MustParseAddrPort("[" + address6 + "]:7000"))
		err = errors.Join(err, unix.Listen(listener, 1), unix.SetsockoptInt(fd, unix.IPPROTO_IPV6, unix.IPV6_FREEBIND, 1), unix.Bind(fd, from))
		unix.Connect(fd, to)
		return err
	})
	l.perform("write")

	inside := netip.MustParseAddrPort("172.18.0.2:7000")
	inContainer := l.open(container, web, inside)
	defer unix.Close(inContainer)
	container.must(t, 0, func() error {
		fd, err := unix.Socket(unix.AF_INET, unix.SOCK_RAW|unix.SOCK_CLOEXEC, unix.IPPROTO_RAW)
		defer unix.Close(fd)
		from := netip.MustParseAddrPort(near + ":9000")
		header := join([]byte{0x45, 0, 0, 0, 0, 0, 0, 0, 64, unix.IPPROTO_TCP, 0, 0}, from.Addr().AsSlice(), inside.Addr().AsSlice())
		_, gateway := socketAddress(netip.MustParseAddrPort("172.18.0.1:0"))
		return errors.Join(err, unix.Listen(inContainer, 1), unix.Sendto(fd, join(header, segment(from, inside, 0x02)), 0, gateway))
	})
	container.expect(t, 0, "["+near6+"]:9000", "refused") // these packets follow the forged one
	container.expect(t, 0, near+":9000", "refused")
	l.perform("write")
}

// TestPublishedPortStaysOpen checks that a container's published port recovers from lost entries as it does without the rules.
func TestPublishedPortStaysOpen(t *testing.T) {
	h, outside := newLink(t)
	container := addContainer(t, h, outside)
	h.nft(t, "table ip docker { chain in { type nat hook prerouting priority -100; tcp dport 7000 dnat to 172.18.0.2; }; }")
	rules := refusingRules()
	rules.Containers = &Containers{Interfaces: []string{"br-shop"}}
	h.start(t, rules)
	container.serve(t, ":7000", "container")
	c, _ := outside.dial(t, 0, "", address+":7000")
	h.flushTracking(t)
	alive(t, "after a flush", map[string]conn{"a caller of the published port": c})
}

// TestStrayPacketToServedPort checks that a container's published port does not open a way out if the workload serves it.
func TestStrayPacketToServedPort(t *testing.T) {
	l := newLeakTest(t)
	l.app = addContainer(t, l.host, l.outside)
	l.host.nft(t, "table ip docker { chain in { type nat hook prerouting priority -100; tcp dport 8080 dnat to 172.18.0.2; }; }")
	rules := refusingRules()
	rules.Containers = &Containers{Interfaces: []string{"br-shop"}}
	l.host.start(t, rules)
	l.prepare(rules.Other.String())
	l.connectFrom(netip.MustParseAddrPort("172.18.0.2:8080"), netip.MustParseAddrPort(near+":9000"), nil)
	l.current.local = netip.MustParseAddrPort(address + ":8080") // the destination of the stray packet
	for _, operation := range []string{"flush", "stray packet", "write"} {
		l.perform(operation)
	}
}

// TestClosedConnectionsLeaveTheSets checks that closed connections cannot fill the sets.
func TestClosedConnectionsLeaveTheSets(t *testing.T) {
	h, outside := newLink(t)
	older := connectPair(t, h, web, outside, 0, near+":9000")
	table := h.start(t, refusingRules())
	for round := range 3 {
		var closed []Flow
		for port := range uint16(table.maxExempted()) {
			closed = append(closed, Flow{Local: netip.AddrPortFrom(netip.MustParseAddr(address), port), Peer: netip.MustParseAddrPort(fmt.Sprint(far, ":", round+1))})
		}
		h.must(t, 0, func() error { return table.KeepDirect(closed) })
	}
	if n := len(table.kernel.elements(table.loaded.name, directSet)); n != 1 {
		t.Errorf("after the set was full, it has %d connections, want only the open one", n)
	}
	h.expectOpen(t, "after the set was full", map[string]pair{"an older call": older})
}

// TestOtherProgramsNAT checks the filter beside rules that rewrite destinations, such as those of kube-proxy.
func TestOtherProgramsNAT(t *testing.T) {
	h, outside := newLink(t)
	h.nft(t, "table ip services { chain out { type nat hook output priority -100; ip daddr 10.96.0.0/24 dnat to "+near+"; }; }")
	rules := externalRules()
	rules.External.Addresses = endpointList(near+":9000", "10.96.0.2:9001")
	h.start(t, rules)
	h.serve(t, rules.External.Target.String(), "proxy")
	outside.serve(t, ":9000", "outside")
	direct, got := h.dial(t, web, "", "10.96.0.1:9000")
	if got != "outside" {
		t.Fatalf("a call that another program sends to an intercepted address: got %s, want outside", got)
	}
	redirected := h.expect(t, web, "10.96.0.2:9001", "proxy")
	h.flushTracking(t)
	alive(t, "after a flush", map[string]conn{"the direct call": direct})

	// The other end would respond to this packet with a reset too, so count what arrives there.
	outside.nft(t, "table ip watch { set seen { type inet_service; flags dynamic; }; "+
		"chain in { type filter hook input priority 0; tcp dport 9001 add @seen { tcp dport }; }; }")
	fmt.Fprint(redirected, secret)
	if _, err := redirected.line(); err == nil || os.IsTimeout(err) {
		t.Errorf("writing to a forgotten connection: got %v, want %v", err, unix.ECONNRESET)
	}
	outside.must(t, 0, func() error { return run("", "sh", "-c", "! nft list set ip watch seen | grep 9001") })
}
