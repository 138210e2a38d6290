package names

import (
	"context"
	"net/netip"
	"os"
	"os/user"
	"regexp"
	"slices"
	"strconv"
	"sync"
	"time"

	"github.com/miekg/dns"
)

// agentTimeout is how long a Proxy waits for another agent on the same host.
const agentTimeout = 2 * time.Second

// Host configures a Proxy for the host's own queries, such as those of a master process that runs as root.
//
// Such clients cannot connect to virtual addresses themselves, so a short name or an alias keeps its real address.
// It resolves to the virtual address only if the host's resolvers have no address for it. The clients may act for
// any workload on the host, so the Proxy also asks the other agents.
type Host struct {
	// OtherAgents returns the addresses of the other agents' proxies for the host. The complete result is false if
	// some agent is down.
	OtherAgents func() (running []netip.AddrPort, complete bool)
	// Resolvers returns the host's resolvers.
	Resolvers func() []netip.Addr
}

// missingAddress returns the virtual address to use in place of a response that has no address. It returns the zero
// value if the response should not change.
func (p *Proxy) missingAddress(ctx context.Context, response *dns.Msg, name string, server netip.Addr) netip.Addr {
	kind := response.Question[0].Qtype
	found := response.Rcode == dns.RcodeSuccess && (len(response.Answer) > 0 || kind == dns.TypeAAAA)
	if found || !isAddressType(kind) || !response.RecursionDesired || !slices.Contains(p.Host.Resolvers(), server) || p.clientTriesNext(response, server) {
		return netip.Addr{}
	}
	addresses, _ := p.askOtherAgents(ctx, name)
	if own, ok := p.Names.table().addresses[name]; ok {
		addresses = append(addresses, own)
	}
	if addresses = slices.Compact(addresses); len(addresses) != 1 { // workloads may use one short name for different services
		return netip.Addr{}
	}
	return addresses[0]
}

// askOtherAgents returns the addresses that the other agents on the host have for a name. The complete result is
// false if some agent did not respond.
func (p *Proxy) askOtherAgents(ctx context.Context, name string) (found []netip.Addr, complete bool) {
	agents, complete := p.Host.OtherAgents()
	responses := make([]*dns.Msg, len(agents))
	var all sync.WaitGroup
	for i, agent := range agents {
		all.Go(func() {
			query := new(dns.Msg).SetQuestion(name, dns.TypeA)
			query.RecursionDesired = false // the other agent must not ask further agents
			if response, _, err := (&dns.Client{Timeout: agentTimeout}).ExchangeContext(ctx, query, agent.String()); err == nil {
				responses[i] = response
			}
		})
	}
	all.Wait()
	for _, response := range responses {
		if response == nil {
			complete = false
			continue
		}
		for _, record := range response.Answer {
			if a, ok := record.(*dns.A); ok {
				address, _ := netip.AddrFromSlice(a.A.To4())
				found = append(found, address)
			}
		}
	}
	return found, complete
}

// HostResolvers returns the name servers in /etc/resolv.conf, followed by those that systemd-resolved uses.
func HostResolvers() []netip.Addr {
	var servers []netip.Addr
	if conf, err := HostConfig(); err == nil {
		servers = parseServers(conf)
	}
	if len(servers) == 0 { // the default of the C libraries
		servers = []netip.Addr{netip.AddrFrom4([4]byte{127, 0, 0, 1})}
	}
	if conf, err := dns.ClientConfigFromFile("/run/systemd/resolve/resolv.conf"); err == nil {
		for _, server := range parseServers(conf) {
			if !slices.Contains(servers, server) {
				servers = append(servers, server)
			}
		}
	}
	return servers
}

// parseServers returns the name servers of a configuration as the destination addresses of their packets.
func parseServers(conf *dns.ClientConfig) (servers []netip.Addr) {
	for _, text := range conf.Servers {
		server, err := netip.ParseAddr(text)
		switch {
		case err != nil:
			continue
		case server == netip.IPv4Unspecified():
			server = netip.AddrFrom4([4]byte{127, 0, 0, 1})
		case server == netip.IPv6Unspecified():
			server = netip.IPv6Loopback()
		}
		servers = append(servers, server.Unmap().WithZone(""))
	}
	return servers
}

var usesResolved = regexp.MustCompile(`(?m)^\s*hosts:[^#\n]*\bresolve\b`)

// HostUsers returns the Unix users that resolve names on behalf of other users' programs. These are root, which
// runs master processes, and the users of the daemons to which the C library delegates lookups.
func HostUsers() []uint32 {
	daemons := []string{"nscd", "unscd"}
	if conf, err := os.ReadFile("/etc/nsswitch.conf"); err == nil && usesResolved.Match(conf) {
		daemons = append(daemons, "systemd-resolve")
	}
	ids := []uint32{0}
	for _, name := range daemons {
		if u, err := user.Lookup(name); err == nil {
			if id, err := strconv.ParseUint(u.Uid, 10, 32); err == nil {
				ids = append(ids, uint32(id))
			}
		}
	}
	return ids
}
