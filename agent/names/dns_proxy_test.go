package names_test

import (
	"net"
	"net/netip"
	"strings"
	"sync"
	"testing"
	"time"

	"github.com/google/go-cmp/cmp"
	"github.com/miekg/dns"

	"github.com/ztmesh/ztmesh/agent/names"
)

var (
	loopback = netip.MustParseAddr("127.0.0.1")
	tsigKeys = map[string]string{"key.": "c2VjcmV0"}
)

// realRecords are the records of the name server that the clients choose.
var realRecords = []string{
	"www.corp.example. A 192.0.2.1",
	"db.corp.example. A 192.0.2.2",
	"db.corp.example. AAAA 2001:db8::2",
	"db.corp.example. TXT gold",
	"db.corp.example. HTTPS 1 . mandatory=ipv4hint alpn=h2 ipv4hint=192.0.2.2",
}

// nameServer starts a server for realRecords. It never responds to queries for silent.example, but reports them on
// the returned channel.
func nameServer(t *testing.T) (netip.AddrPort, <-chan struct{}) {
	t.Helper()
	ignored := make(chan struct{}, 1)
	handler := dns.HandlerFunc(func(w dns.ResponseWriter, query *dns.Msg) {
		q, response := query.Question[0], new(dns.Msg).SetRcode(query, dns.RcodeNameError)
		for _, text := range realRecords {
			if record, _ := dns.NewRR(text); record.Header().Name == q.Name {
				response.Rcode = dns.RcodeSuccess
				if q.Qtype == record.Header().Rrtype || q.Qtype == dns.TypeANY {
					response.Answer = append(response.Answer, record)
				}
			}
		}
		switch {
		case q.Name == "silent.example.":
			ignored <- struct{}{}
			return
		case q.Name == "large.example.":
			response.Rcode, response.Truncated = dns.RcodeSuccess, true
		case q.Qtype == dns.TypeAXFR:
			w.WriteMsg(response)
		case query.IsTsig() != nil && w.TsigStatus() == nil:
			response.Rcode = dns.RcodeSuccess
			response.SetTsig("key.", dns.HmacSHA256, 300, time.Now().Unix())
		}
		w.WriteMsg(response)
	})
	for {
		tcp, err := net.Listen("tcp", "127.0.0.1:0")
		if err != nil {
			t.Fatal(err)
		}
		t.Cleanup(func() { tcp.Close() })
		udp, err := net.ListenPacket("udp", tcp.Addr().String())
		if err != nil {
			continue
		}
		t.Cleanup(func() { udp.Close() })
		for _, s := range []*dns.Server{{Listener: tcp}, {PacketConn: udp}} {
			s.Handler, s.TsigSecret, s.MsgAcceptFunc = handler, tsigKeys, func(dns.Header) dns.MsgAcceptAction { return dns.MsgAccept }
			go s.ActivateAndServe()
		}
		return tcp.Addr().(*net.TCPAddr).AddrPort(), ignored
	}
}

// deadServer is an address on which nothing listens.
var deadServer = netip.AddrPortFrom(loopback, 1)

// runProxy runs p with the given names, as if all clients had chosen the server. The host's resolvers are
// 127.0.0.1 followed by the given others.
func runProxy(t *testing.T, p *names.Proxy, table string, server netip.AddrPort, others ...string) netip.AddrPort {
	t.Helper()
	p.Destination = func(string, netip.AddrPort, netip.AddrPort) netip.AddrPort { return server }
	p.Names = &names.Server{Upstream: func() (*dns.ClientConfig, error) {
		return &dns.ClientConfig{Servers: append([]string{loopback.String()}, others...), Search: []string{"corp.example"}}, nil
	}}
	if err := p.Names.SetHosts(table, netip.MustParseAddr("240.77.0.1")); err != nil {
		t.Fatal(err)
	}
	l, err := names.Listen(netip.AddrPortFrom(loopback, 0))
	if err != nil {
		t.Fatal(err)
	}
	var running sync.WaitGroup
	running.Go(func() { p.Serve(t.Context(), l) })
	t.Cleanup(running.Wait)
	return l.Addr()
}

func dial(t *testing.T, network string, at netip.AddrPort) *dns.Conn {
	t.Helper()
	c, err := net.Dial(network, at.String())
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { c.Close() })
	c.SetDeadline(time.Now().Add(time.Minute))
	return &dns.Conn{Conn: c, TsigSecret: tsigKeys}
}

// question returns the query for a text such as "orders A".
func question(text string) *dns.Msg {
	name, kind, _ := strings.Cut(text, " ")
	return new(dns.Msg).SetQuestion(name+".", dns.StringToType[kind])
}

// exchange returns the response code and the data of the answers.
func exchange(t *testing.T, c *dns.Conn, query *dns.Msg) string {
	t.Helper()
	if err := c.WriteMsg(query); err != nil {
		t.Fatal(err)
	}
	response, err := c.ReadMsg()
	if err != nil {
		t.Fatalf("%v: %v", query.Question, err)
	}
	got := dns.RcodeToString[response.Rcode]
	if response.Truncated {
		got += " truncated"
	}
	for _, record := range response.Answer {
		got += " " + strings.TrimPrefix(record.String(), record.Header().String())
	}
	return got
}

// expect sends all the queries on one socket for each network, and compares the responses.
func expect(t *testing.T, at netip.AddrPort, want map[string]string, networks ...string) {
	t.Helper()
	for _, network := range networks {
		c, got := dial(t, network, at), map[string]string{}
		for text := range want {
			got[text] = exchange(t, c, question(text))
		}
		if diff := cmp.Diff(want, got); diff != "" {
			t.Errorf("over %s (-want +got):\n%s", network, diff)
		}
	}
}

func TestProxyForWorkload(t *testing.T) {
	t.Parallel()
	server, _ := nameServer(t)
	expect(t, runProxy(t, &names.Proxy{}, hosts, server), map[string]string{
		"www.corp.example A":              "NOERROR 192.0.2.1",
		"other.example A":                 "NXDOMAIN",
		"large.example A":                 "NOERROR truncated",
		"ORDERS.shop.MESH A":              "NOERROR 240.77.0.2",
		"orders.shop.mesh.corp.example A": "NOERROR 240.77.0.2",
		"orders.shop.mesh TXT":            "NOERROR",
		"unknown.shop.mesh A":             "NOERROR 240.77.0.1",
		"2.0.77.240.in-addr.arpa PTR":     "NOERROR orders.shop.mesh.",
		"orders A":                        "NOERROR 240.77.0.2",
		"orders MX":                       "NOERROR",
		"db.corp.example A":               "NOERROR 240.77.128.3",
		"db.corp.example AAAA":            "NOERROR",
		"db.corp.example TXT":             `NOERROR "gold"`,
		"db.corp.example HTTPS":           `NOERROR 1 . alpn="h2"`,
		"db.corp.example ANY":             `NOERROR "gold" 1 . alpn="h2" 240.77.128.3`,
	}, "udp", "tcp")
}

func TestProxyWithoutServer(t *testing.T) {
	t.Parallel()
	server, _ := nameServer(t)
	refused := map[string]string{"www.corp.example A": "REFUSED", "orders A": "NOERROR 240.77.0.2"}
	expect(t, runProxy(t, &names.Proxy{Allow: func(netip.Addr) bool { return false }}, hosts, server), refused, "udp", "tcp")
	expect(t, runProxy(t, &names.Proxy{}, hosts, netip.AddrPort{}), refused, "udp", "tcp") // not redirected

	dead := runProxy(t, &names.Proxy{}, hosts, deadServer)
	expect(t, dead, map[string]string{"www.corp.example A": "SERVFAIL", "orders A": "NOERROR 240.77.0.2"}, "udp")
	c := dial(t, "tcp", dead)
	if got := exchange(t, c, question("orders A")); got != "NOERROR 240.77.0.2" {
		t.Errorf("orders over TCP: %s", got)
	}
	c.WriteMsg(question("www.corp.example A"))
	if response, err := c.ReadMsg(); err == nil || !strings.Contains(err.Error(), "reset") {
		t.Errorf("got %v, %v; want a connection reset", response, err)
	}
}

// TestProxyKeepsBytes checks messages that work only if they are forwarded unchanged.
func TestProxyKeepsBytes(t *testing.T) {
	t.Parallel()
	server, _ := nameServer(t)
	at := runProxy(t, &names.Proxy{}, hosts, server)
	for _, network := range []string{"udp", "tcp"} {
		for want, m := range map[string]*dns.Msg{"NOERROR": new(dns.Msg).SetUpdate("orders."), "NOERROR 192.0.2.2": question("db.corp.example A")} {
			if got := exchange(t, dial(t, network, at), m.SetTsig("key.", dns.HmacSHA256, 300, time.Now().Unix())); got != want {
				t.Errorf("signed %v over %s: got %s, want %s", m.Question, network, got, want)
			}
		}
	}
	c := dial(t, "tcp", at)
	c.WriteMsg(question("db.corp.example AXFR"))
	c.Conn.(*net.TCPConn).CloseWrite()
	for i := range 2 {
		if _, err := c.ReadMsg(); err != nil {
			t.Fatalf("message %d of the zone transfer: %v", i, err)
		}
	}
}

// TestProxyUnderLoad checks that unanswered queries get no response, and that they do not block other queries when
// they exceed the limit.
func TestProxyUnderLoad(t *testing.T) {
	t.Parallel()
	server, ignored := nameServer(t)
	c := dial(t, "udp", runProxy(t, &names.Proxy{}, hosts, server))
	for range 1100 {
		c.WriteMsg(question("silent.example A"))
		select {
		case <-ignored:
		case <-time.After(time.Minute):
			t.Fatal("a query was not forwarded")
		}
	}
	if got := exchange(t, c, question("www.corp.example A")); got != "NOERROR 192.0.2.1" {
		t.Errorf("the first response is %s", got)
	}
}

func TestProxyForHost(t *testing.T) {
	t.Parallel()
	server, _ := nameServer(t)
	host := func(complete bool, agents ...netip.AddrPort) *names.Proxy {
		return &names.Proxy{Host: &names.Host{
			OtherAgents: func() ([]netip.AddrPort, bool) { return agents, complete },
			Resolvers:   func() []netip.Addr { return []netip.Addr{loopback} },
		}}
	}
	other := runProxy(t, host(true), "240.77.0.8 db.bank.mesh db\n240.77.0.9 pay.bank.mesh pay.corp.example\n240.77.0.2 orders.shop.mesh orders.shop\n", netip.AddrPort{})
	expect(t, runProxy(t, host(true, other), hosts, server), map[string]string{
		"orders.shop.mesh A":    "NOERROR 240.77.0.2",
		"pay.bank.mesh A":       "NOERROR 240.77.0.9",
		"unknown.shop.mesh A":   "NOERROR 240.77.0.1",
		"db.corp.example A":     "NOERROR 192.0.2.2",
		"db.corp.example AAAA":  "NOERROR 2001:db8::2",
		"pay.corp.example A":    "NOERROR 240.77.0.9",
		"pay.corp.example AAAA": "NOERROR",
		"orders.shop A":         "NOERROR 240.77.0.2",
		"db A":                  "NXDOMAIN", // ambiguous
		"other.example A":       "NXDOMAIN",
	}, "udp", "tcp")
	for _, p := range []*names.Proxy{host(false), host(true, deadServer)} {
		expect(t, runProxy(t, p, hosts, server), map[string]string{"orders.shop.mesh A": "NOERROR 240.77.0.2", "pay.bank.mesh A": "SERVFAIL"}, "udp")
	}
	expect(t, runProxy(t, host(true), hosts, deadServer), map[string]string{"db.corp.example A": "NOERROR 240.77.128.3"}, "udp")
	expect(t, runProxy(t, host(true), hosts, deadServer, "127.0.0.2"), map[string]string{"db.corp.example A": "SERVFAIL"}, "udp")
}
