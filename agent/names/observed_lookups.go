package names

import (
	"context"
	"net/netip"
	"strings"

	"github.com/miekg/dns"
)

// A Lookup is the result of a successful query for a name's addresses.
type Lookup struct {
	Name      string // the name in the query, in lowercase and without a final dot
	Addresses []netip.Addr
}

// observe passes the addresses in a server's response to p.Resolved.
func (p *Proxy) observe(ctx context.Context, response *dns.Msg) {
	if p.Resolved == nil || response.Rcode != dns.RcodeSuccess {
		return
	}
	name, ok := hostName(response.Question[0].Name)
	if addresses := answeredAddresses(response); ok && len(addresses) > 0 {
		p.Resolved(ctx, Lookup{Name: name, Addresses: addresses})
	}
}

// hostName returns a name in lowercase and without the final dot. It returns false if the name contains a character
// that host names lack, because DNS permits any byte.
func hostName(fqdn string) (string, bool) {
	name := strings.ToLower(strings.TrimSuffix(fqdn, "."))
	return name, name != "" && strings.Trim(name, "abcdefghijklmnopqrstuvwxyz0123456789-_.") == ""
}

// answeredAddresses returns the addresses that a response gives for the name in its question, directly or through
// CNAME records. It ignores the records of other names.
func answeredAddresses(response *dns.Msg) (addresses []netip.Addr) {
	aliases := map[string]string{}
	for _, record := range response.Answer {
		if r, ok := record.(*dns.CNAME); ok {
			aliases[strings.ToLower(r.Hdr.Name)] = strings.ToLower(r.Target)
		}
	}
	name := strings.ToLower(response.Question[0].Name)
	for aliases[name] != "" {
		next := aliases[name]
		delete(aliases, name) // ends a loop of aliases
		name = next
	}
	for _, record := range response.Answer {
		var ip []byte
		switch r := record.(type) {
		case *dns.A:
			ip = r.A
		case *dns.AAAA:
			ip = r.AAAA
		}
		if address, ok := netip.AddrFromSlice(ip); ok && strings.EqualFold(record.Header().Name, name) {
			addresses = append(addresses, address.Unmap())
		}
	}
	return addresses
}
