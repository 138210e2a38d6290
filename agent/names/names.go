// Package names serves DNS queries from local applications. It resolves mesh names to their virtual addresses
// and forwards all other queries. A Proxy receives redirected queries and forwards each one to the server that the
// client chose. A Server by itself is an ordinary DNS server that forwards queries to the host's name servers.
package names

import (
	"context"
	"errors"
	"fmt"
	"net"
	"net/netip"
	"strings"
	"sync/atomic"
	"time"

	"github.com/miekg/dns"
	"golang.org/x/sync/errgroup"
)

const (
	// ttl is how many seconds clients may cache a DNS response. The TTL is short because a name can move to
	// another service and then resolves to a different address. The address of a service itself never
	// changes.
	ttl = 5
	// upstreamTimeout is the timeout for a query to one upstream name server. DNS clients repeat a query
	// after 5 seconds without a response, so the timeout is shorter than 5 seconds.
	upstreamTimeout = 2 * time.Second
	zone            = "mesh."
)

// Server is a DNS server.
type Server struct {
	hosts atomic.Pointer[hosts]
	// Upstream returns the host's resolver configuration: its search domains and the name servers for
	// non-mesh names. It is called for every query, because the configuration can change.
	Upstream func() (*dns.ClientConfig, error)
}

// HostConfig returns the resolver configuration from /etc/resolv.conf.
func HostConfig() (*dns.ClientConfig, error) { return dns.ClientConfigFromFile("/etc/resolv.conf") }

// hosts is an immutable table of mesh names.
type hosts struct {
	addresses map[string]netip.Addr // keyed by fully qualified name
	names     map[string]string     // keyed by the address's in-addr.arpa name
	unknown   netip.Addr            // returned for mesh names that do not match a service
}

// SetHosts replaces the table of mesh names. The text uses the /etc/hosts format. Names under .mesh that are
// not in the table resolve to the given fallback address.
func (s *Server) SetHosts(text string, unknown netip.Addr) error {
	next := &hosts{addresses: map[string]netip.Addr{}, names: map[string]string{}, unknown: unknown}
	for line := range strings.Lines(text) {
		fields := strings.Fields(line)
		if len(fields) < 2 {
			return fmt.Errorf("hosts line %q has no host name", line)
		}
		address, err := netip.ParseAddr(fields[0])
		if err != nil || !address.Is4() {
			return fmt.Errorf("hosts line %q does not start with an IPv4 address", line)
		}
		for _, name := range fields[1:] {
			next.addresses[dns.Fqdn(strings.ToLower(name))] = address
		}
		reverse, err := dns.ReverseAddr(fields[0])
		if err != nil {
			return err
		}
		next.names[reverse] = dns.Fqdn(fields[1])
	}
	s.hosts.Store(next)
	return nil
}

// Listener is a pair of UDP and TCP sockets on which a Server receives queries.
type Listener struct {
	udp net.PacketConn
	tcp net.Listener
}

// Listen listens on address over both UDP and TCP. If the port is 0, it chooses a port that is free for both
// protocols.
func Listen(address netip.AddrPort) (*Listener, error) {
	for attempt := 0; ; attempt++ {
		tcp, err := net.Listen("tcp", address.String())
		if err != nil {
			return nil, fmt.Errorf("serve DNS: %w", err)
		}
		udp, err := net.ListenPacket("udp", tcp.Addr().String())
		if err == nil {
			return &Listener{udp, tcp}, nil
		}
		tcp.Close()
		if address.Port() != 0 || attempt == 10 {
			return nil, fmt.Errorf("serve DNS: %w", err)
		}
	}
}

// Addr returns the listener's address and port.
func (l *Listener) Addr() netip.AddrPort { return l.tcp.Addr().(*net.TCPAddr).AddrPort() }

// Close closes a listener that was not passed to Serve.
func (l *Listener) Close() error { return errors.Join(l.udp.Close(), l.tcp.Close()) }

// Serve handles queries until ctx is canceled. Cancellation is not an error.
//
// Deprecated: Use [Proxy.Serve], with the Server in its Names field.
func (s *Server) Serve(ctx context.Context, listeners ...*Listener) error {
	g, ctx := errgroup.WithContext(ctx)
	for _, l := range listeners {
		for _, server := range []*dns.Server{{PacketConn: l.udp, Handler: s}, {Listener: l.tcp, Handler: s}} {
			stop := context.AfterFunc(ctx, func() {
				_ = server.Shutdown() // fails if the server has not started; closing the sockets then stops it
				l.udp.Close()
				l.tcp.Close()
			})
			defer stop()
			g.Go(func() error {
				if err := server.ActivateAndServe(); err != nil && ctx.Err() == nil && !errors.Is(err, net.ErrClosed) {
					return fmt.Errorf("serve DNS: %w", err)
				}
				return nil
			})
		}
	}
	return g.Wait()
}

// ServeDNS responds to one query.
func (s *Server) ServeDNS(w dns.ResponseWriter, query *dns.Msg) {
	if len(query.Question) != 1 {
		_ = w.WriteMsg(new(dns.Msg).SetRcode(query, dns.RcodeFormatError))
		return
	}
	conf := s.config()
	response := s.meshResponse(query, conf.Search)
	if response == nil {
		response = forward(query, conf, w.LocalAddr().Network())
	}
	_ = w.WriteMsg(response) // on error, the client retries
}

// meshResponse answers a DNS query for a mesh name. It returns nil for any other name. Clients try a name
// with each DNS search domain appended before they try the bare name. To recognize such queries, meshResponse
// needs the host's search domains, which the search parameter lists.
func (s *Server) meshResponse(query *dns.Msg, search []string) *dns.Msg {
	known, q := s.table(), query.Question[0]
	name := canonical(q.Name, search)
	if target, ok := known.names[name]; ok {
		response := reply(query, dns.RcodeSuccess)
		if q.Qtype == dns.TypePTR {
			response.Answer = []dns.RR{&dns.PTR{Hdr: header(q.Name, dns.TypePTR), Ptr: target}}
		}
		return response
	}
	address, ok := known.addresses[name]
	if !ok && dns.IsSubDomain(zone, name) {
		// Resolve unknown service names too, so that the request reaches the proxy and the proxy can explain
		// why it fails. Skip names with only one label before ".mesh", because they cannot be service names.
		if address = known.unknown; !address.IsValid() || dns.CountLabel(name) < 3 {
			return reply(query, dns.RcodeNameError)
		}
		ok = true
	}
	if !ok {
		return nil
	}
	return addressReply(query, address)
}

// table returns the current table of mesh names.
func (s *Server) table() *hosts {
	if known := s.hosts.Load(); known != nil {
		return known
	}
	return &hosts{}
}

// config returns the host's resolver configuration. If the configuration cannot be read, the result is empty, so
// that mesh names still resolve.
func (s *Server) config() *dns.ClientConfig {
	conf, err := s.Upstream()
	if err != nil {
		return &dns.ClientConfig{}
	}
	return conf
}

// canonical returns a name in lowercase. It removes a search domain that follows a name under .mesh.
func canonical(name string, search []string) string {
	name = strings.ToLower(name)
	for _, domain := range search {
		if short, ok := strings.CutSuffix(name, "."+strings.ToLower(dns.Fqdn(domain))); ok && dns.IsSubDomain(zone, short+".") {
			name = short + "."
		}
	}
	return name
}

// reply returns a response without records.
func reply(query *dns.Msg, code int) *dns.Msg {
	response := new(dns.Msg).SetRcode(query, code)
	response.Authoritative, response.RecursionAvailable = code == dns.RcodeSuccess || code == dns.RcodeNameError, true
	if options := query.IsEdns0(); options != nil { // without the record, some clients stop using EDNS with the server
		response.SetEdns0(dns.DefaultMsgSize, options.Do())
	}
	return response
}

// addressReply returns the response for a name whose only record is the address. Other types, such as AAAA, get
// an empty response because the name exists.
func addressReply(query *dns.Msg, address netip.Addr) *dns.Msg {
	response := reply(query, dns.RcodeSuccess)
	if q := query.Question[0]; q.Qtype == dns.TypeA || q.Qtype == dns.TypeANY {
		response.Answer = []dns.RR{addressRecord(q.Name, address)}
	}
	return response
}

func addressRecord(name string, address netip.Addr) dns.RR {
	return &dns.A{Hdr: header(name, dns.TypeA), A: address.AsSlice()}
}

func header(name string, kind uint16) dns.RR_Header {
	return dns.RR_Header{Name: name, Rrtype: kind, Class: dns.ClassINET, Ttl: ttl}
}

// forward sends a query to the host's name servers in order.
func forward(query *dns.Msg, conf *dns.ClientConfig, network string) *dns.Msg {
	client := &dns.Client{Net: network, Timeout: upstreamTimeout, UDPSize: dns.MaxMsgSize}
	last := new(dns.Msg).SetRcode(query, dns.RcodeServerFailure)
	for _, server := range conf.Servers {
		response, _, err := client.Exchange(query, net.JoinHostPort(server, conf.Port))
		if err != nil {
			continue
		}
		response.Compress = true // without compression, the response may exceed the size limit
		if last = response; response.Rcode != dns.RcodeServerFailure && response.Rcode != dns.RcodeRefused {
			break
		}
	}
	return last
}
