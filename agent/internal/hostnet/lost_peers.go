package hostnet

import (
	"context"
	"log/slog"
	"net/netip"
	"os"
	"slices"
	"time"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// The local proxy acknowledges an application's data and answers its keepalives, so the application cannot notice that the
// peer's host is lost. The kernel retransmits the proxy's copy of the data for 15 minutes, and ends the proxy's idle
// connection after a minute. The agent ends a connection sooner if it has been retransmitting for the whole timeout, or if
// an application has asked for fast detection with a short keepalive period.
const (
	lostPoll = 2 * time.Second // halved while a connection is unanswered
	// minUnanswered keeps a single lost probe from ending a connection whose probes are far apart.
	minUnanswered = 3
	// shortKeepalive is a little less than 15 seconds, which Go programs use without asking for it.
	shortKeepalive = 14500 * time.Millisecond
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
	// Intercepted reports whether the rules lead a Unix user's connections to Envoy.
	Intercepted func(uid uint32) bool
	End         func(ctx context.Context, local, peer netip.AddrPort) error
	Logger      *slog.Logger

	// Both maps cover the time during which some connection is unanswered.
	since   map[connectionID]time.Time     // when each of Envoy's connections was first seen unanswered
	periods map[connectionID]time.Duration // the longest keepalive period that each application's connection has shown
}

// Run watches the connections until ctx is canceled.
func (l *LostHosts) Run(ctx context.Context) error { return l.run(ctx, tcpConnections) }

func (l *LostHosts) run(ctx context.Context, list func(details bool) ([]tcpConnection, error)) error {
	for pause := lostPoll; wait.Sleep(ctx, pause) == nil; {
		all, _ := list(false) // without the socket table, the kernel's own timeouts apply
		var to callees
		if slices.ContainsFunc(all, tcpConnection.isUnanswered) {
			to = readCallees(l.Accepted)
		}
		if pause = lostPoll; !slices.ContainsFunc(all, to.awaits) {
			l.since, l.periods = nil, nil
			continue
		}
		pause /= 2
		all, _ = list(true) // the details triple the size of the dump
		for _, c := range l.lost(all, to) {
			if err := l.End(ctx, c.local, c.peer); err != nil {
				l.Logger.Warn("cannot terminate a connection to a host that does not respond", "instance", c.peer, "error", err)
			} else {
				l.Logger.Info("terminated a connection to a host that does not respond", "instance", c.peer,
					"silent_for", c.silence.Round(time.Second).String(), "fix", "raise lost-host-timeout if connections must survive such outages")
			}
		}
	}
	return nil
}

// isOwn reports whether a connection belongs to the Unix user of the agent and Envoy.
func (c tcpConnection) isOwn() bool { return int(c.uid) == os.Getuid() }

func (c tcpConnection) isUnanswered() bool { return c.unanswered > 0 && c.isOwn() }

// lost records the state of the connections, and returns those that must end.
func (l *LostHosts) lost(all []tcpConnection, to callees) (out []tcpConnection) {
	since, periods := map[connectionID]time.Time{}, map[connectionID]time.Duration{}
	for _, c := range all {
		if to.awaits(c) {
			if since[c.connectionID] = l.since[c.connectionID]; since[c.connectionID].IsZero() {
				since[c.connectionID] = time.Now()
			}
		} else if c.timer == keepaliveTimer && !c.isOwn() && (c.peer.Addr().IsLoopback() || l.Intercepted(c.uid)) {
			// The kernel shows only the time that is left. A single reading may therefore be less than the period.
			periods[c.connectionID] = max(l.periods[c.connectionID], c.silence+c.expires)
		}
	}
	l.since, l.periods = since, periods
	shortest := map[netip.AddrPort]time.Duration{} // by the address that the applications have dialed
	for id, period := range periods {
		if other, ok := shortest[id.peer]; period < shortKeepalive && (!ok || period < other) {
			shortest[id.peer] = period
		}
	}
	for _, c := range all {
		if !to.awaits(c) || c.unanswered < minUnanswered || c.silence < l.Timeout {
			continue
		}
		// A connection may have been silent for long before it began to retransmit.
		lost := c.timer != keepaliveTimer && time.Since(since[c.connectionID]) >= l.Timeout
		for dialed, period := range shortest {
			lost = lost || c.timer == keepaliveTimer && c.silence >= 2*period && to.leads(dialed, c.peer)
		}
		if lost {
			out = append(out, c)
		}
	}
	return out
}

// callees describes where Envoy calls other proxies.
type callees struct {
	instances map[netip.AddrPort]bool
	dialed    map[netip.AddrPort][]netip.AddrPort // the instances behind each address that applications are known to dial
}

// awaits reports whether a connection of Envoy is waiting for an instance's answer, or for any answer to a keepalive.
func (to callees) awaits(c tcpConnection) bool {
	return c.isUnanswered() && (to.instances[c.peer] || c.timer == keepaliveTimer)
}

// leads reports whether an application's connection to an address may have been forwarded to an instance.
func (to callees) leads(dialed, instance netip.AddrPort) bool {
	if instances, ok := to.dialed[dialed]; ok {
		return slices.Contains(instances, instance)
	}
	return dialed == instance || to.instances[instance] && !to.instances[dialed] && dialed.Port() == instance.Port()
}

func readCallees(accepted Accepted) callees {
	to := callees{map[netip.AddrPort]bool{}, map[netip.AddrPort][]netip.AddrPort{}}
	clusters := map[string][]netip.AddrPort{}
	for _, r := range accepted.Resources(xds.EndpointType) {
		if _, toMesh := xds.ReadPeerCheck(accepted.Resource(xds.ClusterType, r.Name).GetResource(), nil); toMesh {
			clusters[r.Name], _ = xds.ReadEndpoints(r.GetResource())
			for _, at := range clusters[r.Name] {
				to.instances[at] = true
			}
		}
	}
	peers, targets := accepted.Resource(xds.ExtensionType, xds.PeersName), accepted.Resource(xds.ExtensionType, xds.DialedTargetsName)
	for dialed, port := range xds.ReadDialedPorts(peers.GetResource(), targets.GetResource()) {
		if to.dialed[dialed] = clusters[port.Cluster]; port.Instance.IsValid() {
			to.instances[port.Instance], to.dialed[dialed] = true, []netip.AddrPort{port.Instance}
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
