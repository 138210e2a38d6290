package agent

import (
	"context"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/internal/util/broadcast"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// The kernel does not announce new listening sockets, so the agent polls for them. It polls quickly while an
// application is down or listens only on loopback. The next socket may then need another address, and until the
// agent notices, calls fail or the application sees its callers as local.
const (
	quickAppPoll = 100 * time.Millisecond
	slowAppPoll  = time.Second
)

var (
	localhost    = netip.AddrFrom4([4]byte{127, 0, 0, 1})
	callerSource = netip.MustParseAddr(xds.CallerSource)
)

// An appAddress is the address to which the interception rules deliver Envoy's connections to an application.
type appAddress struct {
	address      netip.Addr
	listening    bool // whether an application is listening
	loopbackOnly bool // the application listens only on loopback, so it sees its callers as local
}

// An appTracker tracks where the applications listen. It exists only if the interception rules can show
// callers' addresses.
type appTracker struct {
	users    []uint32 // the applications' Unix users; empty in a pod
	list     func() ([]Socket, error)
	announce func(netip.AddrPort) error // updates a pod's rules; nil on other hosts
	changed  *broadcast.Signal          // signaled when the sockets or the instance's address change
	log      *slog.Logger

	mu       sync.Mutex // guards the following fields
	instance netip.Addr
	sockets  []Socket
	streams  map[xds.Dial]int // the number of streams on which Envoy requests each resource
}

func newAppTracker(instance netip.Addr, users []uint32, log *slog.Logger) *appTracker {
	return &appTracker{instance: instance, users: users, list: acceptingSockets, changed: broadcast.New(), log: log, streams: map[xds.Dial]int{}}
}

// run keeps the addresses up to date until ctx is canceled.
func (t *appTracker) run(ctx context.Context) error {
	for {
		t.refresh()
		interval := slowAppPoll
		for _, port := range t.portsShowingCallers() {
			if at := t.of(port); !at.listening || at.loopbackOnly {
				interval = quickAppPoll
			}
		}
		if err := wait.Sleep(ctx, interval); err != nil {
			return err
		}
	}
}

// refresh reads the listening sockets. On error, it keeps the previous sockets.
func (t *appTracker) refresh() {
	t.mu.Lock()
	defer t.mu.Unlock()
	sockets, err := t.list()
	if err != nil {
		t.log.Debug("cannot list the listening sockets", "error", err)
		return
	}
	slices.SortStableFunc(sockets, func(a, b Socket) int { return a.Address.Compare(b.Address) })
	if !slices.Equal(sockets, t.sockets) {
		t.sockets = sockets
		t.changed.Send()
	}
}

// setInstance records the instance's address, which changes if the host gets another address. It does nothing if t
// is nil.
func (t *appTracker) setInstance(address string) {
	instance, err := netip.ParseAddr(address)
	if t == nil || err != nil {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	if instance != t.instance {
		t.instance = instance
		t.changed.Send()
	}
}

func (t *appTracker) instanceAddress() netip.Addr {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.instance
}

// portsShowingCallers returns the ports on which Envoy currently dials its callers' addresses, in order.
func (t *appTracker) portsShowingCallers() (ports []uint16) {
	t.mu.Lock()
	defer t.mu.Unlock()
	for d := range t.streams {
		if d.Kind == xds.DialHealth {
			ports = append(ports, d.Port)
		}
	}
	slices.Sort(ports)
	return ports
}

// The of method returns the address for a port. A port without a listener gets the address of an application that
// listens on all addresses, so that such an application never sees a caller as local right after it starts.
func (t *appTracker) of(port uint16) appAddress {
	instance, listeners := t.instanceAddress(), t.listeners(port)
	for _, a := range preferredListeners(instance, listeners) {
		if slices.Contains(listeners, a) {
			return appAddress{address: reachListener(instance, a), listening: true, loopbackOnly: a.IsLoopback()}
		}
	}
	return appAddress{address: reachListener(instance, unspecified(instance))}
}

// listeners returns the addresses on which a port's application listens. If the workload's users or root listen on
// the port, the sockets of other users are ignored, so that those users cannot divert the workload's calls.
func (t *appTracker) listeners(port uint16) []netip.Addr {
	t.mu.Lock()
	defer t.mu.Unlock()
	var own, others []netip.Addr
	for _, s := range t.sockets {
		switch {
		case s.Address.Port() != port:
		case len(t.users) == 0 || s.UID == 0 || slices.Contains(t.users, s.UID):
			own = append(own, s.Address.Addr())
		default:
			others = append(others, s.Address.Addr())
		}
	}
	if own == nil {
		return others
	}
	return own
}

// preferredListeners returns the listening addresses that Envoy may use, best first. Callers use the instance's IP
// family, so an application sees their own addresses only in that family. Loopback addresses come last. Most of them
// are left out, because proxies accept outbound calls there.
func preferredListeners(instance netip.Addr, listeners []netip.Addr) []netip.Addr {
	same, other := []netip.Addr{unspecified(instance)}, []netip.Addr{netip.IPv4Unspecified(), netip.IPv6Unspecified()}
	if !instance.IsLoopback() {
		same = append(same, instance)
	}
	for _, a := range listeners {
		switch {
		case a.IsLoopback(), a.Is6() && a.IsLinkLocalUnicast():
		case a.Is4() == instance.Is4():
			same = append(same, a)
		default:
			other = append(other, a)
		}
	}
	return slices.Concat(same, other, []netip.Addr{localhost, instance, netip.IPv6Loopback()})
}

// reachListener returns the address at which to reach a socket that listens on the given address.
func reachListener(instance, listener netip.Addr) netip.Addr {
	switch {
	case !listener.IsUnspecified():
		return listener
	case listener.Is4() == instance.Is4() && !instance.IsLoopback():
		return instance
	case listener.Is4():
		return callerSource // the rules show intercept.StandIn for this address
	}
	return intercept.StandIn6
}

// unspecified returns 0.0.0.0 or ::, whichever is in the IP family of a.
func unspecified(a netip.Addr) netip.Addr {
	if a.Is4() {
		return netip.IPv4Unspecified()
	}
	return netip.IPv6Unspecified()
}

// addTo adds the addresses for the served ports to a host's interception rules. It adds them in both routing modes,
// so that the rules are ready when Envoy starts to use them. It does nothing if t is nil.
func (t *appTracker) addTo(r *intercept.Rules) {
	if t == nil || len(r.Served) == 0 {
		return
	}
	r.CallerSource, r.Listening = callerSource, map[uint16]netip.Addr{}
	for port := range r.Served {
		r.Listening[port] = t.of(port).address
	}
}

// next returns a channel that is closed when the addresses may have changed. If t is nil, the channel is nil.
func (t *appTracker) next() <-chan struct{} {
	if t == nil {
		return nil
	}
	return t.changed.Next()
}

// loopbackOnly returns the ports that would show callers' addresses if their applications did not listen only on
// loopback. It returns nil if t is nil.
func (t *appTracker) loopbackOnly() (ports []uint32) {
	if t == nil {
		return nil
	}
	t.refresh()
	for _, port := range t.portsShowingCallers() {
		if t.of(port).loopbackOnly {
			ports = append(ports, uint32(port))
		}
	}
	return ports
}

// direct returns the address at which the agent itself reaches the application on a port. The result is 127.0.0.1
// if t is nil or if Envoy dials the port there, so that the agent reaches only the applications that Envoy reaches.
func (t *appTracker) direct(port uint16) netip.Addr {
	if t == nil || !t.followsSockets(port) {
		return localhost
	}
	t.refresh()
	if at := t.of(port); at.address != callerSource {
		return at.address
	}
	return localhost
}

// followsSockets reports whether a port is reached at the address where its application listens. A port that the
// workload does not serve is reached there unless Envoy dials all served ports on loopback, as it does when the
// mesh routes by name.
func (t *appTracker) followsSockets(port uint16) bool {
	showing := t.portsShowingCallers()
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.streams[xds.Dial{Kind: xds.DialTCP, Port: port}]+t.streams[xds.Dial{Kind: xds.DialHTTP, Port: port}] > 0 {
		return slices.Contains(showing, port)
	}
	return len(showing) > 0 || len(t.streams) == 0
}
