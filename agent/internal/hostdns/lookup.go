package hostdns

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"
)

// This package does not use net.Resolver, which always reads the current files in /etc, and returns neither the TTL, nor
// the source of an address, nor the failure of one address family.

const (
	// lookupTimeout limits a lookup. The settings in resolv.conf normally end it earlier.
	lookupTimeout = 30 * time.Second
	// maxDatagram is the largest response that needs no fragments on any usual network.
	maxDatagram = 1232
	// maxAttempts limits the option in resolv.conf, as in the C libraries.
	maxAttempts = 5
)

// A Dialer connects to a DNS server.
type Dialer func(ctx context.Context, network, address string) (net.Conn, error)

// A result is the outcome of one lookup.
type result struct {
	addresses []netip.Addr // sorted; empty after a failure
	failure   string
	timedOut  bool
	queried   bool          // the lookup has used DNS
	hostsFile bool          // the addresses are from the hosts file
	ttl       time.Duration // the lowest of all records, including aliases
	// These fields report that the query for one family has failed, so that its addresses are unknown.
	failedIPv4, failedIPv6 bool
}

// withFailedFamily returns the addresses, and those of an earlier result whose family's query has failed.
func (r result) withFailedFamily(earlier []netip.Addr) []netip.Addr {
	kept := slices.DeleteFunc(slices.Clone(earlier), func(a netip.Addr) bool { return a.Is4() && !r.failedIPv4 || a.Is6() && !r.failedIPv6 })
	return usable(append(kept, r.addresses...), netip.Prefix{})
}

// absolute returns the name to look up for an external host. As on the servers, only a single label uses the search list.
func absolute(host string) string {
	if strings.Contains(host, ".") {
		return dns.Fqdn(host)
	}
	return host
}

// lookUp resolves a name with the hosts file and DNS. It ignores virtual addresses, which a local cache such as
// systemd-resolved can get from an agent for a name that DNS lacks.
func (s *settings) lookUp(ctx context.Context, dial Dialer, name string, virtual netip.Prefix) (out result) {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	listed := usable(s.hosts[dns.CanonicalName(name)], virtual)
	if len(listed) == 0 || s.dnsFirst {
		out = s.search(ctx, dial, name, virtual)
	}
	if len(listed) > 0 && len(out.addresses) == 0 {
		return result{addresses: listed, hostsFile: true, queried: out.queried, timedOut: out.timedOut, ttl: maxRetry}
	}
	return out
}

// usable returns the addresses outside the virtual range, in canonical form and order.
func usable(found []netip.Addr, virtual netip.Prefix) (out []netip.Addr) {
	for _, a := range found {
		if a = a.Unmap().WithZone(""); a.IsValid() && !virtual.Contains(a) {
			out = append(out, a)
		}
	}
	slices.SortFunc(out, netip.Addr.Compare)
	return slices.Compact(out)
}

// search returns the addresses of the first name of the search list that has any.
func (s *settings) search(ctx context.Context, dial Dialer, name string, virtual netip.Prefix) result {
	var failure error
	for _, candidate := range s.NameList(name) {
		var ipv6 []dns.RR
		var err6 error
		var querying sync.WaitGroup
		querying.Go(func() { ipv6, err6 = s.query(ctx, dial, candidate, dns.TypeAAAA) })
		ipv4, err4 := s.query(ctx, dial, candidate, dns.TypeA)
		querying.Wait()
		out := result{queried: true, ttl: maxRefresh, failedIPv4: err4 != nil, failedIPv6: err6 != nil}
		for _, record := range slices.Concat(ipv4, ipv6) {
			out.ttl = min(out.ttl, time.Duration(record.Header().Ttl)*time.Second)
			out.addresses = append(out.addresses, addressOf(record))
		}
		if out.addresses = usable(out.addresses, virtual); len(out.addresses) > 0 {
			return out
		}
		failure = cmp.Or(failure, err4, err6)
	}
	if failure == nil {
		return result{queried: true, failure: "no such host"}
	}
	if netErr, ok := errors.AsType[net.Error](failure); ok && netErr.Timeout() {
		return result{queried: true, failure: "the DNS servers did not respond", timedOut: true}
	}
	parts := strings.Split(failure.Error(), ": ") // keep only the cause, because the rest has a port that differs for every query
	return result{queried: true, failure: parts[len(parts)-1]}
}

// addressOf returns the address in a record, or the zero value.
func addressOf(record dns.RR) (a netip.Addr) {
	switch r := record.(type) {
	case *dns.A:
		a, _ = netip.AddrFromSlice(r.A)
	case *dns.AAAA:
		a, _ = netip.AddrFromSlice(r.AAAA)
	}
	return a
}

// query asks the servers in turn until one of them has an answer, which is empty if the name has no such records.
func (s *settings) query(ctx context.Context, dial Dialer, name string, kind uint16) (records []dns.RR, err error) {
	for _, server := range slices.Repeat(s.Servers, min(s.Attempts, maxAttempts)) {
		q := new(dns.Msg).SetQuestion(name, kind).SetEdns0(maxDatagram, false)
		var m *dns.Msg
		if m, err = s.exchange(ctx, dial, s.network, server, q); m != nil && m.Truncated {
			m, err = s.exchange(ctx, dial, "tcp", server, q)
		}
		switch {
		case err != nil:
		case m.Rcode != dns.RcodeSuccess && m.Rcode != dns.RcodeNameError:
			err = fmt.Errorf("the DNS server responded with %s", dns.RcodeToString[m.Rcode])
		case !m.Response || len(m.Question) != 1 || m.Question[0].Qtype != kind || !strings.EqualFold(m.Question[0].Name, name):
			err = errors.New("the DNS server's response does not match the query")
		case m.Rcode == dns.RcodeSuccess && len(m.Answer) == 0 && !m.Authoritative && !m.RecursionAvailable:
			err = errors.New("the DNS server does not offer recursion")
		default:
			return m.Answer, nil
		}
	}
	return nil, err
}

// exchange sends one query to one server.
func (s *settings) exchange(ctx context.Context, dial Dialer, network, server string, q *dns.Msg) (*dns.Msg, error) {
	timeout := time.Duration(s.Timeout) * time.Second
	ctx, cancel := context.WithTimeout(ctx, timeout)
	defer cancel()
	conn, err := dial(ctx, network, net.JoinHostPort(server, s.Port))
	if err != nil {
		return nil, err
	}
	defer conn.Close()
	defer context.AfterFunc(ctx, func() { conn.Close() })() // the client ignores a cancellation
	m, _, err := (&dns.Client{Timeout: timeout}).ExchangeWithConnContext(ctx, q, &dns.Conn{Conn: conn})
	if err != nil {
		err = cmp.Or(ctx.Err(), err)
	}
	return m, err
}
