//go:build system && linux

package intercept

import (
	"bufio"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"os"
	"os/exec"
	"slices"
	"strings"
	"testing"
	"time"

	"github.com/vishvananda/netlink/nl"
	"golang.org/x/sys/unix"
)

func endpointList(all ...string) (out []netip.AddrPort) {
	for _, text := range all {
		out = append(out, netip.MustParseAddrPort(text))
	}
	return out
}

// fullRules returns rules that use every section.
func fullRules() Rules {
	r := webRules()
	r.ByAddress, r.Peers, r.TCP6 = true, endpointList(near+":9000", "["+near6+"]:9000", address+":8080"), 15002
	r.EnvoyUsers, r.FirewallPorts = []uint32{envoys}, map[uint16]uint16{8080: 8080}
	r.Isolation = &Isolation{Users: r.Users, Targets: endpointList("0.0.0.0:7000", "127.0.0.2:7001"), Egress: endpointList("127.0.0.12:15001")}
	r.Containers = &Containers{Interfaces: []string{"br-absent", "br-later"}}
	r.CallerSource, r.Listening = netip.MustParseAddr("127.122.116.1"), map[uint16]netip.Addr{8080: netip.MustParseAddr(address)}
	r.External, r.Datagrams = externalRules().External, &Datagrams{Allowed: inRanges(123, far+"/32", "10.2.0.0/16", "fd00::/8")}
	return r
}

// TestPeers checks the calls to instance addresses while the list of instances changes.
func TestPeers(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, "127.0.0.12:15002", "envoy")
	n.host.serve(t, "[::1]:15002", "envoy6")
	n.host.serve(t, ":8080", "application")
	n.near.serve(t, ":9000", "near")
	n.near.serve(t, ":9001", "near")
	rules := webRules()
	rules.Other, rules.Other6 = netip.AddrPort{}, 0
	rules.ByAddress, rules.TCP6, rules.Peers = true, 15002, endpointList(near+":9000", "["+near6+"]:9000", address+":8080")
	for i := range 20_000 {
		rules.Peers = append(rules.Peers, netip.AddrPortFrom(netip.AddrFrom4([4]byte{10, 77, 0, 9}), uint16(i+1)))
	}
	table := open(t, rules)
	watch(t, table)
	held := map[string]conn{"a call to an instance": n.host.expect(t, web, near+":9000", "envoy")}
	n.host.expect(t, web, "["+near6+"]:9000", "envoy6")
	n.host.expect(t, web, "10.77.0.9:20000", "envoy")
	n.host.expect(t, web, "240.77.0.1:80", "envoy")
	n.host.expect(t, web, address+":8080", "application")
	n.host.expect(t, nobody, near+":9000", "near")
	held["a direct call"] = n.host.expect(t, web, near+":9001", "near")

	// The notifications for a table of this size overflow the socket, which must not count as a change.
	apply(t, table, rules)
	before, _ := (querier{}).generation()
	if err := table.repair(); err != nil {
		t.Fatal(err)
	}
	if after, _ := (querier{}).generation(); string(after) != string(before) {
		t.Error("an intact table was reloaded")
	}

	rules.Peers = endpointList(near + ":9001")
	apply(t, table, rules)
	alive(t, "other instances", held)
	n.host.expect(t, web, near+":9000", "near")
	n.host.expect(t, web, near+":9001", "envoy")
}

// TestNeighbors checks that two workloads on one host reach each other only through both proxies.
func TestNeighbors(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, ":9090", "api")
	n.host.serve(t, ":7000", "target-of-api")
	n.host.serve(t, ":29090", "envoy-of-api")
	n.host.serve(t, "127.0.0.13:5432", "tcp-call-of-api")
	n.host.serve(t, "127.0.0.12:15002", "calls-of-web")
	n.host.serve(t, "127.0.0.12:9091", "tcp-call-of-web")
	nft(t, `table inet others { chain marks { type filter hook output priority 0; meta mark != 0 reject with tcp reset; }; }`)
	t.Cleanup(func() { nft(t, "delete table inet others") })
	for name, agents := range map[string][2]uint32{"root": {0, 0}, "one user": {envoys, envoys}, "two users": {neighbor, envoys}, "root and a user": {0, envoys}} {
		for _, callerFirst := range []bool{true, false} {
			t.Run(fmt.Sprintf("%s/callerFirst=%v", name, callerFirst), func(t *testing.T) {
				caller := Rules{
					Workload: "shop/web", Users: []uint32{web}, Exempt: agents[:1], TCP: netip.MustParseAddrPort("127.0.0.12:15002"),
					Peers: endpointList(address + ":9090"), Isolation: &Isolation{Users: []uint32{web}, Egress: endpointList("127.0.0.12:9091")},
				}
				callee := Rules{
					Workload: "shop/api", Users: []uint32{api}, Exempt: agents[1:], Served: map[uint16]uint16{9090: 29090, 9091: 29091},
					Isolation: &Isolation{Users: []uint32{api}, Targets: endpointList("0.0.0.0:7000"), Egress: endpointList("127.0.0.13:5432")},
				}
				if callerFirst {
					open(t, caller)
				}
				open(t, callee)
				if !callerFirst {
					open(t, caller)
				}
				n.host.expect(t, web, address+":9090", "calls-of-web")
				n.host.expect(t, int(agents[0]), address+":9090", "envoy-of-api")
				n.host.expect(t, web, "10.78.0.1:9090", "envoy-of-api")
				n.host.expect(t, web, "["+address6+"]:9090", "envoy-of-api")
				n.host.expect(t, web, "127.0.0.12:9091", "tcp-call-of-web")
				for _, to := range []string{
					"127.0.0.1:9090", "127.9.9.9:9090", "[::1]:9090", "127.0.0.1:29090", "127.0.0.1:7000", "[::1]:7000", address + ":7000", "127.0.0.13:5432",
				} {
					n.host.expect(t, web, to, "refused")
				}
				if _, got := n.host.dial(t, web, "127.0.0.6", "10.78.0.1:9090"); got != "refused" {
					t.Errorf("a neighbor with a loopback source address reaches %s", got)
				}
				if agents[0] == neighbor {
					n.host.expect(t, neighbor, "127.0.0.1:9090", "refused")
				}
				for _, user := range []int{api, nobody, 0, int(agents[1])} {
					n.host.expect(t, user, "127.0.0.1:9090", "api")
					n.host.expect(t, user, "127.0.0.1:7000", "target-of-api")
				}
				n.host.expect(t, api, address+":9090", "api")
				n.host.expect(t, nobody, address+":9090", "api")
				n.host.expect(t, api, "127.0.0.13:5432", "tcp-call-of-api")
			})
		}
	}
}

// TestRootBesideRootProxy checks that root's local calls stay direct although the proxies run as root.
func TestRootBesideRootProxy(t *testing.T) {
	n := setUp(t)
	const group = 65530
	n.host.serve(t, ":8080", "web")
	n.host.serve(t, ":28080", "envoy-of-web")
	n.host.serve(t, ":9090", "api")
	n.host.serve(t, ":29090", "envoy-of-api")
	open(t, Rules{Workload: "shop/web", Exempt: []uint32{0}, Served: map[uint16]uint16{8080: 28080}, Isolation: &Isolation{RootGroup: group}})
	open(t, Rules{Workload: "shop/api", Exempt: []uint32{envoys}, Served: map[uint16]uint16{9090: 29090}, Isolation: &Isolation{}})
	nft(t, "flush ruleset\n"+listRuleset(t))
	for to, application := range map[string]string{address + ":8080": "web", address + ":9090": "api"} {
		n.host.expect(t, 0, to, application)
		var c net.Conn
		var err error
		n.host.as(0, func() {
			unix.Setfsgid(group)
			c, err = net.DialTimeout("tcp", to, time.Minute)
		})
		if err != nil {
			t.Fatal(err)
		}
		if got, err := (conn{Conn: c, r: bufio.NewReader(c)}).line(); got != "envoy-of-"+application+" "+to {
			t.Errorf("a proxy calls %s: got %q, %v", to, got, err)
		}
		c.Close()
	}
}

// TestNeighborListener checks that a proxy does not mistake another workload's outbound listener for its stopped
// application. Its callers would otherwise act as that workload.
func TestNeighborListener(t *testing.T) {
	n := setUp(t)
	n.host.serveAs(t, neighbor, "127.0.0.1:8080", "tcp-call-of-web")
	open(t, Rules{
		Workload: "shop/web", Users: []uint32{web}, Exempt: []uint32{neighbor},
		Isolation: &Isolation{Users: []uint32{web}, Egress: endpointList("127.0.0.1:8080")},
	})
	open(t, Rules{
		Workload: "shop/api", Exempt: []uint32{envoys}, Served: map[uint16]uint16{8080: 28080}, Isolation: &Isolation{},
		CallerSource: callerSource, Listening: map[uint16]netip.Addr{8080: loopback4},
	})
	if conn, err := n.host.dialCaller(envoys, near, time.Second); err == nil {
		conn.Close()
		t.Error("a proxy reaches the outbound listener of another workload")
	}
}

// TestTakenPorts checks that no other program receives redirected connections on Envoy's ports.
func TestTakenPorts(t *testing.T) {
	n := setUp(t)
	rules := webRules()
	rules.EnvoyUsers = []uint32{envoys}
	table := open(t, rules)
	n.near.expect(t, 0, address+":8080", "refused")
	t.Run("Envoy", func(t *testing.T) {
		n.host.serveAs(t, envoys, ":21080", "envoy")
		n.host.serveAs(t, envoys, "127.0.0.12:15002", "tcp")
		for from, to := range map[*host]string{n.near: address + ":8080", n.host: "240.77.128.1:80"} {
			if err := from.connect(web, to, time.Minute); err != nil {
				t.Error(err)
			}
		}
	})
	n.host.serve(t, ":8080", "application")
	for _, port := range []string{":1", ":21080", ":15002", ":15003"} {
		n.host.serveAs(t, nobody, port, "stranger")
	}
	for from, to := range map[*host]string{n.near: address + ":8080", n.host: "240.77.128.1:80"} {
		if from.connect(web, to, 200*time.Millisecond) == nil {
			t.Errorf("another program accepted a connection to %s", to)
		}
	}

	apply(t, table, rules.WithoutEnvoy())
	n.near.expect(t, 0, address+":8080", "refused")
	n.host.expect(t, envoys, address+":8080", "refused")
	n.host.expect(t, web, "240.77.128.1:80", "refused")
	n.host.expect(t, web, "["+near6+"]:80", "refused")
	n.near.expect(t, 0, address+":21080", "stranger")
	n.near.expect(t, 0, address+":1", "stranger")
	n.host.expect(t, nobody, "127.0.0.12:15002", "stranger")
}

// TestEndWithProcess checks that not even a program of Envoy's user receives connections after the agent has ended.
func TestEndWithProcess(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, ":21080", "envoy")
	n.host.serve(t, "127.0.0.12:15001", "http")
	table := open(t, webRules())
	if err := table.EndWithProcess(); err != nil {
		t.Fatal(err)
	}
	apply(t, table, webRules())
	nft(t, "flush ruleset\n"+listRuleset(t))
	n.near.expect(t, 0, address+":8080", "envoy")
	table.Close()
	n.near.await(t, 0, address+":8080", "refused")
	n.host.expect(t, web, "240.77.0.1:80", "refused")
	n.host.expect(t, web, "127.0.0.12:15001", "http")
	nft(t, "flush ruleset\n"+listRuleset(t))
	n.near.expect(t, 0, address+":8080", "refused")
}

func listRuleset(t *testing.T) string {
	t.Helper()
	out, err := exec.Command("nft", "list", "ruleset").Output()
	if err != nil {
		t.Fatal(err)
	}
	return string(out)
}

// connect reports whether a TCP handshake completes within the timeout.
func (h *host) connect(user int, to string, timeout time.Duration) (err error) {
	h.as(user, func() {
		var c net.Conn
		if c, err = net.DialTimeout("tcp", to, timeout); err == nil {
			c.Close()
		}
	})
	return err
}

// TestFirewallPorts checks that a firewall's rules for a fixed port apply, whichever port Envoy listens on.
func TestFirewallPorts(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, ":8080", "application")
	n.host.serve(t, ":28080", "stranger")
	n.host.serve(t, ":21234", "envoy") // below the ephemeral range, where an earlier test's client may still hold a port
	rules := webRules()
	rules.Served[8080] = 21234
	table := open(t, rules)
	t.Cleanup(func() { nft(t, "delete table ip ufw") })
	for _, allowed := range []uint16{8080, 28080} {
		nft(t, fmt.Sprintf(`table ip ufw; delete table ip ufw; table ip ufw { chain INPUT {
			type filter hook input priority 0; ct state established,related accept; tcp dport != %d reject with tcp reset; }; }`, allowed))
		for _, shown := range []uint16{8080, 28080} {
			rules.FirewallPorts = map[uint16]uint16{8080: shown}
			apply(t, table, rules)
			n.near.expect(t, 0, address+":8080", map[bool]string{true: "envoy", false: "refused"}[shown == allowed])
		}
	}
	n.near.expect(t, 0, address+":28080", "stranger")
}

// TestSaveAndRestore saves the ruleset with nft and restores it after Envoy has moved to another port.
func TestSaveAndRestore(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, ":8080", "application")
	n.host.serve(t, ":21080", "old-envoy")
	n.host.serve(t, ":21081", "envoy")
	rules := webRules()
	table := open(t, rules)
	saved := listRuleset(t)
	rules.Served = map[uint16]uint16{8080: 21081}
	apply(t, table, rules)

	// A connection that got past the missing rules can be terminated when they are back.
	nft(t, "flush ruleset")
	direct := n.near.expect(t, 0, address+":8080", "application")
	watch(t, table)
	n.near.await(t, 0, address+":8080", "envoy")
	if !table.State().Repaired {
		t.Error("the table does not report its repair")
	}
	flow := Flow{Local: netip.MustParseAddrPort(address + ":8080"), Peer: netip.MustParseAddrPort(direct.LocalAddr().String())}
	if err := table.Reject([]Flow{flow}); err != nil {
		t.Fatal(err)
	}
	fmt.Fprintln(direct, "hello")
	if line, err := direct.line(); err == nil {
		t.Errorf("the direct connection still works: %s", line)
	}

	led := map[string]conn{"a caller": n.near.expect(t, 0, address+":8080", "envoy")}
	for _, steps := range [][]string{{"flush ruleset", saved}, {"flush ruleset\n" + saved}, {saved}} {
		for _, step := range steps {
			nft(t, step)
		}
		until(t, "the table is repaired", func() bool {
			table.mu.Lock()
			defer table.mu.Unlock()
			return table.loaded.isIn(table.kernel)
		})
		n.near.await(t, 0, address+":8080", "envoy")
		alive(t, "restored", led)
	}

	table.Close()
	nft(t, "flush ruleset\n"+saved)
	n.near.expect(t, 0, address+":8080", "old-envoy")
	open(t, rules)
	n.near.expect(t, 0, address+":8080", "envoy")
}

// TestOwnedTable checks the takeover of a table with the kernel's owner flag, which earlier releases set.
func TestOwnedTable(t *testing.T) {
	setUp(t)
	const ownedAndPersistent = 2 | 4
	old := openEmpty(t)
	create := table{name: prefix + "shop/web"}.messages()
	create[0].content = join(create[0].content, number(unix.NFTA_TABLE_FLAGS, ownedAndPersistent))
	if err := old.commit(create); err != nil {
		t.Fatal(err)
	}
	if err := openEmpty(t).Apply(webRules()); err == nil || !strings.Contains(err.Error(), "another agent on this host owns") {
		t.Errorf("got %v while the old agent runs", err)
	}
	old.Close()
	open(t, webRules())
	nft(t, "delete table inet ztmesh/shop/web")
}

// BenchmarkRepair measures how long a workload is unprotected after its table is deleted.
func BenchmarkRepair(b *testing.B) {
	table, err := Open(slog.New(slog.DiscardHandler))
	if err != nil {
		b.Fatal(err)
	}
	defer table.Close()
	other, err := Open(slog.New(slog.DiscardHandler))
	if err := errors.Join(err, run("", "ip", "link", "set", "lo", "up"), table.Apply(webRules())); err != nil {
		b.Fatal(err)
	}
	defer other.Close()
	table.limit.SetBurst(1 << 30)
	table.limit.SetLimit(1 << 30)
	go table.Run(b.Context())
	events, err := nl.Subscribe(unix.NETLINK_NETFILTER, unix.NFNLGRP_NFTABLES)
	if err != nil {
		b.Fatal(err)
	}
	defer events.Close()
	nextTransaction := func() time.Time {
		for {
			messages, _, err := events.Receive()
			if err != nil {
				b.Fatal(err)
			}
			if messages[len(messages)-1].Header.Type&0xff == unix.NFT_MSG_NEWGEN {
				return time.Now()
			}
		}
	}
	var gaps []time.Duration
	for b.Loop() {
		done := make(chan error)
		go func() { done <- other.commit([]message{deleteTable("shop/web")}) }()
		deleted := nextTransaction()
		gaps = append(gaps, nextTransaction().Sub(deleted))
		if err := <-done; err != nil {
			b.Fatal(err)
		}
		time.Sleep(50 * time.Millisecond) // the kernel frees the old table in the background
	}
	slices.Sort(gaps)
	b.ReportMetric(gaps[len(gaps)/2].Seconds()*1000, "median-ms")
	b.ReportMetric(gaps[len(gaps)-1].Seconds()*1000, "max-ms")
}

// TestContainers simulates a Compose network that is created after the agent has started.
func TestContainers(t *testing.T) {
	n := setUp(t)
	const gateway, inside = "172.18.0.1", "172.18.0.2"
	n.host.serve(t, "127.0.0.12:15002", "calls")
	n.host.serve(t, "127.0.0.12:15003", "other")
	n.host.serve(t, "127.0.0.1:6379", "private")
	n.host.serve(t, ":21080", "envoy")
	n.near.serve(t, ":9000", "near")
	n.near.serve(t, ":9001", "near")
	for name, selection := range map[string]*Containers{
		"interface": {Interfaces: []string{"br-shop"}},
		"subnet":    {Subnets: []netip.Prefix{netip.MustParsePrefix("172.18.0.0/16"), netip.MustParsePrefix("10.77.0.0/24")}},
	} {
		t.Run(name, func(t *testing.T) {
			rules := webRules()
			rules.Users, rules.Other, rules.Other6 = nil, netip.AddrPort{}, 0
			rules.ByAddress, rules.Peers, rules.Containers, rules.Isolation = true, endpointList(near+":9000"), selection, &Isolation{}
			table := open(t, rules)
			watch(t, table)
			open(t, Rules{Workload: "shop/api", Isolation: &Isolation{Users: []uint32{api}}})

			container := newHost(true)
			t.Cleanup(func() { n.host.ip("link del port"); n.host.ip("link del br-shop"); nft(t, "delete table ip docker") })
			if err := errors.Join(
				n.host.ip("link add br-shop type bridge"), n.host.ip("addr add "+gateway+"/16 dev br-shop"), n.host.up("br-shop"),
				n.host.link(container, "port", "", "", inside+"/16", ""), n.host.ip("link set port master br-shop"),
				container.ip("route add default via "+gateway),
			); err != nil {
				t.Fatal(err)
			}
			nft(t, `table ip docker {
				chain DOCKER { tcp dport 8080 dnat to `+inside+`:80; }
				chain PREROUTING { type nat hook prerouting priority -100; fib daddr type local jump DOCKER; }
				chain OUTPUT { type nat hook output priority -100; fib daddr type local jump DOCKER; }
				chain POSTROUTING {
					type nat hook postrouting priority 100
					ip saddr 172.18.0.0/16 oifname != "br-shop" masquerade
					oifname "br-shop" fib saddr type local masquerade
				}
			}`)
			container.serve(t, ":80", "container")
			until(t, "the rules cover the bridge", func() bool {
				table.mu.Lock()
				defer table.mu.Unlock()
				return len(table.rules.bridges) == 1 && table.rules.bridges[0].networks != nil && localnet("br-shop") != "0"
			})
			container.expect(t, 0, "240.77.0.1:80", "calls")
			container.expect(t, 0, near+":9000", "calls")
			if _, got := container.dial(t, 0, "", near+":9001"); got != "near" {
				t.Errorf("a call to a host outside the mesh: got %s", got)
			}

			// The published port is served through Envoy, and only Envoy and unrelated local users reach the container.
			n.near.expect(t, 0, address+":8080", "envoy")
			n.near.expect(t, 0, inside+":80", "refused")
			if _, got := n.host.dial(t, envoys, "", "127.0.0.1:8080"); got != "container" {
				t.Errorf("Envoy calls the published port: got %s", got)
			}
			n.host.expect(t, api, inside+":80", "refused")
			n.host.expect(t, api, "127.0.0.1:8080", "refused")
			n.host.expect(t, nobody, inside+":80", "container")

			// Neither a host on a listed network that is no bridge nor a forged address gets the identity.
			n.near.expect(t, 0, "240.77.0.1:80", "refused")
			if err := n.near.ip("addr add 172.18.0.9/32 dev lo"); err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { n.near.ip("addr del 172.18.0.9/32 dev lo") })
			if err := n.host.ip("route add 172.18.0.9/32 via " + near); err != nil {
				t.Fatal(err)
			}
			t.Cleanup(func() { n.host.ip("route del 172.18.0.9/32") })
			if _, got := n.near.dial(t, 0, "172.18.0.9", "240.77.0.1:80"); got != "refused" {
				t.Errorf("a forged address reaches %s", got)
			}

			// A container that routes loopback addresses to the host does not reach them.
			container.as(0, func() { os.WriteFile("/proc/sys/net/ipv4/conf/all/route_localnet", []byte("1"), 0) })
			if container.connect(0, "127.0.0.1:6379", 200*time.Millisecond) == nil {
				t.Error("a container reaches the host's loopback address")
			}

			rules.Other = webRules().Other
			apply(t, table, rules)
			container.expect(t, 0, near+":9001", "other")
			apply(t, table, rules.WithoutEnvoy())
			for _, to := range []string{"240.77.0.1:80", near + ":9000", near + ":9001"} {
				container.expect(t, 0, to, "refused")
			}
			n.near.expect(t, 0, address+":8080", "refused")
			if err := table.Remove(rules.Workload); err != nil || localnet("br-shop") != "0" {
				t.Errorf("after the removal, route_localnet is %s (%v)", localnet("br-shop"), err)
			}
		})
	}
}
