// Package lookups remembers the addresses to which host names have resolved, so that the agent can tell which name
// an application meant when it connects to an address.
package lookups

import (
	"container/list"
	"net/netip"
	"sync"
)

// maxRecent is the number of addresses for which Recent keeps a name.
const maxRecent = 4096

// Recent remembers the name that applications last resolved to each address. The names come from DNS servers that
// the applications chose, so they may describe a connection but must never authorize it.
//
// The zero value is ready to use. The methods are safe for concurrent use.
type Recent struct {
	mu        sync.Mutex
	order     list.List // recentLookup values, oldest first
	byAddress map[netip.Addr]*list.Element
}

type recentLookup struct {
	address netip.Addr
	name    string
}

// Add records that a name has resolved to the addresses. At the limit, it forgets the oldest addresses.
func (r *Recent) Add(name string, addresses []netip.Addr) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byAddress == nil {
		r.byAddress = map[netip.Addr]*list.Element{}
	}
	for _, address := range addresses {
		address = address.Unmap()
		if old, ok := r.byAddress[address]; ok {
			r.order.Remove(old)
		}
		r.byAddress[address] = r.order.PushBack(recentLookup{address, name})
		if r.order.Len() > maxRecent {
			delete(r.byAddress, r.order.Remove(r.order.Front()).(recentLookup).address)
		}
	}
}

// Name returns the name that last resolved to an address, in lowercase and without a final dot. It returns "" if it
// has no such name. The name is the one that the application asked for, not the target of a CNAME record.
func (r *Recent) Name(address netip.Addr) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	if e, ok := r.byAddress[address.Unmap()]; ok {
		return e.Value.(recentLookup).name
	}
	return ""
}

// byName returns the addresses of each name.
func (r *Recent) byName() map[string][]netip.Addr {
	r.mu.Lock()
	defer r.mu.Unlock()
	out := map[string][]netip.Addr{}
	for address, e := range r.byAddress {
		name := e.Value.(recentLookup).name
		out[name] = append(out[name], address)
	}
	return out
}
