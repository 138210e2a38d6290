package names

import (
	"context"
	"net/netip"
	"slices"
	"strings"

	"github.com/miekg/dns"
)

// A message is a DNS message together with its original bytes.
type message struct {
	raw    []byte
	parsed *dns.Msg // nil if raw is malformed
}

func parse(raw []byte) message {
	parsed := new(dns.Msg)
	if parsed.Unpack(raw) != nil {
		parsed = nil
	}
	return message{raw, parsed}
}

// isLookup reports whether m is an ordinary query for one name, or the response to one. A Proxy never responds to
// other messages or changes them. That includes signed messages, because the Proxy cannot sign a response.
func (m message) isLookup() bool {
	p := m.parsed
	return p != nil && p.Opcode == dns.OpcodeQuery && len(p.Question) == 1 && p.Question[0].Qclass == dns.ClassINET && p.IsTsig() == nil &&
		p.Question[0].Qtype != dns.TypeAXFR && p.Question[0].Qtype != dns.TypeIXFR
}

// udpSize returns the size of the largest response that the sender of a query accepts over UDP.
func (m message) udpSize() int {
	if m.parsed == nil || m.parsed.IsEdns0() == nil {
		return dns.MinMsgSize
	}
	return max(dns.MinMsgSize, int(m.parsed.IsEdns0().UDPSize()))
}

// failure returns an error response to m, or nil if m is not a valid request.
func (m message) failure(code int) []byte {
	if m.parsed == nil || m.parsed.Response {
		return nil
	}
	return pack(reply(m.parsed, code))
}

// pack returns the bytes of a response, or nil if it cannot be encoded.
func pack(response *dns.Msg) []byte {
	response.Compress = true
	raw, err := response.Pack()
	if err != nil {
		return nil
	}
	return raw
}

// respond handles a message unless it must be forwarded to the server. A handled message has a nil response if it
// is not a valid request.
func (p *Proxy) respond(ctx context.Context, m message, server netip.AddrPort) (response []byte, handled bool) {
	if m.isLookup() && !m.parsed.Response {
		if response := p.resolve(ctx, m.parsed, server.IsValid()); response != nil {
			return pack(response), true
		}
	}
	if !server.IsValid() || p.Allow != nil && !p.Allow(server.Addr()) {
		return m.failure(dns.RcodeRefused), true
	}
	return nil, false
}

// resolve returns the response to a query, or nil if the mesh does not determine the response.
func (p *Proxy) resolve(ctx context.Context, query *dns.Msg, redirected bool) *dns.Msg {
	q, table := query.Question[0], p.Names.table()
	var search []string
	if strings.Contains(strings.ToLower(q.Name), "."+zone) { // avoids reading the configuration for most queries
		search = p.Names.config().Search
	}
	name := canonical(q.Name, search)
	address, known := table.addresses[name]
	inZone := dns.IsSubDomain(zone, name)
	switch {
	case known && (inZone || !redirected || p.Host == nil && isAddressType(q.Qtype)):
		return addressReply(query, address)
	case !redirected:
		return nil
	case inZone && p.Host != nil && query.RecursionDesired:
		if found, complete := p.askOtherAgents(ctx, name); len(found) > 0 {
			return addressReply(query, found[0])
		} else if !complete { // a client such as nginx would keep the address for unknown names until it is reloaded
			return reply(query, dns.RcodeServerFailure)
		}
	case !inZone && table.names[name] == "":
		return nil
	}
	return p.Names.meshResponse(query, search)
}

func isAddressType(kind uint16) bool { return kind == dns.TypeA || kind == dns.TypeAAAA }

// amend returns a server's response as the client should see it. Only responses about short names, aliases and
// names with a stand-in address change. A changed response is truncated to the given size.
func (p *Proxy) amend(ctx context.Context, raw []byte, server netip.Addr, size int) []byte {
	m := parse(raw)
	if !m.isLookup() || m.parsed.Truncated {
		return raw
	}
	response := m.parsed
	p.observe(ctx, response)
	name := strings.ToLower(response.Question[0].Name)
	address, known := p.Names.table().addresses[name]
	if !known {
		if standIn := p.standInFor(ctx, response, server); standIn != nil {
			return standIn
		}
	}
	if p.Host != nil {
		if address := p.missingAddress(ctx, response, name, server); address.IsValid() {
			return pack(addressReply(response, address))
		}
		return raw
	}
	switch {
	case !known:
		return raw
	case response.Rcode == dns.RcodeNameError: // a cache would conclude that the name has no address either
		return pack(addressReply(response, address))
	case response.Rcode != dns.RcodeSuccess || !replaceAddresses(response, name, address):
		return raw
	}
	response.AuthenticatedData = false
	response.Truncate(size)
	if amended := pack(response); amended != nil {
		return amended
	}
	return raw
}

// replaceAddresses removes the real addresses of a name from a response to a query of another type, so that they
// cannot lead the client past the proxy. It reports whether the response has changed.
func replaceAddresses(response *dns.Msg, name string, address netip.Addr) (changed bool) {
	hints := false
	for _, record := range response.Answer {
		switch r := record.(type) {
		case *dns.SVCB:
			hints = removeHints(r) || hints
		case *dns.HTTPS:
			hints = removeHints(&r.SVCB) || hints
		}
	}
	outdated := func(record dns.RR) bool {
		kind := record.Header().Rrtype
		if signature, ok := record.(*dns.RRSIG); ok {
			if kind = signature.TypeCovered; hints && (kind == dns.TypeSVCB || kind == dns.TypeHTTPS) {
				return true
			}
		}
		return isAddressType(kind) && strings.EqualFold(record.Header().Name, name)
	}
	before := len(response.Answer) + len(response.Extra)
	response.Answer, response.Extra = slices.DeleteFunc(response.Answer, outdated), slices.DeleteFunc(response.Extra, outdated)
	changed = hints || len(response.Answer)+len(response.Extra) < before
	if q := response.Question[0]; q.Qtype == dns.TypeANY {
		response.Answer, changed = append(response.Answer, addressRecord(q.Name, address)), true
	}
	return changed
}

// removeHints removes the address hints from a service binding, and reports whether it had any.
func removeHints(r *dns.SVCB) bool {
	isHint := func(key dns.SVCBKey) bool { return key == dns.SVCB_IPV4HINT || key == dns.SVCB_IPV6HINT }
	before := len(r.Value)
	r.Value = slices.DeleteFunc(r.Value, func(v dns.SVCBKeyValue) bool {
		if mandatory, ok := v.(*dns.SVCBMandatory); ok { // a record is invalid if it lacks a mandatory key
			mandatory.Code = slices.DeleteFunc(mandatory.Code, isHint)
			return len(mandatory.Code) == 0
		}
		return isHint(v.Key())
	})
	return len(r.Value) < before
}
