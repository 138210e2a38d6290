// Package fakedns runs a DNS server on loopback whose records a test sets.
package fakedns

import (
	"context"
	"net"
	"net/netip"
	"sync"
	"testing"

	"github.com/miekg/dns"

	"github.com/ztmesh/ztmesh/agent/names"
)

// A Name describes how the server responds for a name.
type Name struct {
	Addresses []string
	TTL       uint32
	AliasTTL  uint32 // if positive, the name is a CNAME with this TTL
	Silent    bool   // queries get no response
	FailsIPv4 bool   // queries for IPv4 addresses get SERVFAIL
	FailsIPv6 bool   // queries for IPv6 addresses get SERVFAIL
	NeedsTCP  bool   // responses over UDP are truncated
}

// A Server responds with NXDOMAIN for every name that was not set.
type Server struct {
	address string

	mu      sync.Mutex // guards the following fields
	names   map[string]Name
	queries int
}

// New starts a server that runs until the test ends.
func New(t testing.TB) *Server {
	t.Helper()
	l, err := names.Listen(netip.MustParseAddrPort("127.0.0.1:0"))
	if err != nil {
		t.Fatal(err)
	}
	t.Cleanup(func() { l.Close() })
	s := &Server{address: l.Addr().String(), names: map[string]Name{}}
	udp, tcp := l.Sockets()
	go func() { _ = dns.ActivateAndServe(nil, udp, s) }()
	go func() { _ = dns.ActivateAndServe(tcp, nil, s) }()
	return s
}

// Set replaces the records of a name. A Name without addresses removes them.
func (s *Server) Set(name string, n Name) {
	s.mu.Lock()
	defer s.mu.Unlock()
	s.names[dns.Fqdn(name)] = n
}

// Queries returns the number of queries for IPv4 addresses so far.
func (s *Server) Queries() int {
	s.mu.Lock()
	defer s.mu.Unlock()
	return s.queries
}

// Dial connects to the server instead of the given one. It suits net.Resolver.Dial.
func (s *Server) Dial(ctx context.Context, network, _ string) (net.Conn, error) {
	return new(net.Dialer).DialContext(ctx, network, s.address)
}

// ServeDNS implements dns.Handler.
func (s *Server) ServeDNS(w dns.ResponseWriter, query *dns.Msg) {
	q, m := query.Question[0], new(dns.Msg).SetReply(query)
	s.mu.Lock()
	n := s.names[q.Name]
	if q.Qtype == dns.TypeA {
		s.queries++
	}
	s.mu.Unlock()
	switch m.RecursionAvailable = true; {
	case n.Silent:
		return
	case n.Addresses == nil:
		m.Rcode = dns.RcodeNameError
	case n.FailsIPv4 && q.Qtype == dns.TypeA, n.FailsIPv6 && q.Qtype == dns.TypeAAAA:
		m.Rcode = dns.RcodeServerFailure
	case n.NeedsTCP && w.LocalAddr().Network() == "udp":
		m.Truncated = true
	default:
		m.Answer = n.records(q)
	}
	_ = w.WriteMsg(m)
}

func (n Name) records(q dns.Question) (out []dns.RR) {
	header := dns.RR_Header{Name: q.Name, Rrtype: q.Qtype, Class: dns.ClassINET, Ttl: n.TTL}
	if n.AliasTTL > 0 {
		header.Name = "target." + q.Name
		out = append(out, &dns.CNAME{Hdr: dns.RR_Header{Name: q.Name, Rrtype: dns.TypeCNAME, Class: dns.ClassINET, Ttl: n.AliasTTL}, Target: header.Name})
	}
	for _, text := range n.Addresses {
		switch a := netip.MustParseAddr(text); {
		case a.Is4() && q.Qtype == dns.TypeA:
			out = append(out, &dns.A{Hdr: header, A: a.AsSlice()})
		case a.Is6() && q.Qtype == dns.TypeAAAA:
			out = append(out, &dns.AAAA{Hdr: header, AAAA: a.AsSlice()})
		}
	}
	return out
}
