//go:build system && linux

package intercept

import (
	"errors"
	"net"
	"net/netip"
	"os"
	"slices"
	"strings"
	"sync/atomic"
	"testing"
	"time"

	"golang.org/x/sys/unix"

	"github.com/ztmesh/ztmesh/identity/names"
)

// countAccepts starts a server, and returns the number of connections that it has accepted.
func (h *host) countAccepts(t *testing.T, address string) *atomic.Int32 {
	t.Helper()
	var l net.Listener
	h.must(t, 0, func() (err error) {
		l, err = net.Listen("tcp", address)
		return err
	})
	t.Cleanup(func() { l.Close() })
	accepted := new(atomic.Int32)
	go func() {
		for c, err := l.Accept(); err == nil; c, err = l.Accept() {
			accepted.Add(1)
			c.Close()
		}
	}()
	return accepted
}

// expectNoHandshakes checks that no client has left an incomplete handshake on the host.
func (h *host) expectNoHandshakes(t *testing.T) {
	t.Helper()
	h.must(t, 0, func() error { return run("", "sh", "-c", "! ss -Htn state syn-recv | grep .") })
}

func TestProbes(t *testing.T) {
	n := setUp(t)
	n.host.serve(t, "127.0.0.12:15003", "proxy")
	n.host.serve(t, "[::1]:15003", "proxy")
	accepted := n.near.countAccepts(t, ":9100")
	n.near.must(t, 0, func() error {
		return run("table inet firewall { chain in { type filter hook input priority 0; tcp dport 9102 drop; "+
			"tcp dport 9103 reject with icmpx host-unreachable; }; }", "nft", "-f", "-")
	})
	nft(t, "table inet firewall { chain in { type filter hook input priority 0; ct state invalid drop; }; "+
		"chain out { type filter hook output priority 0; ct state invalid drop; }; }")
	t.Cleanup(func() {
		nft(t, "delete table inet firewall")
		n.near.must(t, 0, func() error { return run("", "nft", "delete table inet firewall") })
	})
	rules := externalRules()
	rules.Other, rules.Other6, rules.Probes = rules.External.Target, 15003, &Probes{SkippedPorts: []uint16{9104}}
	rules.Probes.SkippedRanges = names.PortSet{{First: 9090, Last: 9099}, {First: 9110, Last: 9120}}
	table := open(t, rules)
	neighbors := Rules{Workload: "shop/api", Users: []uint32{api}, Other: netip.MustParseAddrPort("127.0.0.13:15003"), Probes: &Probes{}}
	open(t, neighbors)

	for _, server := range []string{near, "[" + near6 + "]"} {
		open := map[string]conn{"after a probe": n.host.expect(t, web, server+":9100", "proxy"), "the next": n.host.expect(t, web, server+":9100", "proxy")}
		n.near.expectNoHandshakes(t)
		alive(t, "probed", open)
		n.host.expect(t, web, server+":9101", "refused")
		for port, want := range map[string]error{":9102": os.ErrDeadlineExceeded, ":9103": unix.EHOSTUNREACH} {
			d := net.Dialer{Timeout: time.Minute}
			if port == ":9102" {
				d.Timeout = 100 * time.Millisecond
			}
			var err error
			if n.host.as(web, func() { _, err = d.Dial("tcp", server+port) }); err == nil || !errors.Is(err, want) && !strings.Contains(err.Error(), want.Error()) {
				t.Errorf("connect to %s%s: got %v, want %v", server, port, err, want)
			}
		}
		for _, unprobed := range []string{":9000", ":9002", ":9099", ":9104", ":9110"} { // nothing listens on these ports
			n.host.expect(t, web, server+unprobed, "proxy")
		}
		until(t, "the rules list the dead destination", func() bool {
			n.host.expect(t, web, server+":9101", "refused")
			return slices.Contains(table.Unanswered(), netip.MustParseAddrPort(server+":9101"))
		})
	}
	if slices.Contains(table.Unanswered(), netip.MustParseAddrPort(near+":9100")) || accepted.Load() > 0 {
		t.Errorf("the server has accepted %d probes, and these destinations count as dead: %v", accepted.Load(), table.Unanswered())
	}

	// Another user's connection may have the ports of a probe that timed out.
	d := net.Dialer{Timeout: 100 * time.Millisecond, LocalAddr: &net.TCPAddr{Port: 9200}}
	n.host.as(web, func() { d.Dial("tcp", near+":9102") })
	n.near.must(t, 0, func() error { return run("", "nft", "flush table inet firewall") })
	n.near.countAccepts(t, ":9102")
	d.Timeout = time.Minute
	n.host.must(t, nobody, func() error {
		c, err := d.Dial("tcp", near+":9102")
		if err == nil {
			c.Close()
		}
		return err
	})

	// Other programs' rules treat a probe like any connection.
	nft(t, "table inet firewall { chain calls { type nat hook output priority -100; tcp dport 9105 dnat to :9100; }; "+
		"chain out { tcp dport 9106 drop; }; }")
	n.host.expect(t, web, near+":9105", "proxy")
	n.host.as(web, func() {
		if _, err := net.DialTimeout("tcp", near+":9106", 1200*time.Millisecond); !os.IsTimeout(err) { // after a retransmission
			t.Errorf("connect to a port that the host's firewall drops: got %v, want a timeout", err)
		}
	})

	// A pending probe becomes no direct connection if the table is replaced.
	refusing := rules
	refusing.Probes = nil
	for port, next := range map[string]struct {
		rules Rules
		want  string
	}{"9107": {rules, "proxy"}, "9108": {refusing, "refused"}} {
		apply(t, table, rules)
		n.near.serve(t, ":"+port, "near")
		n.near.must(t, 0, func() error { return run("", "nft", "add rule inet firewall in tcp dport "+port+" drop") })
		client, got := newHost(false), make(chan string)
		go func() {
			_, name := client.dial(t, web, "", near+":"+port)
			got <- name
		}()
		until(t, "the probe has left", func() bool { return slices.Contains(table.Unanswered(), netip.MustParseAddrPort(near+":"+port)) })
		apply(t, table, next.rules)
		n.near.must(t, 0, func() error { return run("", "nft", "flush table inet firewall") })
		if name := <-got; name != next.want {
			t.Errorf("a probe to port %s: got %s, want %s", port, name, next.want)
		}
	}

	apply(t, table, rules.WithoutEnvoy())
	n.host.expect(t, web, near+":9100", "refused")
}

func TestPodProbes(t *testing.T) {
	pod, outside := newPod(t)
	pod.serve(t, ":15006", "proxy")
	accepted := outside.countAccepts(t, ":9100")
	pod.must(t, envoys, func() error { return PodEgress{IPv6: true}.Announce(PodEgress{}) })
	for _, server := range []string{near, "[" + near6 + "]"} {
		probed := endpointList(server+":9100", server+":9101")
		pod.must(t, envoys, func() error { return ProbeFromPod(probed, true) })
		pod.expect(t, web, server+":9100", "proxy")
		pod.expect(t, web, server+":9101", "refused")
		pod.expect(t, web, server+":9102", "proxy")
		pod.must(t, envoys, func() error { return ProbeFromPod(probed, false) })
		pod.expect(t, web, server+":9101", "proxy")
	}
	if outside.expectNoHandshakes(t); accepted.Load() > 0 {
		t.Error("the server has accepted a probe")
	}
}

func TestPassedUDP(t *testing.T) {
	n := setUp(t)
	for _, port := range []string{":53", ":123", ":8125"} {
		n.near.echoUDP(t, 0, port)
	}
	n.host.echoUDP(t, web, ":7000")
	rules := webRules()
	rules.Resolver, rules.Resolver6, rules.RecordsUDP = netip.AddrPort{}, 0, true
	table := open(t, rules)
	n.host.expectUDP(t, web, true, near+":53", address+":7000")
	n.host.expectUDP(t, nobody, true, near+":123")
	n.near.expectUDP(t, 0, true, address+":7000")
	statsd := []string{near + ":8125", "[" + near6 + "]:8125"}
	n.host.expectUDP(t, web, true, statsd...)
	apply(t, table, rules) // the new table has empty sets
	if got := table.PassedUDP(); !slices.Equal(got, endpointList(statsd...)) {
		t.Errorf("got %v, want %v", got, statsd)
	}
}
