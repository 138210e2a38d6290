package resolve

import (
	"maps"
	"net/netip"
	"slices"
	"time"
)

// Most lookup results reach the proxies as endpoints. The results in this file are part of a proxy's configuration
// instead, because they affect clusters that have no endpoints from the servers.

// withholdFor is the longest time that a proxied host stays unreachable while its first lookup is pending. A network
// that has a forward proxy may never respond to queries for public names.
const withholdFor = time.Second

// newLookup returns the state of a name that has not been looked up yet.
func (h *Hosts) newLookup() *lookup {
	l := &lookup{}
	time.AfterFunc(withholdFor, func() {
		h.mu.Lock()
		defer h.mu.Unlock()
		if l.overdue = true; l.addresses == nil && l.failure == nil {
			signal(h.results)
		}
	})
	time.AfterFunc(lookupTimeout, func() { // the lookup may still be queued behind its namespace's other names
		h.mu.Lock()
		defer h.mu.Unlock()
		l.abandoned = true
		h.publishPending()
	})
	return l
}

// Results returns a channel that receives a value when the results of Servers or Withheld may have changed because of
// a lookup. The channel must have only one receiver.
func (h *Hosts) Results() <-chan struct{} { return h.results }

// NeedServers sets whether the names of the servers are resolved even if there are no hosts. It takes effect with the
// next call to SetHosts.
func (h *Hosts) NeedServers(need bool) {
	h.mu.Lock()
	defer h.mu.Unlock()
	h.needsServers = need
}

// Servers returns the known addresses of the given servers, sorted. Each server is an IP address or a host name.
func (h *Hosts) Servers(servers []string) []netip.Addr {
	h.mu.Lock()
	defer h.mu.Unlock()
	known, _ := h.addressesOf(servers)
	return slices.SortedFunc(maps.Keys(known), netip.Addr.Compare)
}

// Withheld returns the clusters of the proxied hosts that proxies must not ask the forward proxy for, sorted. Such a
// host resolves only to addresses that are reserved or belong to the servers, or has not been looked up yet.
func (h *Hosts) Withheld(hosts map[string]Host, servers []string) []string {
	h.mu.Lock()
	defer h.mu.Unlock()
	own, _ := h.addressesOf(servers)
	var out []string
	for cluster, host := range hosts {
		if host.Proxied && !h.mayAskFor(host, own) {
			out = append(out, cluster)
		}
	}
	slices.Sort(out)
	return out
}

// mayAskFor reports whether proxies may ask the forward proxy for a host. h.mu must be held.
func (h *Hosts) mayAskFor(host Host, servers map[netip.Addr]bool) bool {
	if a, err := netip.ParseAddr(host.Name); err == nil {
		return host.permits(a.Unmap(), servers)
	}
	switch l := h.names[host.Name]; {
	case l == nil:
		return false
	case l.addresses == nil:
		return l.failure != nil || l.overdue
	default:
		return slices.ContainsFunc(l.addresses, func(a netip.Addr) bool { return host.permits(a, servers) })
	}
}

// needsAddresses reports whether calls fail if a name cannot be resolved. h.mu must be held.
func (h *Hosts) needsAddresses(name string) bool {
	for _, host := range h.hosts {
		if host.Name == name && !host.Proxied {
			return true
		}
	}
	return slices.Contains(h.servers, name)
}
