package hostnet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net"
	"net/netip"
	"slices"
	"sync"
	"syscall"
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

// An AppTracker tracks where the applications listen. It exists only if the interception rules can show
// callers' addresses.
type AppTracker struct {
	users    []uint32 // the applications' Unix users; empty in a pod
	list     func() ([]Socket, error)
	announce func(netip.AddrPort) error // updates a pod's rules; nil on other hosts
	changed  *broadcast.Signal          // signaled when the sockets, the aliases or the instance's address change
	log      *slog.Logger

	mu       sync.Mutex // guards the following fields
	instance netip.Addr
	sockets  []Socket
	streams  map[xds.Dial]int          // the number of streams on which Envoy requests each resource
	aliases  map[uint16]netip.AddrPort // see setAliases
}

// TrackHostApps returns the tracker for the applications of the given Unix users on a host with interception. It logs a
// warning and returns nil if the applications cannot see their callers' addresses.
func TrackHostApps(instance netip.Addr, users []uint32, log *slog.Logger) *AppTracker {
	if err := checkCallerDialer(); err != nil {
		log.Warn("applications will see every caller as 127.0.0.1", "error", err)
		return nil
	}
	t := newAppTracker(instance, users, log)
	t.refresh()
	return t
}

// TrackPodApps is like TrackHostApps, but for a pod. The pod's rules may come from a CNI plugin that is older than the
// sidecar and cannot show callers' addresses.
func TrackPodApps(podAddress string, log *slog.Logger) *AppTracker {
	instance, err := netip.ParseAddr(podAddress)
	if err == nil {
		err = checkPodCallerRules()
	}
	if err != nil {
		log.Warn("applications will see every caller as 127.0.0.1", "error", err)
		return nil
	}
	t := newAppTracker(instance, nil, log)
	t.announce = intercept.Announce
	return t
}

func newAppTracker(instance netip.Addr, users []uint32, log *slog.Logger) *AppTracker {
	return &AppTracker{instance: instance, users: users, list: acceptingSockets, changed: broadcast.New(), log: log, streams: map[xds.Dial]int{}}
}

// Run keeps the addresses up to date until ctx is canceled.
func (t *AppTracker) Run(ctx context.Context) error {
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
func (t *AppTracker) refresh() {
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

// SetInstance records the instance's address, which changes if the host gets another address. It does nothing if t
// is nil.
func (t *AppTracker) SetInstance(address string) {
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

func (t *AppTracker) instanceAddress() netip.Addr {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.instance
}

// portsShowingCallers returns the ports on which Envoy currently dials its callers' addresses, in order.
func (t *AppTracker) portsShowingCallers() (ports []uint16) {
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
func (t *AppTracker) of(port uint16) appAddress {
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
func (t *AppTracker) listeners(port uint16) []netip.Addr {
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
func (t *AppTracker) addTo(r *intercept.Rules) {
	if t == nil || len(r.Served) == 0 {
		return
	}
	r.CallerSource, r.Listening = callerSource, map[uint16]netip.Addr{}
	for port := range r.Served {
		r.Listening[port] = t.of(port).address
	}
}

// next returns a channel that is closed when the addresses may have changed. If t is nil, the channel is nil.
func (t *AppTracker) next() <-chan struct{} {
	if t == nil {
		return nil
	}
	return t.changed.Next()
}

// LoopbackOnly returns the ports that would show callers' addresses if their applications did not listen only on
// loopback. It returns nil if t is nil.
func (t *AppTracker) LoopbackOnly() (ports []uint32) {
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

// Application returns the address at which the agent reaches the application on a port, and whether the application
// is listening. The last result is false unless Envoy shows its callers' addresses on the port.
func (t *AppTracker) Application(port uint16) (address netip.Addr, listening, showsCallers bool) {
	if !slices.Contains(t.portsShowingCallers(), port) {
		return netip.Addr{}, false, false
	}
	address = t.direct(port)
	return address, t.of(port).listening, true
}

// Dial connects to the application on a port, without passing through Envoy. It also works if t is nil.
func (t *AppTracker) Dial(ctx context.Context, port uint16) (net.Conn, error) {
	address, from := t.direct(port), localhost
	if address.Is6() {
		from = netip.IPv6Loopback()
	}
	// The rules redirect the agent's connections to Envoy, unless they come from loopback.
	d := net.Dialer{LocalAddr: &net.TCPAddr{IP: from.AsSlice()}}
	return d.DialContext(ctx, "tcp", netip.AddrPortFrom(address, port).String())
}

// direct returns the address at which the agent itself reaches the application on a port. The result is 127.0.0.1
// if t is nil or if Envoy dials the port there, so that the agent reaches only the applications that Envoy reaches.
func (t *AppTracker) direct(port uint16) netip.Addr {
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
func (t *AppTracker) followsSockets(port uint16) bool {
	showing := t.portsShowingCallers()
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.streams[xds.Dial{Kind: xds.DialTCP, Port: port}]+t.streams[xds.Dial{Kind: xds.DialHTTP, Port: port}] > 0 {
		return slices.Contains(showing, port)
	}
	return len(showing) > 0 || len(t.streams) == 0
}

// callerCheckTimeout limits each connection with which the agent tests whether callers' addresses can be shown.
const callerCheckTimeout = 5 * time.Second

// checkCallerDialer returns an error if the kernel does not let Envoy open its connections to callers' addresses.
func checkCallerDialer() error {
	d := callerDialer()
	l, err := (&net.ListenConfig{Control: d.Control}).Listen(context.Background(), "tcp", d.LocalAddr.String())
	if errors.Is(err, syscall.EPERM) {
		return fmt.Errorf("the kernel does not let Envoy bind a socket to the loopback interface; use Linux 5.7 or later: %w", err)
	} else if err != nil {
		return err
	}
	return l.Close()
}

// checkPodCallerRules connects to a test listener in the way that Envoy connects to an application. It returns an
// error unless the pod's rules deliver the connection and rewrite its source.
func checkPodCallerRules() error {
	if err := checkCallerDialer(); err != nil {
		return err
	}
	l, err := net.ListenTCP("tcp4", &net.TCPAddr{IP: callerSource.AsSlice()})
	if err != nil {
		return err
	}
	defer l.Close()
	at := netip.MustParseAddrPort(l.Addr().String())
	if err := errors.Join(intercept.Announce(at), l.SetDeadline(time.Now().Add(callerCheckTimeout))); err != nil {
		return err
	}
	d := callerDialer()
	d.Timeout = callerCheckTimeout
	client, err := d.Dial("tcp", netip.AddrPortFrom(intercept.StandIn, at.Port()).String())
	if err != nil {
		return fmt.Errorf("the pod's rules did not deliver a test connection: %w", err)
	}
	defer client.Close()
	conn, err := l.Accept()
	if err != nil {
		return fmt.Errorf("the pod's rules did not deliver a test connection: %w", err)
	}
	defer conn.Close()
	if from := netip.MustParseAddrPort(conn.RemoteAddr().String()).Addr(); from != intercept.StandIn {
		return fmt.Errorf("a test connection came from %s instead of %s; check for other NAT rules in the pod", from, intercept.StandIn)
	}
	return nil
}
