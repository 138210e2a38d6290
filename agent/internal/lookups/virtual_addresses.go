package lookups

import (
	"encoding/binary"
	"hash/fnv"
	"net/netip"
	"time"
)

// StandIn returns a virtual address for a name that has no real address, or the zero value if the workload has no
// grant for the name. The searched parameter reports whether the name ends in a DNS search domain.
//
// A wildcard counts only if another machine resolves its names, because the proxy would otherwise fail in the same
// way as the application. A wildcard never covers a name that ends in a search domain. Clients try such names first,
// and an address would keep them from trying the name that the application meant.
//
// The hosts of HTTP services share one address, because each request and each TLS handshake names its host. A host
// of a TCP service gets its own address.
func (b *Book) StandIn(name string, searched bool, now time.Time) netip.Addr {
	b.mu.Lock()
	defer b.mu.Unlock()
	var granted, tcp bool
	for _, m := range b.match(name) {
		if m.Granted && (m.exact || m.Indirect && !searched) {
			granted, tcp = true, tcp || m.TCP
		}
	}
	switch {
	case !granted:
		return netip.Addr{}
	case !tcp:
		return b.settings.nobody
	}
	address := b.freeAddress(name)
	if address.IsValid() {
		b.resolved(name, []netip.Addr{address}, now)
		b.add(name, []netip.Addr{address}, now)
	}
	return address
}

// freeAddress returns the virtual address that a name already has, or an unused one, or the zero value if there is
// none. Services get their addresses from the bottom of each half of the range, so freeAddress uses the last eighth.
// The search starts at a hash of the name, so that agents tend to agree. The caller must hold b.mu.
func (b *Book) freeAddress(name string) netip.Addr {
	virtual := b.settings.virtual
	used := map[netip.Addr]bool{}
	for other, sightings := range b.names {
		for _, s := range sightings {
			if !virtual.Contains(s.Address) {
				continue
			}
			if other == name {
				return s.Address
			}
			used[s.Address] = true
		}
	}
	hash := fnv.New32a()
	hash.Write([]byte(name))
	size := uint32(1) << (32 - virtual.Bits())
	first, count := binary.BigEndian.Uint32(virtual.Addr().AsSlice())+size/8*7, size/8-1 // omits the broadcast address
	for i := range count {
		address, _ := netip.AddrFromSlice(binary.BigEndian.AppendUint32(nil, first+(hash.Sum32()%count+i)%count))
		if !used[address] && !b.settings.taken[address] {
			return address
		}
	}
	return netip.Addr{}
}
