package hostnet

import (
	"cmp"
	"context"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"sync"
	"time"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// The local proxy acknowledges an application's data and answers its keepalives, so the application cannot notice that the
// peer's host is lost. The kernel retransmits the proxy's copy of the data for 15 minutes, and ends the proxy's idle
// connection after a minute. The agent ends a connection sooner if it has been retransmitting for the whole timeout, which
// outlasts the pause of a VM. It ends the connection early if an application has asked for fast detection with a short
// keepalive period, or if the address has moved to a host that silently drops the connection's packets.
const (
	lostPoll = 2 * time.Second // halved while a connection is unanswered
	// minUnanswered keeps a single lost probe from ending a connection whose probes are far apart.
	minUnanswered = 3
	// shortKeepalive is a little less than 15 seconds, which Go programs use without asking for it.
	shortKeepalive = 14500 * time.Millisecond
	// shortBusyKeepalive applies to a busy connection, all of whose readings may be only about half of its period.
	shortBusyKeepalive = 6 * time.Second
	// sameTime is the precision with which the kernel reports when connections have received data.
	sameTime = 10 * time.Millisecond
	// forwardingDelay is how long a busy Envoy may take to pass data to the application.
	forwardingDelay = 250 * time.Millisecond
	// maxPairDistance is the longest time between the last data on two connections of which one carries the other.
	maxPairDistance = time.Second
)

// The values of idiag_timer in linux/inet_diag.h.
const (
	retransmitTimer  = 1
	keepaliveTimer   = 2
	windowProbeTimer = 4 // a peer that is only slow to read answers these probes
)

// A tcpConnection is an open connection that has one of the timers above.
type tcpConnection struct {
	connectionID
	uid        uint32
	unanswered int           // retransmissions or probes
	expires    time.Duration // until the timer fires
	silence    time.Duration // since the peer last sent data or an acknowledgment; one of the details
	received   time.Duration // since the peer last sent data; one of the details
	closing    bool          // one side has closed the connection
	busy       bool          // data has passed within the last keepalive period; one of the details
}

type connectionID struct {
	local, peer netip.AddrPort
	timer       byte
}

// LostHosts ends Envoy's connections to instances whose hosts have stopped responding, and its idle connections to other
// such hosts.
//
// The kernel doubles the pause between retransmissions, so a connection with data survives only an outage of a little less
// than half the Timeout. The keepalives of a host's containers, and those of the agent's own Unix user, go unnoticed.
type LostHosts struct {
	Accepted Accepted
	Timeout  time.Duration
	// Early replaces Timeout if an application has a short keepalive period, or if the address has moved.
	Early   time.Duration
	Answers HostProbe
	// Intercepted reports whether the rules lead a Unix user's connections to Envoy.
	Intercepted func(uid uint32) bool
	End         func(ctx context.Context, local, peer netip.AddrPort) error
	Logger      *slog.Logger

	// Both maps cover the time during which some connection is unanswered.
	waiting map[connectionID]outage    // Envoy's unanswered connections
	periods map[connectionID]keepalive // of the applications' connections
}

// A keepalive holds the readings of a keepalive timer. The kernel shows only the time that is left, so a single reading may be
// less than the period. It hides the timer while data is unacknowledged.
type keepalive struct {
	period      time.Duration // the longest reading
	first, last time.Time     // of the readings
}

// An outage is the history of an unanswered connection.
//
// An address has moved if it accepts new connections, but ignores a retransmission. New connections alone prove nothing,
// because a host that has resumed also accepts them while an old connection waits for its next retransmission.
type outage struct {
	since      time.Time      // when the connection was first seen unanswered
	port       xds.DialedPort // zero unless the peer is an instance
	unanswered int            // at the last poll
	// answeredAt is the value of unanswered from which the address has accepted every probe, or 0.
	answeredAt int
}

// Run watches the connections until ctx is canceled.
func (l *LostHosts) Run(ctx context.Context) error { return l.run(ctx, tcpConnections) }

func (l *LostHosts) run(ctx context.Context, list func(details bool) ([]tcpConnection, error)) error {
	var answered map[netip.AddrPort]bool
	for pause := lostPoll; wait.Sleep(ctx, pause) == nil; {
		all, _ := list(false) // without the socket table, the kernel's own timeouts apply
		var to callees
		if slices.ContainsFunc(all, tcpConnection.isUnanswered) {
			to = readCallees(l.Accepted)
			for id, o := range l.waiting { // a lost instance may leave the configuration before the Timeout
				if !to.has(id.peer) {
					to.instances[id.peer] = o.port
				}
			}
		}
		if pause = lostPoll; !slices.ContainsFunc(all, to.awaits) {
			l.waiting, l.periods, answered = nil, nil, nil
			continue
		}
		all, _ = list(true) // the details triple the size of the dump
		for _, c := range l.lost(all, to, answered) {
			if err := l.End(ctx, c.local, c.peer); err != nil {
				l.Logger.Warn("cannot terminate a connection to a host that does not respond", "instance", c.peer, "error", err)
			} else {
				l.Logger.Info("terminated a connection to a host that does not respond", "instance", c.peer,
					"silent_for", c.silence.Round(time.Second).String(), "fix", "raise lost-host-timeout if connections must survive such outages")
			}
		}
		next := time.Now().Add(lostPoll / 2)
		answered = l.probe(ctx, all, to, next)
		pause = time.Until(next)
	}
	return nil
}

// probe returns the instances that have left a connection unanswered for a while, but accept a new one before the deadline.
func (l *LostHosts) probe(ctx context.Context, all []tcpConnection, to callees, deadline time.Time) map[netip.AddrPort]bool {
	ctx, cancel := context.WithDeadline(ctx, deadline)
	defer cancel()
	silent := map[netip.AddrPort]bool{}
	for _, c := range all {
		if to.has(c.peer) && c.isUnanswered() && c.unanswered >= minUnanswered && c.silence >= l.Early/2 {
			silent[c.peer] = true
		}
	}
	var probes sync.WaitGroup
	var mu sync.Mutex
	answered := map[netip.AddrPort]bool{}
	for at := range silent {
		probes.Go(func() {
			how, ok := readPeerCheck(l.Accepted, to.instances[at])
			ok = ok && l.Answers(ctx, at, how)
			mu.Lock()
			defer mu.Unlock()
			answered[at] = ok
		})
	}
	probes.Wait()
	return answered
}

// isOwn reports whether a connection belongs to the Unix user of the agent and Envoy.
func (c tcpConnection) isOwn() bool { return int(c.uid) == os.Getuid() }

func (c tcpConnection) isUnanswered() bool { return c.unanswered > 0 && c.isOwn() }

// lost records the state of the connections, and returns those that must end. The answered parameter is the result of
// the probes since the previous call.
func (l *LostHosts) lost(all []tcpConnection, to callees, answered map[netip.AddrPort]bool) (out []tcpConnection) {
	shortest := l.shortKeepalives(all, to)
	before := l.waiting
	l.waiting = map[connectionID]outage{}
	for _, c := range all {
		if !to.awaits(c) {
			continue
		}
		o, known := before[c.connectionID]
		if !known || c.unanswered < o.unanswered { // the peer has answered in between
			o = outage{since: time.Now(), port: to.instances[c.peer]}
		}
		if !answered[c.peer] {
			o.answeredAt = 0
		} else if o.answeredAt == 0 {
			o.answeredAt = c.unanswered
		}
		// The count of the previous poll gives the peer time to answer the retransmission.
		hurry := o.answeredAt > 0 && o.unanswered > o.answeredAt
		o.unanswered = c.unanswered
		l.waiting[c.connectionID] = o

		waited := c.silence
		if c.timer != keepaliveTimer { // the connection may have been silent for long before it began to retransmit
			waited = min(waited, time.Since(o.since))
		}
		if period, ok := shortest[c.connectionID]; ok && waited >= 2*period {
			hurry = true
		}
		if c.unanswered >= minUnanswered && (hurry && waited >= l.Early || c.timer != keepaliveTimer && waited >= l.Timeout) {
			out = append(out, c)
		}
	}
	return out
}

// shortKeepalives records the applications' keepalive periods. It returns the short ones, by the unanswered connections of
// Envoy that carry those applications' data.
func (l *LostHosts) shortKeepalives(all []tcpConnection, to callees) map[connectionID]time.Duration {
	now, periods, shortest := time.Now(), map[connectionID]keepalive{}, map[connectionID]time.Duration{}
	for id, k := range l.periods {
		if now.Sub(k.last) < l.Timeout {
			periods[id] = k
		}
	}
	candidates := map[netip.AddrPort][]tcpConnection{} // by the address that the applications have dialed
	for _, app := range all {
		if app.timer != keepaliveTimer || app.isOwn() || !app.peer.Addr().IsLoopback() && !l.Intercepted(app.uid) {
			continue
		}
		k := periods[app.connectionID]
		period := max(k.period, app.silence+app.expires)
		k = keepalive{period, cmp.Or(k.first, now), now}
		periods[app.connectionID] = k
		restarted := now.Sub(k.first) > period // the readings span a restart of the timer
		if period >= shortKeepalive || app.busy && (period >= shortBusyKeepalive || !restarted) || app.closing {
			continue
		}
		if _, known := candidates[app.peer]; !known {
			candidates[app.peer] = to.behind(app.peer, all)
		}
		for _, id := range carriers(app, candidates[app.peer], to) {
			shortest[id] = min(period, cmp.Or(shortest[id], period))
		}
	}
	l.periods = periods
	return shortest
}

// carriers returns the unanswered candidates that seem to carry an application's connection, so that other applications
// keep theirs. Envoy does not report the pairs, but both connections of a pair have received their last data at about the
// same time. After a wrong guess, the application's connection is still open, and the next poll tries the next candidate.
func carriers(app tcpConnection, candidates []tcpConnection, to callees) (out []connectionID) {
	distance := func(c tcpConnection) time.Duration {
		if c.unanswered == 0 { // such a guess would never be corrected, so it must be clearly better
			return (c.received - app.received).Abs() + forwardingDelay
		}
		return (c.received - app.received).Abs()
	}
	nearest := maxPairDistance
	for _, c := range candidates {
		nearest = min(nearest, distance(c))
	}
	for _, c := range candidates {
		if distance(c)-nearest <= sameTime && to.awaits(c) {
			out = append(out, c.connectionID)
		}
	}
	return out
}

// callees describes where Envoy calls other proxies.
type callees struct {
	instances map[netip.AddrPort]xds.DialedPort
	dialed    map[netip.AddrPort][]netip.AddrPort // the instances behind each address that applications are known to dial
}

func (to callees) has(instance netip.AddrPort) bool { return to.instances[instance].Cluster != "" }

// awaits reports whether a connection of Envoy is waiting for an instance's answer, or for any answer to a keepalive.
func (to callees) awaits(c tcpConnection) bool {
	return c.isUnanswered() && (to.has(c.peer) || c.timer == keepaliveTimer)
}

// behind returns the connections of Envoy to which an application's connection to an address may have been forwarded.
func (to callees) behind(dialed netip.AddrPort, all []tcpConnection) (out []tcpConnection) {
	for _, c := range all {
		if c.isOwn() && to.leads(dialed, c.peer) {
			out = append(out, c)
		}
	}
	return out
}

// leads reports whether an application's connection to an address may have been forwarded to an instance.
func (to callees) leads(dialed, instance netip.AddrPort) bool {
	if instances, ok := to.dialed[dialed]; ok {
		return slices.Contains(instances, instance)
	}
	return dialed == instance || to.has(instance) && !to.has(dialed) && !dialed.Addr().IsLoopback() && dialed.Port() == instance.Port()
}

// NoLongerCalled returns those addresses that are not among the instances that Envoy may call.
func NoLongerCalled(accepted Accepted, addresses []netip.AddrPort) []netip.AddrPort {
	if len(addresses) == 0 {
		return nil
	}
	return slices.DeleteFunc(slices.Clone(addresses), readCallees(accepted).has)
}

func readCallees(accepted Accepted) callees {
	to := callees{map[netip.AddrPort]xds.DialedPort{}, map[netip.AddrPort][]netip.AddrPort{}}
	clusters := map[string][]netip.AddrPort{}
	for _, r := range accepted.Resources(xds.EndpointType) {
		if _, toMesh := xds.ReadPeerCheck(accepted.Resource(xds.ClusterType, r.Name).GetResource(), nil); toMesh {
			clusters[r.Name], _ = xds.ReadEndpoints(r.GetResource())
			for _, at := range clusters[r.Name] {
				to.instances[at] = xds.DialedPort{Cluster: r.Name}
			}
		}
	}
	peers, targets := accepted.Resource(xds.ExtensionType, xds.PeersName), accepted.Resource(xds.ExtensionType, xds.DialedTargetsName)
	for dialed, port := range xds.ReadDialedPorts(peers.GetResource(), targets.GetResource()) {
		if to.dialed[dialed] = clusters[port.Cluster]; port.Instance.IsValid() {
			to.instances[port.Instance], to.dialed[dialed] = port, []netip.AddrPort{port.Instance}
		}
	}
	for _, r := range accepted.Resources(xds.ListenerType) { // such as the local ports of tcpCalls
		var listener listenerv3.Listener
		_ = r.GetResource().UnmarshalTo(&listener) // Envoy has accepted it
		at, ok := envoyproc.AddrPort(listener.GetAddress())
		for _, chain := range listener.GetFilterChains() {
			for _, filter := range chain.GetFilters() {
				var proxy tcpproxyv3.TcpProxy
				if ok && filter.GetTypedConfig().UnmarshalTo(&proxy) == nil && clusters[proxy.GetCluster()] != nil {
					to.dialed[at] = clusters[proxy.GetCluster()]
				}
			}
		}
	}
	return to
}

// Intercepts reports whether a Unix user is one of the application's.
func (i *Interceptor) Intercepts(uid uint32) bool { return slices.Contains(i.base.Users, uid) }
