//go:build system && linux

package intercept

import (
	"fmt"
	"net"
	"os/exec"
	"regexp"
	"slices"
	"strings"
	"testing"

	"golang.org/x/sys/unix"
)

// withoutHostAddresses removes the elements of hostSet from a listing, because the text form of the rules has only the loopback ranges.
func withoutHostAddresses(listing string) string {
	return regexp.MustCompile(`(set host_\w+ \{[^{}]*?)\t\telements = \{[^}]*\}\n`).ReplaceAllString(listing, "$1")
}

// eachKindOfTable runs a test for a workload's table and for a pod's table. Nothing maintains the table once load has returned.
// Both redirect port 8080 to a server named envoy, and a container behind the host also serves that port.
func eachKindOfTable(t *testing.T, test func(t *testing.T, h, outside *host, load func())) {
	for _, kind := range []string{"host", "pod"} {
		t.Run(kind, func(t *testing.T) {
			t.Parallel()
			h, outside := newLink(t)
			addContainer(t, h, outside).serve(t, ":8080", "container")
			h.serve(t, ":8080", "application")
			h.serve(t, ":21080", "envoy")
			h.ips(t, "route del default", "route del default via "+near6, "route add 10.99.0.0/16 dev br-shop", "route add fd99::/64 dev br-shop")
			outside.ips(t, "route add 10.99.0.0/16 via "+address, "route add fd99::/64 via "+address6)
			test(t, h, outside, func() {
				if kind == "host" {
					h.start(t, webRules()).Close()
					return
				}
				h.must(t, 0, func() error { return Pod{Sidecar: envoys, Outbound: 15006, Inbound: 21080, Open: 15020}.load("") })
			})
		})
	}
}

func (h *host) ips(t *testing.T, commands ...string) {
	t.Helper()
	for _, command := range commands {
		if err := h.ip(command); err != nil {
			t.Fatal(err)
		}
	}
}

// expectPromptly is like expect, but also fails if the client has had to retransmit its SYN.
func (h *host) expectPromptly(t *testing.T, to, want string) {
	t.Helper()
	if c := h.expect(t, 0, to, want); c.Conn != nil {
		raw, _ := c.Conn.(*net.TCPConn).SyscallConn()
		raw.Control(func(fd uintptr) {
			if info, err := unix.GetsockoptTCPInfo(int(fd), unix.IPPROTO_TCP, unix.TCP_INFO); err != nil || info.Total_retrans > 0 {
				t.Errorf("the call to %s needed a retransmission (%v)", to, err)
			}
		})
	}
}

// resolveNeighbors makes a first call to the container, which can take longer than a retransmission.
func (h *host) resolveNeighbors(t *testing.T) {
	t.Helper()
	h.expect(t, 0, "172.18.0.2:8080", "container")
	h.expect(t, 0, "[fd18::2]:8080", "container")
}

// publishedPort has rules like those with which Docker publishes the container's port 8080.
const publishedPort = `table inet docker { chain in {
	type nat hook prerouting priority -100
	tcp dport 8080 dnat ip to 172.18.0.2; tcp dport 8080 dnat ip6 to fd18::2; }; }`

const redirectedPort = "table inet other { chain in { type nat hook prerouting priority -100; tcp dport 8080 redirect to :7000; }; }"

// tableOf returns the name of the table in a test of eachKindOfTable.
func tableOf(t *testing.T) string {
	if strings.HasSuffix(t.Name(), "pod") {
		return prefix + podTable
	}
	return prefix + "shop/web"
}

// TestListedAddresses checks that a served port is protected at every local address and range, whatever other NAT rules exist.
func TestListedAddresses(t *testing.T) {
	for name, others := range map[string]string{"alone": "", "published by Docker": publishedPort, "redirected": redirectedPort} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			eachKindOfTable(t, func(t *testing.T, h, outside *host, load func()) {
				outside.resolveNeighbors(t)
				h.nft(t, others)
				h.ips(t, "route add local 10.99.0.255 dev lo", "route add local 10.99.1.0/24 dev lo", "addr add 10.99.1.0/32 dev eth0",
					"addr add 10.99.1.9/32 dev eth0", "route add local fd99::1:0/112 dev lo", "route add local ffff::/16 dev lo")
				load()
				for _, to := range []string{address, "[" + address6 + "]", "10.99.0.255", "10.99.1.0", "10.99.1.255", "[fd99::1:7]", "[fd99::1:ffff]"} {
					outside.expectPromptly(t, to+":8080", "envoy")
				}
				h.as(0, func() {
					if learned := slices.Concat(elements(tableOf(t), gainedSet), elements(tableOf(t), gainedSet+"6")); len(learned) > 0 {
						t.Errorf("the rules have learned the listed addresses %v", learned)
					}
				})
			})
		})
	}
}

// TestLateAddresses checks that a served port is protected at addresses that no agent has seen.
func TestLateAddresses(t *testing.T) {
	t.Parallel()
	eachKindOfTable(t, func(t *testing.T, h, outside *host, load func()) {
		outside.resolveNeighbors(t)
		load()
		h.ips(t, "addr add 10.99.0.1/32 dev eth0", "addr add fd99::1/128 dev eth0 nodad", "route add local 10.99.1.0/24 dev lo",
			"link add second type bridge", "addr add 10.99.0.2/32 dev second")
		h.expect(t, envoys, "10.99.0.2:8080", "envoy")
		for _, to := range []string{"10.99.0.1", "[fd99::1]", "10.99.1.7", "10.99.0.2"} {
			outside.expect(t, 0, to+":8080", "envoy")
			outside.expectPromptly(t, to+":8080", "envoy")
		}
	})
}

// TestLateAddressExpires checks that connections keep a learned address in its set only while the host has that address.
func TestLateAddressExpires(t *testing.T) {
	t.Parallel()
	eachKindOfTable(t, func(t *testing.T, h, outside *host, load func()) {
		expireIn := func(left string) {
			h.nft(t, fmt.Sprintf("flush set inet %s %s; add element inet %[1]s %[2]s { 172.18.0.2 expires %s }", tableOf(t), gainedSet, left))
		}
		load()
		h.ips(t, "addr add 172.18.0.2/32 dev lo")
		expireIn("59s")
		outside.expect(t, 0, "172.18.0.2:8080", "envoy")
		h.as(0, func() {
			if out, err := exec.Command("nft", "list", "set", "inet", tableOf(t), gainedSet).CombinedOutput(); !regexp.MustCompile(`expires \dm\b|expires \dm\d`).Match(out) {
				t.Errorf("a connection has not renewed the address (%v):\n%s", err, out)
			}
		})
		h.ips(t, "addr del 172.18.0.2/32 dev lo")
		expireIn("1s")
		outside.await(t, 0, "172.18.0.2:8080", "container")
	})
}

// TestTooManyLateAddresses checks that the rules refuse the connections to an address that they have no room to learn.
func TestTooManyLateAddresses(t *testing.T) {
	t.Parallel()
	eachKindOfTable(t, func(t *testing.T, h, outside *host, load func()) {
		load()
		full := set{name: gainedSet}
		for i := range uint16(dynamicSize) {
			full.elements = append(full.elements, element{key: join([]byte{10, 98}, port(i))})
		}
		h.must(t, 0, func() error {
			return openEmpty(t).commit(full.elementMessages(tableOf(t), unix.NFT_MSG_NEWSETELEM, unix.NLM_F_CREATE))
		})
		h.ips(t, "addr add 10.99.0.1/32 dev eth0")
		outside.expect(t, 0, "10.99.0.1:8080", "refused")
		outside.expect(t, 0, address+":8080", "envoy")
	})
}

// TestPublishedPortOnLateAddress checks the port of an intercepted container at an address that no agent has seen.
func TestPublishedPortOnLateAddress(t *testing.T) {
	t.Parallel()
	h, outside := newLink(t)
	addContainer(t, h, outside).serve(t, ":8080", "container")
	h.serve(t, ":21080", "envoy")
	h.nft(t, publishedPort)
	rules := webRules()
	rules.Containers = &Containers{Interfaces: []string{"br-shop"}}
	h.start(t, rules).Close()
	h.ips(t, "addr add 10.77.0.9/32 dev eth0", "addr add fd77::9/128 dev eth0 nodad")
	for _, want := range []string{"refused", "envoy"} {
		outside.expect(t, 0, "10.77.0.9:8080", want)
		outside.expect(t, 0, "[fd77::9]:8080", want)
		h.start(t, rules).Close()
	}

	// A NAT chain that precedes the table's chain decides where the connections to a listed address go.
	h.nft(t, "flush table inet docker\n"+strings.NewReplacer("docker", "early", "-100", "-110").Replace(publishedPort))
	for _, to := range []string{"10.77.0.9:8080", "[fd77::9]:8080"} {
		if _, got := outside.dial(t, 0, "", to); got != "container" {
			t.Errorf("a call to %s: got %s, want container", to, got)
		}
	}
}

// TestRulesAtBoot checks that no other program's NAT rule opens a served port if the rules were loaded before the host had its address.
func TestRulesAtBoot(t *testing.T) {
	for name, others := range map[string]string{"published by Docker": publishedPort, "redirected": redirectedPort} {
		t.Run(name, func(t *testing.T) {
			t.Parallel()
			h, outside := newLink(t)
			addContainer(t, h, outside).serve(t, ":8080", "container")
			h.serve(t, ":7000", "application")
			h.serve(t, ":21080", "envoy")
			rules := webRules().WithoutEnvoy()
			rules.AtBoot = true
			h.start(t, rules).Close()
			h.ips(t, "addr add 10.77.0.9/32 dev eth0", "addr add fd77::9/128 dev eth0 nodad")
			outside.resolveNeighbors(t) // the host still routes connections to this port
			h.nft(t, others)
			for _, want := range []string{"refused", "envoy"} {
				outside.expect(t, 0, "10.77.0.9:8080", want)
				outside.expect(t, 0, "[fd77::9]:8080", want)
				h.start(t, webRules()).Close()
			}
		})
	}
}

// TestForwardedTraffic checks that the rules leave the connections to other hosts alone, even if these have a served port.
func TestForwardedTraffic(t *testing.T) {
	t.Parallel()
	eachKindOfTable(t, func(t *testing.T, h, outside *host, load func()) {
		h.nft(t, `table inet balancer { chain in {
			type nat hook prerouting priority -100
			ip daddr 10.99.0.10 dnat ip to 172.18.0.2; ip6 daddr fd99::10 dnat ip6 to fd18::2; }; }`)
		outside.resolveNeighbors(t)
		h.ips(t, "route del 10.99.0.0/16", "route del fd99::/64", // the translated addresses have no route
			"route add local default dev lo table 100", "route add local ::/0 dev lo table 100", // a transparent proxy has these routes
			"route add local 172.18.0.0/31 dev lo", "route add local 172.18.0.3 dev lo") // the container is between these
		load()
		outside.expectPromptly(t, "172.18.0.2:8080", "container")
		outside.expectPromptly(t, "[fd18::2]:8080", "container")
		for _, to := range slices.Repeat([]string{"10.99.0.10:8080", "[fd99::10]:8080"}, 2) {
			if _, got := outside.dial(t, 0, "", to); got != "container" {
				t.Errorf("a call to %s: got %s, want container", to, got)
			}
		}
	})
}

// TestTranslatedAddressStaysOutside checks that a container's calls go to Envoy after another program has translated their address.
func TestTranslatedAddressStaysOutside(t *testing.T) {
	t.Parallel()
	h, outside := newLink(t)
	container := addContainer(t, h, outside)
	h.serve(t, "127.0.0.12:15003", "proxy")
	outside.serve(t, ":8080", "outside")
	h.ips(t, "route del default")
	outside.ips(t, "route add 10.99.0.0/16 via "+address)
	h.nft(t, `table ip balancer {
		chain in { type nat hook prerouting priority -100; ip daddr 10.99.0.10 dnat to `+near+`; }
		chain out { type nat hook postrouting priority 100; ip daddr `+near+` masquerade; }; }`)
	rules := refusingRules()
	rules.Containers = &Containers{Interfaces: []string{"br-shop"}}
	h.start(t, rules)
	if _, got := outside.dial(t, 0, "", "10.99.0.10:8080"); got != "outside" {
		t.Errorf("another host's call: got %s, want outside", got)
	}
	container.expect(t, 0, "10.99.0.10:8080", "proxy")
}

// TestAddressUpdates checks that a running agent keeps the sets current without replacing its table.
func TestAddressUpdates(t *testing.T) {
	n := setUp(t)
	table := open(t, webRules())
	watch(t, table)
	version := table.State().Version
	for _, test := range []struct{ command, set, address string }{
		{"addr %s 10.77.0.9/32 dev near", hostSet, "10.77.0.9"},
		{"addr %s fd77::9/128 dev lo", hostSet + "6", "fd77::9"},
		{"route %s local 10.77.0.2 dev lo", hostSet, "10.77.0.2"},
		{"route %s local 10.77.0.0/30 dev lo", hostSet, "10.77.0.3"}, // contains the host's address
		{"route %s local 10.78.0.0/24 dev lo", hostSet, "10.78.0.255"},
		{"route %s local fd99::/64 dev lo", hostSet + "6", "fd99::7"},
	} {
		has := func(set, address string) bool {
			return run("", "nft", "get", "element", "inet", prefix+"shop/web", set, "{ "+address+" }") == nil
		}
		for _, verb := range []string{"add", "del"} {
			n.host.ips(t, fmt.Sprintf(test.command, verb))
			until(t, fmt.Sprintf("the set shows "+test.command, verb), func() bool { return has(test.set, test.address) == (verb == "add") })
			if !has(hostSet, address) {
				t.Errorf("the set lacks the host's address after "+test.command, verb)
			}
		}
	}
	if table.State().Version != version {
		t.Error("the table was replaced")
	}
}

// TestMovedAddress checks that an agent forgets a learned address as soon as the host loses it, as in a failover.
func TestMovedAddress(t *testing.T) {
	t.Parallel()
	h, outside := newLink(t)
	addContainer(t, h, outside).serve(t, ":8080", "container")
	h.serve(t, ":21080", "envoy")
	table := h.start(t, webRules())
	for _, test := range []struct{ verb, want string }{{"add", "envoy"}, {"del", "container"}} {
		h.ips(t, "addr "+test.verb+" 172.18.0.2/32 dev lo")
		if test.verb == "add" { // the call precedes the agent's update
			outside.expect(t, 0, "172.18.0.2:8080", test.want)
		}
		h.must(t, 0, table.repair)
		outside.expect(t, 0, "172.18.0.2:8080", test.want)
	}
}

// TestOutdatedAddressSet checks the repair of a table that was restored from a ruleset with an earlier address.
func TestOutdatedAddressSet(t *testing.T) {
	t.Parallel()
	h, outside := newLink(t)
	addContainer(t, h, outside).serve(t, ":8080", "container")
	h.serve(t, ":21080", "envoy")
	h.nft(t, publishedPort)
	h.ips(t, "addr add 10.77.0.9/32 dev eth0")
	table := h.start(t, webRules())
	h.nft(t, fmt.Sprintf("delete element inet %s %s { 10.77.0.9 }\nadd element inet %[1]s %[2]s { 10.77.0.8 }", tableOf(t), hostSet))
	h.must(t, 0, table.repair)
	outside.expect(t, 0, "10.77.0.9:8080", "envoy")
}

// TestVirtualAddressOfServedPort checks that a workload's table does not take a neighbor's call to a virtual address, whose route
// leads to lo, for a call to this host.
func TestVirtualAddressOfServedPort(t *testing.T) {
	h, _ := newLink(t)
	h.serve(t, "127.0.0.12:15001", "calls-of-web")
	h.serve(t, ":29090", "envoy-of-api")
	caller := webRules()
	caller.Isolation = &Isolation{Users: caller.Users}
	callee := Rules{Workload: "shop/api", Virtual: caller.Virtual, Served: map[uint16]uint16{9090: 29090}, Isolation: &Isolation{}}
	h.start(t, caller).Close()
	for _, last := range []Rules{callee, caller} {
		h.start(t, last).Close()
		if _, got := h.dial(t, web, address, "240.77.0.1:9090"); got != "calls-of-web" {
			t.Errorf("after loading %s: got %s, want calls-of-web", last.Workload, got)
		}
	}
}

// TestRoutedContainerNetwork checks that a source behind a container does not count as forged.
func TestRoutedContainerNetwork(t *testing.T) {
	h, outside := newLink(t)
	container := addContainer(t, h, outside)
	container.ips(t, "addr add 10.98.0.2/32 dev port")
	h.ips(t, "route add 10.98.0.0/24 via 172.18.0.2")
	h.serve(t, ":7000", "host")
	rules := refusingRules()
	rules.Containers = &Containers{Interfaces: []string{"br-shop"}}
	h.start(t, rules)
	for from, to := range map[string]string{"10.98.0.2": "172.18.0.1:7000", "172.18.0.2": address + ":7000", "fd18::2": "[fd18::1]:7000"} {
		if _, got := container.dial(t, 0, from, to); got != "host" {
			t.Errorf("%s calls %s: got %s, want host", from, to, got)
		}
	}
}
