// Package lookups remembers the addresses to which host names have resolved, so that the agent can tell which name
// an application meant when it connects to an address.
package lookups

import (
	"container/list"
	"context"
	"errors"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"
)

// maxRecent is the number of addresses for which Recent keeps a name.
const maxRecent = 4096

// maxEarlier is the number of changes of its name that Recent keeps for an address.
const maxEarlier = 32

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
	history []namedSince // oldest first; the last element has the name
}

type namedSince struct {
	name  string
	since time.Time
}

// Add records that a name has resolved to the addresses. At the limit, it forgets the oldest addresses.
func (r *Recent) Add(name string, addresses []netip.Addr, now time.Time) {
	r.mu.Lock()
	defer r.mu.Unlock()
	if r.byAddress == nil {
		r.byAddress = map[netip.Addr]*list.Element{}
	}
	for _, address := range addresses {
		address = address.Unmap()
		var old recentLookup
		if e, ok := r.byAddress[address]; ok {
			old = r.order.Remove(e).(recentLookup)
		}
		if old.name != name {
			if len(old.history) > maxEarlier { // the oldest remaining name stands in for the forgotten one
				old.history[1].since = old.history[0].since
				old.history = old.history[1:]
			}
			old.history = append(old.history, namedSince{name, now})
		}
		r.byAddress[address] = r.order.PushBack(recentLookup{address, name, old.history})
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

// NameAt is like Name, but ignores the lookups after the given time. Servers often share an address, and a report about a
// connection arrives after the application's next lookup.
func (r *Recent) NameAt(address netip.Addr, at time.Time) string {
	r.mu.Lock()
	defer r.mu.Unlock()
	for _, n := range slices.Backward(r.history(address)) {
		if !n.since.After(at) {
			return n.name
		}
	}
	return ""
}

// Lacks reports whether applications have resolved names, but neither those lookups nor /etc/hosts map the given name to
// the address.
func (r *Recent) Lacks(name string, address netip.Addr) bool {
	r.mu.Lock()
	lacks := len(r.byAddress) > 0 && !slices.ContainsFunc(r.history(address), func(n namedSince) bool { return n.name == name })
	r.mu.Unlock()
	return lacks && !inHostsFile(name, address)
}

// hostsFile is a resolver that sends no queries.
var hostsFile = net.Resolver{PreferGo: true, Dial: func(context.Context, string, string) (net.Conn, error) { return nil, errors.ErrUnsupported }}

func inHostsFile(name string, address netip.Addr) bool {
	listed, _ := hostsFile.LookupNetIP(context.Background(), "ip", name) // fails if the file lacks the name
	return slices.ContainsFunc(listed, func(a netip.Addr) bool { return a.Unmap() == address.Unmap() })
}

// history returns the names of an address. The caller must hold r.mu.
func (r *Recent) history(address netip.Addr) []namedSince {
	if e, ok := r.byAddress[address.Unmap()]; ok {
		return e.Value.(recentLookup).history
	}
	return nil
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
