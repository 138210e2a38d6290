package hostnet

import (
	"context"
	"fmt"
	"io"
	"log/slog"
	"maps"
	"math/rand/v2"
	"net"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/internal/net/hostaddr"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
)

// Envoy accepts a served port on every address of the host, and the application must receive each call at the address
// that the caller dialed. Envoy's connection to the application has no room for that address, because its destination
// carries the caller's address (see xds.Dial). Envoy therefore dials an alias port, which the rules translate to one
// further address and served port.
const (
	firstAlias, lastAlias = 61000, 65535 // above the default ephemeral range
	// maxAliases limits the rules and the file descriptors. Calls without an alias arrive at the instance's address.
	maxAliases = 256
	// maxFurther is the number of further addresses that the servers accept for an instance.
	maxFurther = 64
	// addressPoll is how often the agent lists the host's addresses, in case it has missed a notification.
	addressPoll = 10 * time.Second
)

// A FurtherAddress is an address that the host has in addition to the instance's own.
type FurtherAddress struct {
	Address netip.Addr
	Closed  []uint16 // the served ports that refuse every connection at the address; sorted
}

// furtherAddresses tracks the host's further addresses, and their part of the interception rules.
type furtherAddresses struct {
	own     func() []string // returns the instance's listening and dial addresses
	log     *slog.Logger
	changed *broadcast.Signal // signaled when current changes

	mu      sync.Mutex // guards the following fields
	host    []netip.Addr
	aliases map[netip.AddrPort]alias
	closed  []netip.AddrPort // the latest value of Rules.Closed
	planned []FurtherAddress // the addresses in the latest result of addTo
	current []FurtherAddress // the addresses in the loaded rules; nil until there are any rules
}

type alias struct {
	port uint16
	lock io.Closer
}

// newFurtherAddresses returns a tracker that keeps the aliases of the agent's previous run, which a running Envoy still
// dials.
func newFurtherAddresses(own func() []string, saved intercept.Rules, log *slog.Logger) *furtherAddresses {
	f := &furtherAddresses{own: own, log: log, changed: broadcast.New(), aliases: map[netip.AddrPort]alias{}, closed: saved.Closed}
	for port, to := range saved.Aliases {
		if lock, err := lockAlias(port); err == nil {
			f.aliases[to] = alias{port, lock}
		}
	}
	f.refresh()
	return f
}

// run calls notify whenever the host's addresses have changed, until ctx is canceled.
func (f *furtherAddresses) run(ctx context.Context, notify func()) {
	for events := addressEvents(ctx); ; {
		if f.refresh() {
			notify()
		}
		if wait.SleepUnless(ctx, addressPoll, events) != nil {
			return
		}
	}
}

// refresh reads the host's addresses, and reports whether they have changed. On error, it keeps the previous addresses.
func (f *furtherAddresses) refresh() (changed bool) {
	all, err := hostaddr.List()
	if err != nil {
		f.log.Debug("cannot list the host's addresses", "error", err)
		return false
	}
	var host []netip.Addr
	for _, a := range all {
		host = append(host, a.Prefix.Addr())
	}
	f.mu.Lock()
	defer f.mu.Unlock()
	if changed, f.host = !slices.Equal(host, f.host), host; changed && len(host) > maxFurther+1 {
		f.log.Warn("the host has too many addresses; list the remaining ones one by one in the Workload's addresses", "addresses", len(host), "limit", maxFurther)
	}
	return changed
}

// addTo adds the aliases and the closed ports to the rules. The apps parameter may be nil, and listed is true if
// the Workload lists any address. Otherwise, the proxy delivers the calls to every address in the instance's own IP family,
// wherever the application listens.
func (f *furtherAddresses) addTo(r *intercept.Rules, apps *AppTracker, listed bool) {
	own, ports := f.own(), slices.Sorted(maps.Keys(r.Served))
	listening, _ := netip.ParseAddr(own[0]) // the instance's listening address is always valid
	f.mu.Lock()
	defer f.mu.Unlock()
	f.planned = f.others(own)
	var open []netip.AddrPort
	for n := range f.planned {
		further := &f.planned[n]
		for _, port := range ports {
			at := netip.AddrPortFrom(further.Address, port)
			// A port keeps its state while nothing listens, so that restarting an application changes no report.
			closed := apps.closes(at) || apps != nil && len(apps.listeners(port)) == 0 && slices.Contains(f.closed, at)
			if closed && !listed && further.Address.Is6() == listening.Is6() {
				continue
			}
			if closed {
				r.Closed = append(r.Closed, at)
			}
			if closed || closesToAll(r.ClosedFamily, at) {
				further.Closed = append(further.Closed, port)
			} else if apps != nil && len(open) < maxAliases {
				open = append(open, at)
			}
		}
	}
	f.closed = r.Closed
	f.assignAliases(open, r.Served, apps)
	for to, a := range f.aliases {
		if r.Aliases == nil {
			r.Aliases = map[uint16]netip.AddrPort{}
		}
		r.Aliases[a.port] = to
	}
}

// assignAliases gives each of the open ports an alias, and releases the other aliases. The caller must hold f.mu.
func (f *furtherAddresses) assignAliases(open []netip.AddrPort, served map[uint16]uint16, apps *AppTracker) {
	for to, a := range f.aliases {
		if !slices.Contains(open, to) || served[a.port] != 0 {
			_ = a.lock.Close() // nothing was written
			delete(f.aliases, to)
		}
	}
	const attempts = 100
	for _, to := range open {
		for n := 0; n < attempts && f.aliases[to].port == 0; n++ {
			port := uint16(firstAlias + rand.IntN(lastAlias+1-firstAlias))
			if served[port] != 0 || len(apps.listeners(port)) > 0 { // another workload may serve the port
				continue
			}
			if lock, err := lockAlias(port); err == nil {
				f.aliases[to] = alias{port, lock}
			}
		}
	}
}

// lockAlias reserves an alias port among the agents of a host, whose rules cannot tell proxies of the same Unix user apart.
// The lock is an abstract Unix socket, so it occupies no TCP port and ends with the process.
func lockAlias(port uint16) (io.Closer, error) {
	return net.ListenPacket("unixgram", fmt.Sprint("@ztmesh/alias/", port))
}

// loaded records that the latest result of addTo is in the kernel.
func (f *furtherAddresses) loaded() {
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.current == nil || !slices.EqualFunc(f.current, f.planned, FurtherAddress.Equal) {
		f.current = f.planned
		f.changed.Send()
	}
}

// release releases the aliases for the agent's next run.
func (f *furtherAddresses) release() {
	f.mu.Lock()
	defer f.mu.Unlock()
	f.assignAliases(nil, nil, nil)
}

// Equal reports whether two addresses and their closed ports are the same.
func (a FurtherAddress) Equal(b FurtherAddress) bool {
	return a.Address == b.Address && slices.Equal(a.Closed, b.Closed)
}

// FurtherAddresses returns the host's further addresses, and a channel that is closed when they change. The closed ports
// are unknown until the first rules are loaded.
func (i *Interceptor) FurtherAddresses() (list []FurtherAddress, loaded bool, changed <-chan struct{}) {
	f, own := i.further, i.further.own()
	f.mu.Lock()
	defer f.mu.Unlock()
	if f.current == nil {
		return f.others(own), false, f.changed.Next()
	}
	return f.current, true, f.changed.Next()
}

// others returns the host's addresses other than the instance's own. The result is not nil. The caller must hold f.mu.
func (f *furtherAddresses) others(own []string) []FurtherAddress {
	out := []FurtherAddress{}
	for _, a := range f.host {
		if !slices.Contains(own, a.String()) && len(out) < maxFurther {
			out = append(out, FurtherAddress{Address: a})
		}
	}
	return out
}

// closes reports whether an application would refuse a call to a further address without the mesh, because it listens on
// other addresses instead. An application that listens only on loopback relies on the proxy, and closes nothing.
func (t *AppTracker) closes(at netip.AddrPort) bool {
	if t == nil {
		return false
	}
	listeners := t.listeners(at.Port())
	return slices.ContainsFunc(listeners, func(a netip.Addr) bool { return !a.IsLoopback() }) &&
		!slices.Contains(listeners, at.Addr()) && !slices.Contains(listeners, unspecified(at.Addr()))
}

// setAliases records the aliases that the loaded rules translate. It does nothing if t is nil.
func (t *AppTracker) setAliases(aliases map[uint16]netip.AddrPort) {
	if t == nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if !maps.Equal(aliases, t.aliases) {
		t.aliases = aliases
		t.changed.Send()
	}
}

// aliasesOf returns the alias of each further address at which a port's application accepts calls, or may once it starts.
func (t *AppTracker) aliasesOf(port uint16) map[netip.Addr]uint16 {
	t.mu.Lock()
	aliases := t.aliases
	t.mu.Unlock()
	out := map[netip.Addr]uint16{}
	for alias, to := range aliases {
		if to.Port() == port && !t.closes(to) && !t.of(port).loopbackOnly {
			out[to.Addr()] = alias
		}
	}
	return out
}
