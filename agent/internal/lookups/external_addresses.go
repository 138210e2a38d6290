package lookups

import (
	"maps"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/xds"
)

const (
	// maxPerName is the number of addresses that a Book keeps for one name.
	maxPerName = 64
	// maxUnderWildcards is the number of addresses that a Book keeps for all names that match only wildcards. Exact hosts
	// do not count, so an application cannot displace them by resolving many names.
	maxUnderWildcards = 4096
	// keepReplaced is how long a Book keeps an address after the name's responses have stopped listing it. Applications
	// cache addresses for much longer than DNS permits.
	keepReplaced = 24 * time.Hour
)

// A Book holds the addresses of the external services' hosts. Its methods are safe for concurrent use.
//
// A Book accepts responses from any DNS server, because an entry only decides which connections reach the proxy and
// for which host. The proxy checks the host's grant, and then connects to the host instead of the dialed address.
type Book struct {
	recent *Recent

	mu       sync.Mutex
	settings settings
	byHost   map[string][]*xds.InterceptedService // keyed by exact hosts and wildcards
	names    map[string][]Sighting                // oldest first
	version  uint64
}

// settings holds the parts of a proxy's configuration that a Book depends on.
type settings struct {
	services []xds.InterceptedService
	refuse   bool
	virtual  netip.Prefix
	nobody   netip.Addr
	taken    map[netip.Addr]bool // the virtual addresses of services
}

// A Sighting records that a name has resolved to an address.
type Sighting struct {
	Address netip.Addr
	// Seen is when the address was last in a response, or the zero value if that is unknown.
	Seen time.Time
	// Replaced is true if the latest response for the address's IP family did not list the address.
	Replaced bool `json:",omitempty"`
}

// NewBook returns an empty Book. It consults recent to tell apart the hosts that share an address.
func NewBook(recent *Recent) *Book { return &Book{recent: recent, names: map[string][]Sighting{}} }

// Configure sets the services, and reports whether they have changed. It forgets the names that belong to no service,
// and adds the recent lookups of the names that do. A nil argument means that there are no services.
func (b *Book) Configure(to *xds.Intercepted) (changed bool) {
	var next settings
	if to != nil && len(to.External) > 0 {
		next = settings{to.External, to.Refuse, to.Virtual, to.Nobody, map[netip.Addr]bool{}}
		for line := range strings.Lines(to.Hosts) {
			text, _, _ := strings.Cut(line, " ")
			address, _ := netip.ParseAddr(text) // the resolver reports invalid lines
			next.taken[address] = true
		}
	}
	b.mu.Lock()
	defer b.mu.Unlock()
	changed = !reflect.DeepEqual(next.services, b.settings.services)
	b.settings, b.byHost = next, map[string][]*xds.InterceptedService{}
	for i, s := range next.services {
		for _, host := range s.Hosts {
			b.byHost[host] = append(b.byHost[host], &next.services[i])
		}
	}
	for name, sightings := range b.names {
		b.names[name] = slices.DeleteFunc(sightings, func(s Sighting) bool { return next.taken[s.Address] })
		if len(b.names[name]) == 0 || len(b.match(name)) == 0 {
			delete(b.names, name)
		}
	}
	for name, addresses := range b.recent.byName() {
		if b.names[name] == nil && len(b.match(name)) > 0 {
			b.add(name, b.plausible(addresses), time.Time{})
		}
	}
	b.version++
	return changed
}

// A match is the service that a name selects on some ports.
type match struct {
	*xds.InterceptedService
	exact bool
}

// match returns the services of a name by ranges of ports, which do not overlap. An exact host beats a wildcard, and a
// longer wildcard beats a shorter one. The caller must hold b.mu.
func (b *Book) match(name string) map[names.PortRange]match {
	var found map[names.PortRange]match
	var inRanges names.PortSet
	for host, rest, more := name, name, true; more; host = "*." + rest {
		for _, s := range b.byHost[host] {
			if found == nil {
				found = map[names.PortRange]match{}
			}
			for _, port := range s.Ports {
				one := names.PortRange{First: port, Last: port}
				if _, taken := found[one]; !taken && !inRanges.Contains(uint32(port)) {
					found[one] = match{s, host == name}
				}
			}
			if s.PortRanges != nil {
				inRanges = names.NewPortSet(nil, slices.Concat(inRanges, s.PortRanges)...)
				for _, r := range s.PortRanges.Without(names.NewPortSet(nil, slices.Collect(maps.Keys(found))...)) {
					found[r] = match{s, host == name}
				}
			}
		}
		_, rest, more = strings.Cut(rest, ".")
	}
	return found
}

// Exact returns the exact hosts of the services, or only those of TCP services.
func (b *Book) Exact(onlyTCP bool) (hosts []string) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for host, services := range b.byHost {
		if !strings.HasPrefix(host, "*") && (!onlyTCP || slices.ContainsFunc(services, func(s *xds.InterceptedService) bool { return s.TCP })) {
			hosts = append(hosts, host)
		}
	}
	slices.Sort(hosts)
	return hosts
}

// Resolved is like Learn for a lookup that an application has made. It also records the lookup in the Book's Recent.
func (b *Book) Resolved(name string, addresses []netip.Addr, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.resolved(name, addresses, now)
	b.learn(name, addresses, now)
}

// resolved records a lookup in b.recent. The caller must hold b.mu.
func (b *Book) resolved(name string, addresses []netip.Addr, now time.Time) {
	if slices.ContainsFunc(addresses, func(a netip.Addr) bool { return b.recent.Name(a) != name && b.lists(a) }) {
		b.version++ // see choose
	}
	b.recent.Add(name, addresses, now)
}

// lists reports whether any name has an address. The caller must hold b.mu.
func (b *Book) lists(address netip.Addr) bool {
	for _, sightings := range b.names {
		if slices.ContainsFunc(sightings, func(s Sighting) bool { return s.Address == address }) {
			return true
		}
	}
	return false
}

// Learn records the addresses of a name, if the name belongs to a service.
func (b *Book) Learn(name string, addresses []netip.Addr, now time.Time) {
	b.mu.Lock()
	defer b.mu.Unlock()
	b.learn(name, addresses, now)
}

func (b *Book) learn(name string, addresses []netip.Addr, now time.Time) {
	if len(b.match(name)) > 0 {
		b.add(name, b.plausible(addresses), now)
	}
}

// plausible returns the addresses that an external host can have. The owner of a host's DNS zone must not be able to
// capture the calls to a service's virtual address.
func (b *Book) plausible(addresses []netip.Addr) []netip.Addr {
	return slices.DeleteFunc(slices.Clone(addresses), func(a netip.Addr) bool {
		return !a.IsValid() || a.IsUnspecified() || a.IsMulticast() || b.settings.virtual.Contains(a)
	})
}

// add records one response. The caller must hold b.mu.
func (b *Book) add(name string, addresses []netip.Addr, now time.Time) {
	if len(addresses) == 0 {
		return
	}
	addresses = slices.Compact(slices.SortedFunc(slices.Values(addresses), netip.Addr.Compare))
	old := b.names[name]
	var next []Sighting
	for _, s := range old {
		sameFamily := func(a netip.Addr) bool { return a.Is4() == s.Address.Is4() }
		s.Replaced = s.Replaced || slices.ContainsFunc(addresses, sameFamily)
		if !slices.Contains(addresses, s.Address) && (!s.Replaced || s.Seen.IsZero() || now.Sub(s.Seen) < keepReplaced) {
			next = append(next, s)
		}
	}
	for _, address := range addresses {
		next = append(next, Sighting{Address: address, Seen: now})
	}
	next = next[max(0, len(next)-maxPerName):]
	b.names[name] = next
	if !maps.Equal(replacedByAddress(old), replacedByAddress(next)) {
		b.version++
		b.evict(name)
	}
}

func replacedByAddress(sightings []Sighting) map[netip.Addr]bool {
	out := map[netip.Addr]bool{}
	for _, s := range sightings {
		out[s.Address] = s.Replaced
	}
	return out
}

// evict enforces maxUnderWildcards. It forgets the names that were resolved longest ago, but never the given name. The
// caller must hold b.mu.
func (b *Book) evict(keep string) {
	for {
		total, oldest, seen := 0, "", time.Time{}
		for name, sightings := range b.names {
			if b.byHost[name] != nil {
				continue
			}
			total += len(sightings)
			if last := sightings[len(sightings)-1].Seen; name != keep && (oldest == "" || last.Before(seen)) {
				oldest, seen = name, last
			}
		}
		if total <= maxUnderWildcards {
			return
		}
		delete(b.names, oldest)
	}
}

// Version returns a number that increases whenever the result of Routes may have changed.
func (b *Book) Version() uint64 {
	b.mu.Lock()
	defer b.mu.Unlock()
	return b.version
}

// Sightings returns a copy of the Book's content, for Restore.
func (b *Book) Sightings() map[string][]Sighting {
	b.mu.Lock()
	defer b.mu.Unlock()
	out := make(map[string][]Sighting, len(b.names))
	for name, sightings := range b.names {
		out[name] = slices.Clone(sightings)
	}
	return out
}

// Restore adds the content of an earlier Book. Call it before Configure.
func (b *Book) Restore(saved map[string][]Sighting) {
	b.mu.Lock()
	defer b.mu.Unlock()
	for name, sightings := range saved {
		if sightings = slices.DeleteFunc(sightings, func(s Sighting) bool { return !s.Address.IsValid() }); len(sightings) > 0 {
			b.names[name] = sightings
		}
	}
}
