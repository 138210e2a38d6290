//go:build system && linux

package intercept

import (
	"errors"
	"fmt"
	"net"
	"net/netip"
	"os"
	"slices"
	"testing"
	"time"

	"golang.org/x/sys/unix"
)

func inRanges(port uint16, all ...string) (out []Range) {
	for _, text := range all {
		out = append(out, Range{netip.MustParsePrefix(text), port})
	}
	return out
}

// externalRules returns rules that redirect only the calls to services.
func externalRules() Rules {
	r := webRules()
	r.External = &External{
		Target: r.Other, Target6: r.Other6, Unresolved: netip.MustParseAddr("240.77.0.1"),
		Addresses: endpointList(near+":9000", "["+near6+"]:9000", "240.77.255.9:9000"), Ranges: inRanges(9002, "10.77.0.0/24", "fd77::/64"),
		PortRanges: []PortRange{
			{First: 9100, Last: 9101}, {netip.MustParsePrefix("10.77.0.0/24"), 9200, 9300}, {netip.MustParsePrefix("fd77::/64"), 9200, 9300},
		},
	}
	r.Other, r.Other6 = netip.AddrPort{}, 0
	return r
}

// TestExternal checks which calls reach the proxy while the addresses of external services change.
func TestExternal(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, "127.0.0.12:15002", "tcp")
	n.host.serve(t, "127.0.0.12:15003", "proxy")
	n.host.serve(t, "[::1]:15003", "proxy")
	for _, port := range []string{":9000", ":9001", ":9002", ":9100", ":9102"} {
		n.near.serve(t, port, "near")
	}
	expect := func(user int, port, want string) {
		t.Helper()
		n.host.expect(t, user, near+port, want)
		n.host.expect(t, user, "["+near6+"]"+port, want)
	}
	rules := externalRules()
	table := open(t, rules)
	expect(web, ":9000", "proxy")
	expect(web, ":9001", "near")
	expect(web, ":9002", "proxy")
	expect(web, ":9100", "near")
	expect(web, ":9200", "proxy")
	expect(web, ":9300", "proxy")
	expect(envoys, ":9000", "near")
	n.host.expect(t, web, "240.77.0.1:443", "tcp")
	n.host.expect(t, web, "240.77.255.9:9000", "proxy")
	n.host.expect(t, web, "127.0.0.12:15003", "refused")
	n.host.expect(t, web, "[::1]:15003", "refused")

	loaded := table.loaded.comment
	if err := table.SetExternal(endpointList(near+":9001", "["+near6+"]:9001", near+":0", "["+near6+"]:0", "240.77.255.9:0")); err != nil || table.loaded.comment != loaded {
		t.Fatalf("SetExternal failed or replaced the table: %v", err)
	}
	expect(web, ":9000", "near")
	expect(web, ":9001", "proxy")
	expect(web, ":9100", "proxy")
	expect(web, ":9101", "proxy")
	expect(web, ":9102", "near")
	n.host.expect(t, web, "240.77.255.9:9101", "proxy")

	nft(t, "flush ruleset")
	if err := table.repair(); err != nil {
		t.Fatal(err)
	}
	expect(web, ":9001", "proxy")
	apply(t, table, rules.WithoutEnvoy())
	expect(web, ":9000", "near")
	expect(web, ":9001", "refused")
}

// echoUDP starts a server that returns each datagram to its sender.
func (h *host) echoUDP(t *testing.T, user int, address string) {
	t.Helper()
	var c net.PacketConn
	var err error
	if h.as(user, func() { c, err = net.ListenPacket("udp", address) }); err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	go func() {
		buffer := make([]byte, 100)
		for n, from, err := c.ReadFrom(buffer); err == nil; n, from, err = c.ReadFrom(buffer) {
			c.WriteTo(buffer[:n], from)
		}
	}()
}

// expectUDP checks whether a datagram to each address gets a response or is rejected.
func (h *host) expectUDP(t *testing.T, user int, wantResponse bool, addresses ...string) {
	t.Helper()
	for _, to := range addresses {
		var c net.Conn
		var err error
		if h.as(user, func() { c, err = net.Dial("udp", to) }); err != nil {
			t.Fatal(err)
		}
		c.SetDeadline(time.Now().Add(time.Minute))
		if _, err = c.Write([]byte("a datagram that is not a command")); err == nil {
			_, err = c.Read(make([]byte, 100))
		}
		c.Close()
		if rejected := errors.Is(err, unix.EPERM) || errors.Is(err, unix.ECONNREFUSED); wantResponse && err != nil || !wantResponse && !rejected {
			t.Errorf("user %d sends to %s: got %v, want a response: %t", user, to, err, wantResponse)
		}
	}
}

func TestDatagrams(t *testing.T) {
	n := setUp(t)
	for _, port := range []string{":53", ":123", ":443"} {
		n.near.echoUDP(t, 0, port)
	}
	n.host.echoUDP(t, web, ":7000")
	rules := webRules()
	rules.Resolver, rules.Resolver6 = netip.AddrPort{}, 0
	rules.Datagrams = &Datagrams{Allowed: inRanges(123, near+"/32", "fd77::/64")}
	table := open(t, rules)
	quic := []string{near + ":443", "[" + near6 + "]:443"}
	n.host.expectUDP(t, web, false, append(quic, far+":123")...)
	n.host.expectUDP(t, web, true, near+":123", "["+near6+"]:123", near+":53", "127.0.0.1:7000", address+":7000")
	n.host.expectUDP(t, nobody, true, quic...)
	n.near.expectUDP(t, 0, true, address+":7000", "["+address6+"]:7000")

	refused := table.RefusedUDP()
	for _, to := range endpointList(quic...) {
		until(t, "the rules list "+to.String(), func() bool { // an entry can expire on a slow machine
			n.host.expectUDP(t, web, false, to.String())
			return slices.Contains(table.RefusedUDP(), to)
		})
	}
	if slices.Contains(refused, netip.MustParseAddrPort(near+":123")) {
		t.Errorf("the refused destinations %v include an allowed one", refused)
	}

	n.host.as(web, func() {
		c, err := net.Dial("ip4:icmp", near)
		if err == nil {
			defer c.Close()
			_, err = c.Write([]byte{8, 0, 0xf7, 0xff, 0, 0, 0, 0})
		}
		if !errors.Is(err, unix.EPERM) {
			t.Errorf("an echo request: got %v, want EPERM", err)
		}
	})
}

// TestContainerEgress checks the external calls and the datagrams of a container that has both IP families.
func TestContainerEgress(t *testing.T) {
	n := setUp(t)
	container := newHost(true)
	const forwarding = "/proc/sys/net/ipv6/conf/all/forwarding"
	t.Cleanup(func() {
		n.host.ip("link del port")
		n.host.ip("link del br-shop")
		n.near.ip("route del fd18::/64")
		os.WriteFile(forwarding, []byte("0"), 0)
	})
	if err := errors.Join(
		os.WriteFile(forwarding, []byte("1"), 0), n.host.ip("link add br-shop type bridge"),
		os.WriteFile("/proc/sys/net/ipv6/conf/br-shop/accept_dad", []byte("0"), 0), n.host.up("br-shop"),
		n.host.ip("addr add 172.18.0.1/16 dev br-shop"), n.host.ip("addr add fd18::1/64 dev br-shop nodad"),
		n.host.link(container, "port", "", "", "172.18.0.2/16", "fd18::2/64"), n.host.ip("link set port master br-shop"),
		container.ip("route add default via 172.18.0.1"), container.ip("route add default via fd18::1"), n.near.ip("route add fd18::/64 via "+address6),
	); err != nil {
		t.Fatal(err)
	}
	n.host.serve(t, "127.0.0.12:15003", "proxy")
	n.near.serve(t, ":9000", "near")
	n.near.serve(t, ":9001", "near")
	n.near.echoUDP(t, 0, ":123")
	n.near.echoUDP(t, 0, ":443")
	rules := externalRules()
	rules.Users, rules.Containers = nil, &Containers{Subnets: []netip.Prefix{netip.MustParsePrefix("172.18.0.0/16")}}
	table := open(t, rules)
	container.await(t, 0, "["+near6+"]:9001", "near")
	container.expect(t, 0, near+":9001", "near")
	container.expect(t, 0, near+":9000", "proxy")
	container.expect(t, 0, "240.77.255.9:9000", "proxy")
	container.expect(t, 0, "["+near6+"]:9000", "refused")

	rules.Other, rules.Probes = rules.External.Target, &Probes{}
	apply(t, table, rules)
	container.expect(t, 0, near+":9001", "proxy")
	container.expect(t, 0, near+":9002", "proxy") // an external service, whose server is down
	container.expect(t, 0, near+":9003", "refused")
	n.near.expectNoHandshakes(t)

	rules.Probes, rules.Other6, rules.Datagrams = nil, 15003, &Datagrams{Allowed: inRanges(123, "0.0.0.0/0", "::/0")}
	apply(t, table, rules)
	container.expect(t, 0, "["+near6+"]:9001", "refused")
	container.expectUDP(t, 0, false, near+":443", "["+near6+"]:443")
	container.expectUDP(t, 0, true, near+":123", "["+near6+"]:123")
}

// TestPodEgress checks that a sidecar without capabilities can change the IPv6 and UDP settings of its pod, and that
// the application cannot.
func TestPodEgress(t *testing.T) {
	pod, outside := newHost(true), newHost(true)
	if err := errors.Join(pod.up("lo"), outside.up("lo"), pod.link(outside, "eth0", address+"/24", address6+"/64", near+"/24", near6+"/64")); err != nil {
		t.Fatal(err)
	}
	outside.serve(t, ":9000", "outside")
	for _, port := range []string{":53", ":123", ":443", ":8125"} {
		outside.echoUDP(t, 0, port)
	}
	pod.serve(t, "[::1]:15006", "proxy")
	pod.echoUDP(t, web, ":7000")
	var previous PodEgress
	announce := func(user int, e PodEgress) (err error) {
		if pod.as(user, func() { err = e.Announce(previous) }); err == nil {
			previous = e
		}
		return err
	}
	if err := announce(envoys, PodEgress{}); !errors.Is(err, ErrOldPodRules) {
		t.Errorf("without the rules: got %v, want %v", err, ErrOldPodRules)
	}
	pod.as(0, func() {
		if err := (Pod{Sidecar: envoys, Outbound: 15006, Inbound: 15008, Open: 15020, CallerSource: callerSource}).load(""); err != nil {
			t.Error(err)
		}
	})
	both := func(port string) []string { return []string{near + port, "[" + near6 + "]" + port} }
	// An older sidecar announces nothing.
	pod.expect(t, web, "["+near6+"]:9000", "outside")
	pod.expectUDP(t, web, true, both(":443")...)

	allowed := slices.Concat(inRanges(123, near+"/32", near6+"/128"), inRanges(8125, "10.77.0.0/25", "fd77::/112"), inRanges(443, "10.77.0.4/30", "fd99::/16", "fe80::/10", "ff02::fb/128"))
	for _, e := range []PodEgress{{IPv6: true}, {IPv6: true, Datagrams: &Datagrams{Allowed: allowed}}} {
		if err := announce(envoys, e); err != nil {
			t.Fatal(err)
		}
		pod.expect(t, web, "["+near6+"]:9000", "proxy")
		pod.expect(t, envoys, "["+near6+"]:9000", "outside")
		pod.expectUDP(t, web, true, slices.Concat(both(":123"), both(":8125"), both(":53"))...)
		pod.expectUDP(t, web, e.Datagrams == nil, both(":443")...)
	}
	pod.expect(t, web, "[::1]:15006", "refused")
	pod.expectUDP(t, envoys, true, both(":443")...)
	outside.expectUDP(t, 0, true, address+":7000")

	pod.as(web, func() { passOthers.send(noArgument) })
	pod.expectUDP(t, web, false, both(":443")...)

	if err := announce(envoys, PodEgress{Datagrams: &Datagrams{}}); err != nil {
		t.Fatal(err)
	}
	pod.expectUDP(t, web, false, slices.Concat(both(":123"), both(":8125"))...)
	pod.expect(t, web, "["+near6+"]:9000", "refused")
	if err := announce(envoys, PodEgress{}); err != nil {
		t.Fatal(err)
	}
	pod.expectUDP(t, web, true, both(":443")...)
	pod.expect(t, web, "["+near6+"]:9000", "outside")
}

// newPod returns a pod with the current rules, and a host on the pod's network.
func newPod(t *testing.T) (pod, outside *host) {
	pod, outside = newHost(true), newHost(true)
	if err := errors.Join(pod.up("lo"), outside.up("lo"), pod.link(outside, "eth0", address+"/24", address6+"/64", near+"/24", near6+"/64")); err != nil {
		t.Fatal(err)
	}
	pod.must(t, 0, func() error {
		return Pod{Sidecar: envoys, Outbound: 15006, Inbound: 15008, Open: 15020, CallerSource: callerSource}.load("")
	})
	return pod, outside
}

// must calls f as a user of the host, and fails the test if f fails.
func (h *host) must(t *testing.T, user int, f func() error) {
	t.Helper()
	var err error
	if h.as(user, func() { err = f() }); err != nil {
		t.Fatal(err)
	}
}

// TestPodDNS checks which DNS servers a pod can query, whether or not it may send other UDP packets.
func TestPodDNS(t *testing.T) {
	const nodeLocal = "169.254.20.10" // the address of NodeLocal DNSCache
	for name, datagrams := range map[string]*Datagrams{"otherUDP pass": nil, "otherUDP refuse": {}} {
		t.Run(name, func(t *testing.T) {
			pod, outside := newPod(t)
			outside.must(t, 0, func() error { return run("", "ip", "address", "add", nodeLocal+"/32", "dev", "lo") })
			pod.must(t, 0, func() error { return run("", "ip", "route", "add", nodeLocal, "via", near) })
			for _, server := range []string{near + ":53", "[" + near6 + "]:53", nodeLocal + ":53", ":123"} {
				outside.echoUDP(t, 0, server)
			}
			pod.echoUDP(t, web, ":53")
			var previous PodEgress
			announce := func(dns *PodDNS) {
				next := PodEgress{Datagrams: datagrams, DNS: dns}
				pod.must(t, envoys, func() error { return next.Announce(previous) })
				previous = next
			}
			addresses := func(texts ...string) (all []netip.Addr) {
				for _, text := range texts {
					all = append(all, netip.MustParseAddr(text))
				}
				return all
			}
			resolvers, others := addresses(nodeLocal, "fd99::53", "fe80::53"), []string{near + ":53", "[" + near6 + "]:53"}

			announce(nil)
			pod.expectUDP(t, web, true, others...)

			announce(&PodDNS{Resolvers: resolvers})
			pod.expectUDP(t, web, true, nodeLocal+":53", "127.0.0.1:53")
			pod.expectUDP(t, web, false, others...)
			pod.expectUDP(t, web, datagrams == nil, near+":123")
			pod.expectUDP(t, envoys, true, others...)
			outside.expectUDP(t, 0, true, address+":53")

			pod.as(web, func() {
				passDNS.send(noArgument)
				allowResolver.send(netip.MustParseAddrPort(others[0]))
			})
			pod.expectUDP(t, web, false, others...)

			announce(&PodDNS{Resolvers: resolvers, Servers: addresses(near, near6)})
			pod.expectUDP(t, web, true, others...)
			pod.expectUDP(t, web, datagrams == nil, near+":123")

			announce(&PodDNS{Resolvers: addresses(near6)})
			pod.expectUDP(t, web, false, others[0])
			pod.expectUDP(t, web, true, others[1])

			announce(nil)
			pod.expectUDP(t, web, true, others...)
		})
	}
}

// TestPodDNSWithOlderRules checks a sidecar whose pod has rules that predate the commands for DNS.
func TestPodDNSWithOlderRules(t *testing.T) {
	pod, outside := newPod(t)
	outside.echoUDP(t, 0, ":53")
	outside.echoUDP(t, 0, ":123")
	pod.must(t, 0, func() error {
		return run(fmt.Sprintf("insert rule inet ztmesh/pod commands udp length > %d accept", udpHeader+int(withdrawRange)), "nft", "-f", "-")
	})
	pod.must(t, envoys, func() error { return PodEgress{Datagrams: &Datagrams{}}.Announce(PodEgress{}) })
	pod.as(envoys, func() {
		if err := (PodEgress{Datagrams: &Datagrams{}, DNS: &PodDNS{}}).Announce(PodEgress{}); !errors.Is(err, ErrOldPodRules) {
			t.Errorf("restricting DNS: got %v, want %v", err, ErrOldPodRules)
		}
	})
	pod.expectUDP(t, web, true, near+":53")
	pod.expectUDP(t, web, false, near+":123")
}

// TestConfinePod checks that a confined pod can start no traffic, whatever its other settings permit.
func TestConfinePod(t *testing.T) {
	for _, redirect6 := range []bool{false, true} {
		pod, outside := newPod(t)
		outside.serve(t, ":9000", "outside")
		outside.echoUDP(t, 0, ":53")
		pod.serve(t, ":15006", "proxy")
		pod.serve(t, ":7000", "neighbor")
		pod.echoUDP(t, web, ":7000")
		pod.must(t, envoys, func() error { return PodEgress{IPv6: redirect6}.Announce(PodEgress{}) })
		v4, v6, dns := near+":9000", "["+near6+"]:9000", []string{near + ":53", "[" + near6 + "]:53"}
		open := func() []conn {
			pod.expectUDP(t, web, true, dns...)
			return []conn{pod.expect(t, web, v4, "proxy"), pod.expect(t, web, v6, map[bool]string{false: "outside", true: "proxy"}[redirect6])}
		}
		established := open()

		pod.must(t, envoys, func() error { return ConfinePod(true) })
		pod.as(web, func() { ConfinePod(false) })
		pod.expect(t, web, v4, "refused")
		pod.expect(t, web, v6, "refused")
		pod.expectUDP(t, web, false, dns...)
		for _, c := range established {
			c.SetDeadline(time.Now().Add(time.Minute))
			_, err := c.Write([]byte("x"))
			if err == nil {
				_, err = c.Read(make([]byte, 1))
			}
			if !errors.Is(err, unix.ECONNRESET) {
				t.Errorf("using the established connection to %s: got %v, want a reset", c.RemoteAddr(), err)
			}
		}
		pod.expect(t, web, "127.0.0.1:7000", "neighbor")
		pod.expect(t, envoys, v4, "outside")
		outside.expectUDP(t, 0, true, address+":7000")

		pod.must(t, envoys, func() error { return ConfinePod(false) })
		open()
	}
}
