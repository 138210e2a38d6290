package hostdns

import (
	"cmp"
	"fmt"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// maxAddresses limits the addresses of a host, as on the servers.
const maxAddresses = 64

// unfinished is the problem of a host without a current result.
const unfinished = "the first lookup has not finished"

// placeholders is the range that the manual recommends for hosts file entries that only make a call reach the proxy.
var placeholders = netip.MustParsePrefix("192.0.2.0/24")

// A selection holds the addresses that a proxy uses for a host.
type selection struct {
	addresses []netip.Addr
	source    string // see ztv1.HostLookup
	problem   string // why the addresses are not the result of this machine's latest lookup
}

// choose selects between this machine's addresses and those of the servers. The last argument lists the addresses at which
// this machine reaches the control plane.
func (a answer) choose(l *xds.HostLookup, servers []netip.Prefix) selection {
	own, reserved := a.split(l, servers)
	problem := a.Failure
	switch {
	case problem != "":
	case len(own) == 0 && len(reserved) > 0:
		problem = fmt.Sprintf("the host resolves only to reserved addresses, such as %s, which need an Exception", reserved[0])
	case len(own) == 0 && len(a.Addresses) > 0:
		problem = "the hosts file has the placeholder " + a.Addresses[0].String()
	case len(own) == 0:
		problem = unfinished
	case a.HostsFile:
		return selection{own, xds.SourceHostsFile, ""}
	default:
		return selection{own, xds.SourceDNS, ""}
	}
	switch {
	case len(own) > 0 && (l.Unresolved || len(l.Addresses) == 0):
		return selection{own, xds.SourceEarlierLookup, problem}
	case len(l.Addresses) > 0:
		return selection{l.Addresses, xds.SourceServers, problem}
	}
	return selection{problem: problem}
}

// split returns the addresses that the proxy may connect to, and those that it may not. It omits placeholders.
func (a answer) split(l *xds.HostLookup, servers []netip.Prefix) (permitted, reserved []netip.Addr) {
	servers = egressaddr.WithEmbeddings(slices.Concat(l.Servers, servers)...)
	for _, address := range a.Addresses {
		forbidden := egressaddr.Reserved(address) || egressaddr.Contains(servers, address)
		switch {
		case a.HostsFile && placeholders.Contains(address):
		case l.Virtual.Contains(address) || forbidden && !egressaddr.Contains(l.Allowed, address):
			reserved = append(reserved, address)
		case len(permitted) < maxAddresses:
			permitted = append(permitted, address)
		}
	}
	return permitted, reserved
}

// Addresses implements relay.HostResolver. It logs each change of the discarded addresses.
func (r *Resolver) Addresses(l *xds.HostLookup) ([]netip.Addr, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.hosts[l.Host]
	if _, reserved := h.split(l, r.servers); !slices.Equal(reserved, h.logged[l.Service]) {
		if h.logged[l.Service] = reserved; reserved != nil {
			r.cfg.Logger.Warn("reserved addresses of an external host left out", "service", l.Service, "host", l.Host, "addresses", reserved)
		}
	}
	return h.choose(l, r.servers).addresses, !h.pending && !r.serversPending
}

// Lookups describes the watched hosts that a function selects, sorted by service and host.
func (r *Resolver) Lookups(wanted func(*xds.HostLookup) bool) (out []*ztv1.HostLookup) {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, h := range r.hosts {
		for l := range h.watchers {
			if h.pending || !wanted(l) {
				continue
			}
			s := h.choose(l, r.servers)
			described := &ztv1.HostLookup{Service: l.Service, Host: l.Host, Source: s.source, Problem: s.problem}
			for _, a := range s.addresses {
				described.Addresses = append(described.Addresses, a.String())
			}
			out = append(out, described)
		}
	}
	compare := func(a, b *ztv1.HostLookup) int {
		return cmp.Or(cmp.Compare(a.Service, b.Service), cmp.Compare(a.Host, b.Host))
	}
	slices.SortFunc(out, compare)
	return slices.CompactFunc(out, func(a, b *ztv1.HostLookup) bool { return compare(a, b) == 0 }) // a host has a cluster for each port
}
