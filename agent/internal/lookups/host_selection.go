package lookups

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/xds"
)

// A claim states that a name has resolved to an address on whose ports the name selects a service.
type claim struct {
	name     string
	replaced bool
	ports    names.PortRange
	match
}

// Routes returns the addresses whose connections must reach the proxy, and the host for which each connection is
// meant. Both lists are sorted. An address has no host if the host is ambiguous, or if every connection names it. An
// address has the port 0 if it belongs to a host with port ranges.
func (b *Book) Routes() (addresses []netip.AddrPort, hosts []xds.DialedName) {
	b.mu.Lock()
	defer b.mu.Unlock()
	claims := map[netip.AddrPort][]claim{}
	for name, sightings := range b.names {
		for ports, m := range b.match(name) {
			for _, s := range sightings {
				at := netip.AddrPortFrom(s.Address, ports.First)
				if ports.First != ports.Last {
					at = netip.AddrPortFrom(s.Address, 0)
				}
				claims[at] = append(claims[at], claim{name, s.Replaced, ports, m})
			}
		}
	}
	addresses = slices.SortedFunc(maps.Keys(claims), netip.AddrPort.Compare)
	for rest := addresses; len(rest) > 0; {
		address := rest[0].Addr()
		var all []claim
		for ; len(rest) > 0 && rest[0].Addr() == address; rest = rest[1:] {
			all = append(all, claims[rest[0]]...)
		}
		hosts = b.appendHosts(hosts, address, all)
	}
	return addresses, hosts
}

// appendHosts appends the hosts for the ports of one address, given all claims to that address. It divides the ports
// wherever a claim starts or ends, so that the same claims apply to all ports of each part. The caller must hold b.mu.
func (b *Book) appendHosts(hosts []xds.DialedName, address netip.Addr, claims []claim) []xds.DialedName {
	var bounds []uint32
	for _, c := range claims {
		bounds = append(bounds, uint32(c.ports.First), uint32(c.ports.Last)+1)
	}
	slices.Sort(bounds)
	bounds = slices.Compact(bounds)
	var rivals []claim
	for i, first := range bounds[:len(bounds)-1] {
		rivals = slices.DeleteFunc(append(rivals[:0], claims...), func(c claim) bool { return !c.ports.Contains(first) })
		if len(rivals) == 0 {
			continue
		}
		// The names under an HTTP service's wildcard are left out, because they are many and change often.
		if c, ok := b.choose(address, rivals); ok && (c.TCP || c.exact) {
			n := xds.DialedName{Address: netip.AddrPortFrom(address, uint16(first)), Host: c.name}
			if last := bounds[i+1] - 1; last > first {
				n.LastPort = uint16(last)
			}
			hosts = append(hosts, n)
		}
	}
	return hosts
}

// choose returns the claim of the host that an application means when it dials an address. The caller must hold b.mu.
//
// A current address beats a replaced one. A granted host beats an ungranted host, because both lead to the same server,
// and calls that have a grant must not fail depending on the order of lookups. After that, the application's last lookup
// decides.
func (b *Book) choose(address netip.Addr, claims []claim) (claim, bool) {
	asked := b.recent.Name(address)
	rank := func(c claim) (n int) {
		for _, better := range []bool{!c.replaced, c.Granted, c.name == asked} {
			if n *= 2; better {
				n++
			}
		}
		return n
	}
	slices.SortFunc(claims, func(x, y claim) int { return cmp.Or(cmp.Compare(rank(y), rank(x)), cmp.Compare(x.name, y.name)) })
	best := claims[0]
	// The owner of a host's DNS zone can list any address, and must not capture the connections for another destination.
	unrelated := asked != "" && !slices.ContainsFunc(claims, func(c claim) bool { return c.name == asked })
	if unrelated && (best.replaced || !b.settings.refuse) {
		return claim{}, false
	}
	for _, c := range claims[1:] {
		if rank(c) == rank(best) && c.Granted && !slices.Equal(b.current(c.name), b.current(best.name)) {
			return claim{}, false
		}
	}
	return best, true
}

// current returns the sorted addresses in a name's latest responses. The caller must hold b.mu.
func (b *Book) current(name string) (addresses []netip.Addr) {
	for _, s := range b.names[name] {
		if !s.Replaced {
			addresses = append(addresses, s.Address)
		}
	}
	slices.SortFunc(addresses, netip.Addr.Compare)
	return addresses
}

// NeedsName reports whether a connection to a host may lack the host's name, so that the proxy needs the entry from
// Routes before the application connects.
func (b *Book) NeedsName(name string) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	for _, m := range b.match(name) {
		if m.TCP {
			return true
		}
	}
	return false
}
