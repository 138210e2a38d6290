package names

import (
	"fmt"
	"net/netip"
	"strings"

	"github.com/miekg/dns"
)

const (
	// ttl is how many seconds clients may cache a DNS response. The TTL is short because a name can move to
	// another service and then resolves to a different address. The address of a service itself never
	// changes.
	ttl  = 5
	zone = "mesh."
)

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
