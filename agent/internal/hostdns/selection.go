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

// placeholders is the range that the manual recommends for hosts file entries that only make a call reach the proxy.
var placeholders = netip.MustParsePrefix("192.0.2.0/24")

// A selection holds the addresses that a proxy uses for a host.
type selection struct {
	addresses []netip.Addr
	source    string // see ztv1.HostLookup
	problem   string // why the addresses are not the result of this machine's latest lookup
}

// choose selects between this machine's addresses and those of the servers.
func (a answer) choose(l *xds.HostLookup) selection {
	own := slices.DeleteFunc(slices.Clone(a.Addresses), func(address netip.Addr) bool { return !permits(l, address) })
	own = own[:min(len(own), maxAddresses)]
	problem := a.Failure
	switch {
	case problem != "":
	case len(a.Addresses) == 0:
		problem = "the first lookup has not finished"
	case len(own) == 0:
		problem = fmt.Sprintf("the host resolves only to reserved addresses, such as %s, which need an Exception", a.Addresses[0])
	case a.HostsFile && placeholders.Contains(own[0]) && len(l.Addresses) > 0:
		return selection{l.Addresses, xds.SourceServers, "the hosts file has the placeholder " + own[0].String()}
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

// permits reports whether the proxy may connect to a host at an address.
func permits(l *xds.HostLookup, a netip.Addr) bool {
	forbidden := egressaddr.Reserved(a) || egressaddr.Contains(egressaddr.WithEmbeddings(l.Servers...), a)
	return !l.Virtual.Contains(a) && (!forbidden || egressaddr.Contains(l.Allowed, a))
}

// Addresses implements relay.HostResolver.
func (r *Resolver) Addresses(l *xds.HostLookup) ([]netip.Addr, bool) {
	r.mu.Lock()
	defer r.mu.Unlock()
	h := r.hosts[l.Host]
	return h.choose(l).addresses, !h.pending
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
			s := h.choose(l)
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
