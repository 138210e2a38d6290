package names

import (
	"context"
	"net/netip"
	"slices"
	"time"

	"github.com/miekg/dns"
)

// standInWait is how long a Proxy waits for a server before it uses a name's stand-in address. Clients repeat a query
// after 5 seconds.
const standInWait = 2 * time.Second

// standInFor returns the response to use in place of a server's response that has no address, or nil if the response
// should not change.
func (p *Proxy) standInFor(ctx context.Context, response *dns.Msg, server netip.Addr) []byte {
	found := response.Rcode == dns.RcodeSuccess && (response.Question[0].Qtype == dns.TypeAAAA || len(answeredAddresses(response)) > 0)
	if found || p.StandIn == nil || p.clientTriesNext(response, server) {
		return nil
	}
	return p.standIn(ctx, response)
}

// standIn returns a response with the stand-in address for the name in a query or response, or nil if the name has no
// such address.
func (p *Proxy) standIn(ctx context.Context, m *dns.Msg) []byte {
	q := m.Question[0]
	name, ok := hostName(q.Name)
	if p.StandIn == nil || !ok || !isAddressType(q.Qtype) || !m.RecursionDesired {
		return nil
	}
	searched := slices.ContainsFunc(p.Names.config().Search, func(domain string) bool {
		return domain != "." && dns.IsSubDomain(dns.Fqdn(domain), q.Name)
	})
	if address := p.StandIn(ctx, name, searched); address.IsValid() {
		return pack(addressReply(m, address))
	}
	return nil
}

// clientTriesNext reports whether a response makes the client ask its next server, which may have the real address.
func (p *Proxy) clientTriesNext(response *dns.Msg, server netip.Addr) bool {
	if response.Rcode == dns.RcodeSuccess || response.Rcode == dns.RcodeNameError {
		return false
	}
	servers := parseServers(p.Names.config())
	i := slices.Index(servers, server)
	return i >= 0 && i < len(servers)-1
}
