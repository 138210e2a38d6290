package hostdns

import (
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/miekg/dns"
)

// lookupTimeout limits a lookup. The settings in resolv.conf normally end it earlier.
const lookupTimeout = 30 * time.Second

// A Dialer connects to a DNS server.
type Dialer func(ctx context.Context, network, address string) (net.Conn, error)

// A result is the outcome of one lookup.
type result struct {
	addresses []netip.Addr // sorted; empty after a failure
	failure   string
	timedOut  bool
	queried   bool          // the hosts file does not have the name
	ttl       time.Duration // the lowest of all records, including aliases
}

// lookUp resolves a host with the machine's hosts file and resolv.conf. It ignores virtual addresses, which a local cache
// such as systemd-resolved can get from an agent for a name that DNS lacks.
func lookUp(ctx context.Context, dial Dialer, host string, virtual netip.Prefix) result {
	ctx, cancel := context.WithTimeout(ctx, lookupTimeout)
	defer cancel()
	if strings.Contains(host, ".") {
		host += "." // as on the servers, only a single label uses the search list
	}
	seen := &responses{ttl: maxRefresh}
	found, err := (&net.Resolver{PreferGo: true, Dial: seen.observe(dial)}).LookupNetIP(ctx, "ip", host)
	seen.mu.Lock()
	defer seen.mu.Unlock()
	out := result{queried: seen.queried, ttl: seen.ttl}
	for _, a := range found {
		if a = a.Unmap().WithZone(""); !virtual.Contains(a) {
			out.addresses = append(out.addresses, a)
		}
	}
	slices.SortFunc(out.addresses, netip.Addr.Compare)
	out.addresses = slices.Compact(out.addresses)
	switch dnsErr, _ := errors.AsType[*net.DNSError](err); {
	case dnsErr != nil && dnsErr.IsTimeout:
		out.failure, out.timedOut = "the DNS servers did not respond", true
	case err != nil: // keep only the cause, because the rest has a port that differs for every query
		parts := strings.Split(err.Error(), ": ")
		out.failure = parts[len(parts)-1]
	case len(out.addresses) == 0:
		out.failure = "no such host"
	case seen.queried && !seen.answeredIPv4: // the IPv6 addresses alone would cut off a machine that has only IPv4
		out.addresses, out.failure = nil, "the query for IPv4 addresses failed"
	}
	return out
}

// responses records what net.Resolver does not return, above all the TTL. Observing its connections keeps its handling of
// the hosts file, resolv.conf, retries and truncation, which a separate DNS client would have to repeat.
type responses struct {
	mu           sync.Mutex // guards the following fields
	queried      bool
	answeredIPv4 bool
	ttl          time.Duration
}

// observe returns a Dialer whose connections report to r.
func (r *responses) observe(dial Dialer) Dialer {
	return func(ctx context.Context, network, address string) (net.Conn, error) {
		r.mu.Lock()
		r.queried = true
		r.mu.Unlock()
		conn, err := dial(ctx, network, address)
		if err != nil {
			return nil, err
		}
		if udp, ok := conn.(*net.UDPConn); ok {
			return &datagramConn{udp, r}, nil
		}
		return &streamConn{Conn: conn, seen: r}, nil
	}
}

// add records a message. It ignores a message that is incomplete or reports an error.
func (r *responses) add(raw []byte) {
	var m dns.Msg
	if m.Unpack(raw) != nil || m.Truncated || len(m.Question) != 1 || m.Rcode != dns.RcodeSuccess && m.Rcode != dns.RcodeNameError {
		return
	}
	r.mu.Lock()
	defer r.mu.Unlock()
	r.answeredIPv4 = r.answeredIPv4 || m.Question[0].Qtype == dns.TypeA
	for _, record := range m.Answer {
		r.ttl = min(r.ttl, time.Duration(record.Header().Ttl)*time.Second)
	}
}

// datagramConn must remain a net.PacketConn, because net.Resolver chooses the message format by that interface.
type datagramConn struct {
	*net.UDPConn
	seen *responses
}

func (c *datagramConn) Read(b []byte) (int, error) {
	n, err := c.UDPConn.Read(b)
	c.seen.add(b[:n])
	return n, err
}

// streamConn carries one response, which follows its length.
type streamConn struct {
	net.Conn
	seen *responses
	read []byte
}

func (c *streamConn) Read(b []byte) (int, error) {
	const prefix = 2
	n, err := c.Conn.Read(b)
	if c.read = append(c.read, b[:n]...); len(c.read) > prefix && len(c.read)-prefix == int(c.read[0])<<8|int(c.read[1]) {
		c.seen.add(c.read[prefix:])
	}
	return n, err
}
