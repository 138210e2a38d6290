package xds_test

import (
	"fmt"
	"net"
	"strings"
	"testing"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/zttest/xdstest"
	"github.com/ztmesh/ztmesh/xds"
)

// TestForwardedFor checks the client address that a real gateway takes from X-Forwarded-For, and that the address of the
// load balancer, 127.0.0.1, never replaces it.
func TestForwardedFor(t *testing.T) {
	t.Parallel()
	const unknown = "unknown"
	hosts := map[uint32]string{xdstest.BalancedPort: "balanced.corp.example", xdstest.ProxiedPort: "proxied.corp.example", xdstest.PlainPort: "balanced.corp.example"}
	p, conf := newPKI(t), xdstest.PublicConfig()
	in := conf.Gateway.Ingress
	// The ports have one, two and eight trusted hops, and the last one accepts plain HTTP.
	in.Ports[1] = xds.PublicPort{Port: xdstest.ProxiedPort, TrustedHops: 2}
	in.Ports = append(in.Ports, xds.PublicPort{Port: xdstest.PlainPort, TrustedHops: 8, Plain: true})
	plain := xdstest.PublicHosts(xdstest.PlainPort, hosts[xdstest.PlainPort])
	plain[0].Plain = true
	in.Sites = append(in.Sites, xds.Site{Route: "wiki/plain", Hosts: plain, Rules: in.Sites[4].Rules})
	in.Sites[4].Rules = append([]xds.SiteRule{{Paths: xdstest.Patterns("/own"), Backends: in.Sites[4].Rules[0].Backends, RequestsPerMinute: 1}}, in.Sites[4].Rules...)
	m := newPublicMesh(t, p, newControl(t, p), conf)

	send := func(port uint32, path string, lines ...string) answer {
		headers := []string{"X-Real-IP", "192.0.2.66", "X-Envoy-External-Address", "192.0.2.66", "X_Forwarded_For", "192.0.2.66"}
		for _, line := range lines {
			headers = append(headers, "X-Forwarded-For", line)
		}
		if port != xdstest.PlainPort {
			return m.sendTo(port, "", "", publicRequest("GET", hosts[port], path, headers...))
		}
		c, err := net.DialTimeout("tcp", m.address(port), patience)
		check(t, err)
		defer c.Close()
		return exchange(c, publicRequest("GET", hosts[port], path, headers...))
	}
	// each sends an entry to every port, with a forged entry before it and the entries of the inner load balancers after it.
	each := func(entry string, do func(name string, a answer)) {
		for port, hops := range map[uint32]int{xdstest.BalancedPort: 1, xdstest.ProxiedPort: 2, xdstest.PlainPort: 8} {
			inner := strings.Repeat(", 127.0.0.9:80", hops-1)
			do(fmt.Sprintf("%q alone at %d hops", entry, hops), send(port, "/", entry+inner))
			do(fmt.Sprintf("%q in a list at %d hops", entry, hops), send(port, "/", "\xff, 192.0.2.66,"+entry+inner))
			if entry != "" { // Envoy drops an empty line
				do(fmt.Sprintf("%q in a second line at %d hops", entry, hops), send(port, "/", "192.0.2.66", entry+inner))
			}
		}
	}
	entries := map[string]string{
		"192.0.2.7": "192.0.2.7", "192.0.2.7:51234": "192.0.2.7", "\t192.0.2.7:1 ": "192.0.2.7", "203.0.113.7:51234": "203.0.113.7",
		"2001:db8::7": "2001:db8::7", "[2001:db8::7]": "2001:db8::7", "[2001:DB8::7]:443": "2001:db8::7", "[2001:db9::7]:443": "2001:db9::7",
		"[::ffff:192.0.2.7]:443": "::ffff:192.0.2.7",
	}
	for _, entry := range []string{
		"", unknown, "_hidden", "0.0.0.0", "192.0.2", "192.0.2.256", "192.0.2.7:", "192.0.2.7:http", "192.0.2.7:1:2", "192.0.2.7/32", "x192.0.2.7", "x 192.0.2.7",
		`"192.0.2.7"`, "[192.0.2.7]", "[2001:db8::7", "[2001:db8::7]443", "2001:db8::7:51234", "2001:db8:::7", "fe80::1%lo", "\xff192.0.2.7",
	} {
		entries[entry] = unknown
	}
	for entry, want := range entries {
		each(entry, func(name string, a answer) {
			got := fmt.Sprintln(a.status, a.receivedHeader("x-real-ip"), a.receivedHeader("x-forwarded-for"), a.receivedHeader("x-envoy-external-address"))
			if want := fmt.Sprintln(200, want, strings.Replace(want, unknown, "0.0.0.0", 1)+","+m.in.Address, ""); got != want {
				t.Errorf("%s: got status and headers %q, want %q", name, got, want)
			}
		})
	}

	t.Run("other consumers", func(t *testing.T) {
		send(xdstest.BalancedPort, "/.ztmesh/whoami", "192.0.2.7:1").expect(t, 200, ">"+logintoken.ClientHeader, "192.0.2.7")
		// Neither a new port nor a new invalid entry gives a client a new bucket.
		for _, format := range []string{"192.0.2.7:%d", "[2001:db8::7]:%d", "invalid%d"} {
			send(xdstest.BalancedPort, "/own", fmt.Sprintf(format, 1)).expect(t, 200)
			n := 1
			m.until(func() bool { n++; return send(xdstest.BalancedPort, "/own", fmt.Sprintf(format, n)).status == 429 })
		}
	})

	for _, tt := range []struct {
		ranges  []string
		allowed func(client string) bool
	}{
		{[]string{"0.0.0.0/0", "::/0"}, func(client string) bool { return client != unknown }},
		{[]string{"127.0.0.0/8", "192.0.2.0/24", "2001:db8::/32"}, func(client string) bool {
			return strings.Contains(client, "192.0.2.") || strings.HasPrefix(client, "2001:db8:")
		}},
	} {
		m.wiki.conf.Inbound[0].Rules[0].Clients = tt.ranges
		m.wiki.apply(m.wiki.build(m.wiki.conf).All()...)
		m.until(func() bool {
			return send(xdstest.BalancedPort, "/").status != 200 && (send(xdstest.BalancedPort, "/", "203.0.113.7").status == 200) == tt.allowed("203.0.113.7")
		})
		for entry, client := range entries {
			each(entry, func(name string, a answer) {
				if want := tt.allowed(client); want && a.status != 200 || !want && a.status != 401 && a.status != 403 {
					t.Errorf("%s with the ranges %v: got status %d, want allowed = %t", name, tt.ranges, a.status, want)
				}
			})
		}
		for _, port := range []uint32{xdstest.ProxiedPort, xdstest.PlainPort} {
			if a := send(port, "/", "192.0.2.7"); a.status != 401 && a.status != 403 {
				t.Errorf("too few entries on port %d with the ranges %v: got status %d, want a denial", port, tt.ranges, a.status)
			}
		}
	}

	// A connection from before the port trusted a hop gets the new routes while it drains.
	open, err := m.connect(xdstest.HTTPSPort, xdstest.BlogHost, "")
	check(t, err)
	request := publicRequest("GET", xdstest.BlogHost, "/", "X-Forwarded-For", "192.0.2.7")
	exchange(open, request).expect(t, 200, ">X-Real-Ip", "127.0.0.1")
	in.Ports[0].TrustedHops = 1
	m.update()
	m.until(func() bool {
		return m.sendTo(xdstest.HTTPSPort, xdstest.BlogHost, "", request).receivedHeader("x-real-ip") == "192.0.2.7" &&
			m.send("GET", xdstest.BlogHost, "/").status != 200
	})
	if a := exchange(open, request); a.status != 401 && a.status != 403 {
		t.Errorf("a draining connection from an allowed range: got status %d, want a denial", a.status)
	}

	check(t, m.Stop(patience)) // stopping Envoy flushes its access log
	for _, client := range []string{"203.0.113.7", "2001:db9::7", "0.0.0.0"} {
		if !strings.Contains(m.Log(), `"client":"`+client+`"`) {
			t.Errorf("the access log lacks the client %s", client)
		}
	}
}
