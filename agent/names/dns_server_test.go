package names_test

import (
	"context"
	"fmt"
	"net/netip"
	"strings"
	"testing"
	"time"

	"github.com/miekg/dns"

	"github.com/ztmesh/ztmesh/agent/names"
)

const hosts = `240.77.0.2 orders.shop.mesh orders.shop orders
240.77.128.3 db.shop.mesh db.shop db db.corp.example
`

// listen runs a DNS server until the test ends.
func listen(t testing.TB, s *names.Server) netip.AddrPort {
	t.Helper()
	l, err := names.Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	if err != nil {
		t.Fatal(err)
	}
	done := make(chan error, 1)
	go func() { done <- s.Serve(t.Context(), l) }()
	t.Cleanup(func() {
		if err := <-done; err != nil {
			t.Error(err)
		}
	})
	return l.Addr()
}

// serve starts a server for the names in hosts and returns its address. A second server, which resolves only
// www.corp.example, acts as the host's name server.
func serve(t testing.TB) (address string) {
	own := &names.Server{Upstream: func() (*dns.ClientConfig, error) { return &dns.ClientConfig{}, nil }}
	if err := own.SetHosts("192.0.2.1 www.corp.example\n", netip.Addr{}); err != nil {
		t.Fatal(err)
	}
	at := listen(t, own)
	s := &names.Server{Upstream: func() (*dns.ClientConfig, error) {
		return &dns.ClientConfig{Servers: []string{at.Addr().String()}, Port: fmt.Sprint(at.Port()), Search: []string{"corp.example"}}, nil
	}}
	if err := s.SetHosts(hosts, netip.MustParseAddr("240.77.0.1")); err != nil {
		t.Fatal(err)
	}
	return listen(t, s).String()
}

func TestAnswers(t *testing.T) {
	t.Parallel()
	address := serve(t)
	for _, tt := range []struct {
		name   string
		kind   uint16
		status int
		want   string
	}{
		{"orders.shop.mesh.", dns.TypeA, dns.RcodeSuccess, "240.77.0.2"},
		{"ORDERS.shop.mesh.", dns.TypeA, dns.RcodeSuccess, "240.77.0.2"},
		{"orders.", dns.TypeA, dns.RcodeSuccess, "240.77.0.2"},
		{"db.corp.example.", dns.TypeA, dns.RcodeSuccess, "240.77.128.3"},
		// The name exists, so the response must not be NXDOMAIN. Some clients give up after an NXDOMAIN for
		// IPv6.
		{"orders.shop.mesh.", dns.TypeAAAA, dns.RcodeSuccess, ""},
		{"orders.shop.mesh.", dns.TypeHTTPS, dns.RcodeSuccess, ""},
		{"2.0.77.240.in-addr.arpa.", dns.TypePTR, dns.RcodeSuccess, "orders.shop.mesh."},
		// Clients append the search domain first.
		{"orders.shop.mesh.corp.example.", dns.TypeA, dns.RcodeSuccess, "240.77.0.2"},
		{"unknown.shop.mesh.", dns.TypeA, dns.RcodeSuccess, "240.77.0.1"},
		{"unknown.mesh.", dns.TypeA, dns.RcodeNameError, ""},
		{"www.corp.example.", dns.TypeA, dns.RcodeSuccess, "192.0.2.1"},
		{"other.example.", dns.TypeA, dns.RcodeServerFailure, ""},
	} {
		for _, network := range []string{"udp", "tcp"} {
			answer, _, err := (&dns.Client{Net: network, Timeout: time.Minute}).Exchange(new(dns.Msg).SetQuestion(tt.name, tt.kind), address)
			if err != nil {
				t.Fatal(err)
			}
			var got []string
			for _, rr := range answer.Answer {
				if rr.Header().Name != tt.name {
					t.Errorf("%s: the answer is for %s", tt.name, rr.Header().Name)
				}
				got = append(got, dns.Field(rr, 1))
			}
			if answer.Rcode != tt.status || strings.Join(got, " ") != tt.want {
				t.Errorf("%s %s by %s: %s %v, want %s %s", dns.TypeToString[tt.kind], tt.name, network, dns.RcodeToString[answer.Rcode], got, dns.RcodeToString[tt.status], tt.want)
			}
		}
	}
}

// TestServeEnds checks that Serve returns if its context is canceled before it starts serving.
func TestServeEnds(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	cancel()
	for range 20 {
		l, err := names.Listen(netip.MustParseAddrPort("127.0.0.1:0"))
		if err != nil {
			t.Fatal(err)
		}
		if err := new(names.Server).Serve(ctx, l); err != nil {
			t.Error(err)
		}
	}
}

func TestBadHosts(t *testing.T) {
	for _, text := range []string{"240.77.0.1\n", "orders 240.77.0.1\n", "::1 orders\n"} {
		if err := new(names.Server).SetHosts(text, netip.Addr{}); err == nil {
			t.Errorf("%q was taken", text)
		}
	}
}

func BenchmarkLookup(b *testing.B) {
	address := serve(b)
	conn, err := dns.Dial("udp", address)
	if err != nil {
		b.Fatal(err)
	}
	defer conn.Close()
	var client dns.Client
	for b.Loop() {
		if _, _, err := client.ExchangeWithConn(new(dns.Msg).SetQuestion("orders.shop.mesh.", dns.TypeA), conn); err != nil {
			b.Fatal(err)
		}
	}
	took := float64(b.Elapsed().Microseconds()) / float64(b.N) / 1000
	verdict := "met"
	if took > 1 {
		verdict = "short"
	}
	fmt.Printf("figure resolver-lookup %.3g ms goal <= 1 %s\n", took, verdict)
}
