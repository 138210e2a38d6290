package connections

import (
	"context"
	"errors"
	"log/slog"
	"maps"
	"net/netip"
	"sync"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/timestamppb"

	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	"github.com/ztmesh/ztmesh/internal/wire/listenerdrain"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
	"github.com/ztmesh/ztmesh/xds"
)

// gateInterval is how often the agent checks whether the caller of any open connection has lost access.
const gateInterval = time.Second

const (
	// maxConnections limits how many open connections are tracked. It exceeds Envoy's own limit
	// (xds.DefaultMaxConnections).
	maxConnections = 100_000
	// The tracker remembers up to maxClosed recently closed connections, so that a late log entry cannot mark
	// a closed connection as open again. To make room at that limit, the tracker forgets the closed
	// connections that have had no log entry for the lateEntries duration.
	maxClosed   = 4096
	lateEntries = 5 * time.Second
)

// The ends type holds the local and remote addresses of a TCP connection.
type ends struct{ peer, local netip.AddrPort }

// connection is an open inbound connection to Envoy.
type connection struct {
	portUse
	caller    string    // SPIFFE ID; empty if an Exception allowed the connection
	subject   string    // of the caller's certificate
	gate      string    // Envoy runtime key of the gate that admits the caller
	started   time.Time // by Envoy's clock; distinguishes connections with the same endpoints
	lastEntry time.Time
	interval  time.Duration // the longest time between two log entries
	app       ends          // Envoy's connection to the application; zero if unknown
}

// closedConnection is a recently closed connection.
type closedConnection struct{ started, lastEntry time.Time }

// inboundTracker terminates inbound TCP connections whose caller has lost access. It learns about open
// connections from Envoy's access log.
//
// Envoy's connection gate terminates such a connection as soon as the peer sends data. The tracker is needed
// for peers that only receive data, because they never trigger the gate. An ext_authz filter is not used for
// this purpose, because every connection would then have to wait for the agent.
type inboundTracker struct {
	workload string
	// readClosedGates returns the runtime keys of Envoy's closed gates.
	readClosedGates func(context.Context) (map[string]bool, error)
	terminate       Terminator
	log             *slog.Logger
	now             func() time.Time
	// The revoked function reports whether a non-mesh caller's address has lost its access to a port.
	revoked func(port string, address netip.Addr, now time.Time) bool
	// hasPolicy is Options.hasPolicy. It may be nil.
	hasPolicy func(portUse) bool

	mu          sync.Mutex // guards the following fields
	open        map[ends]connection
	closed      map[ends]closedConnection
	closedGates map[string]bool       // the last result of readClosedGates
	covered     map[portUse]time.Time // when hasPolicy was last true; replaced, never modified
	unreported  []*accesslogdatav3.TCPAccessLogEntry
	hasOpen     chan struct{} // signaled when a connection opens
	hasReport   chan struct{} // signaled when a report is queued
}

func newInboundTracker(t *inboundTracker) *inboundTracker {
	t.open, t.closed = map[ends]connection{}, map[ends]closedConnection{}
	t.hasOpen, t.hasReport = make(chan struct{}, 1), make(chan struct{}, 1)
	return t
}

// record updates the tracker from an access log entry. It ignores TLS connections whose peer has no
// identity.
func (t *inboundTracker) record(p *accesslogdatav3.AccessLogCommon) {
	peer, ok1 := envoyproc.AddrPort(p.GetDownstreamDirectRemoteAddress())
	local, ok2 := envoyproc.AddrPort(p.GetDownstreamLocalAddress())
	sans := p.GetTlsProperties().GetPeerCertificateProperties().GetSubjectAltName()
	logged, ok3 := xds.ReadConnectionEntry(p)
	caller := "" // for a non-mesh caller
	if len(sans) == 1 {
		caller = sans[0].GetUri()
	}
	if !ok1 || !ok2 || !ok3 || caller == "" && !xds.LoggedWithoutTLS(p) {
		return
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	at := ends{peer, local}
	entry := connection{
		portUse: portUse{logged.Port, !logged.HTTP}, caller: caller, gate: xds.GateKey(t.workload, logged.Port, caller),
		started: logged.Opened, lastEntry: t.now(), interval: logged.Interval, subject: p.GetTlsProperties().GetPeerCertificateProperties().GetSubject(),
	}
	if app, ok := envoyproc.AddrPort(p.GetUpstreamRemoteAddress()); ok && !logged.HTTP {
		entry.app.peer = app
		entry.app.local, _ = envoyproc.AddrPort(p.GetUpstreamLocalAddress())
	}
	if logged.Ended {
		t.recordEndLocked(at, entry, p)
		return
	}
	known, isOpen := t.open[at]
	switch {
	case isOpen && known.started.After(entry.started): // late entry for an earlier connection
	case !entry.started.After(t.closed[at].started): // late entry for a closed connection
	case !isOpen && len(t.open) >= maxConnections:
	default:
		if len(t.open) == 0 { // closedGates is stale, because it is not refreshed while no connection is open
			t.closedGates = nil
		}
		t.open[at] = entry
		wait.Wake(t.hasOpen)
	}
}

// recordEndLocked handles the final log entry of a connection, and stops tracking the connection. The caller
// must hold t.mu.
//
// Log entries can arrive out of order, because each Envoy thread has its own log stream and broken streams
// are replaced. The method therefore remembers the connection as closed, in case its earlier entries arrive
// late. If a newer connection already uses the same addresses, the method keeps tracking the newer
// connection.
func (t *inboundTracker) recordEndLocked(at ends, last connection, p *accesslogdatav3.AccessLogCommon) {
	t.rememberClosedLocked(at, last.started, last.lastEntry)
	known, isOpen := t.open[at]
	if !isOpen || known.started.After(last.started) {
		return
	}
	delete(t.open, at)
	// Report the connection if its caller has lost access. Skip it if Envoy's connection gate terminated it,
	// because Envoy reports those connections itself.
	if _, byGate := reason.DeniedAction(p.GetConnectionTerminationDetails()); t.closedGates[known.gate] && !byGate {
		t.queueReportLocked(at, known, known.started.Add(p.GetDuration().AsDuration()))
	}
}

// rememberClosedLocked records that a connection has closed. The caller must hold mu.
func (t *inboundTracker) rememberClosedLocked(at ends, started, now time.Time) {
	if len(t.closed) >= maxClosed {
		maps.DeleteFunc(t.closed, func(_ ends, c closedConnection) bool { return now.Sub(c.lastEntry) > lateEntries })
	}
	if len(t.closed) < maxClosed && started.After(t.closed[at].started) {
		t.closed[at] = closedConnection{started, now}
	}
}

// run enforces closed gates until ctx is canceled.
func (t *inboundTracker) run(ctx context.Context) error {
	warned := false // whether errNotPermitted has been logged
	return pollWhileOpen(ctx, t.hasOpen, func(ctx context.Context) bool {
		if err := t.enforceGates(ctx); errors.Is(err, errNotPermitted) && !warned {
			warned = true
			t.log.Warn("cannot terminate the silent connections of callers that lost access; restart Envoy with the agent's current bootstrap configuration", "error", err)
		} else if err != nil && !errors.Is(err, errNotPermitted) {
			t.log.Debug("closed gates not read", "error", err)
		}
		return t.hasConnections()
	})
}

// enforceGates terminates every connection whose gate is closed, whose Exception has ended, or whose port lacks a policy for it.
func (t *inboundTracker) enforceGates(ctx context.Context) error {
	all := t.snapshot()
	abandoned := t.abandonedPorts(all)
	if len(all) == 0 {
		return nil
	}
	closedGates, err := t.readClosedGates(ctx)
	if err != nil {
		return err
	}
	t.mu.Lock()
	t.closedGates = closedGates
	t.mu.Unlock()
	var revoked []ends
	for at, c := range all {
		switch {
		case !t.isOpen(at, c): // closed since the snapshot; a new connection may have reused the endpoints
		case closedGates[c.gate], closedGates[instanceblock.SubjectKey(c.subject)], t.lostException(at, c), abandoned[c.portUse]:
			revoked = append(revoked, at)
		case t.now().Sub(c.lastEntry) > 3*c.interval:
			t.forget(at, c) // Envoy logged the end of the connection while the agent was not listening
		}
	}
	terminated, err := t.terminate(ctx, revoked)
	var apps []ends
	for _, at := range terminated {
		c := all[at]
		t.log.Info("silent connection cut: its caller is no longer admitted", "caller", c.caller, "peer", at.peer, "local", at.local)
		t.recordTermination(at, c)
		if c.app.local.IsValid() {
			apps = append(apps, c.app)
		}
	}
	// Envoy normally closes the application's side itself. It may miss the reset if it has stopped reading from
	// the caller, for example because the application does not read either.
	_, appErr := t.terminate(ctx, apps)
	return errors.Join(err, appErr)
}

// A portUse holds the name of a served port, and records whether that was a TCP port when a connection opened.
type portUse struct {
	port string
	tcp  bool
}

// abandonedPorts returns the uses of ports that lost their policy too long ago. A gateway's ports never have one of their own.
func (t *inboundTracker) abandonedPorts(all map[ends]connection) map[portUse]bool {
	before, covered, out := t.lastCovered(), map[portUse]time.Time{}, map[portUse]bool{}
	for _, c := range all {
		if _, known := out[c.portUse]; known {
			continue
		}
		if t.hasPolicy != nil && t.hasPolicy(c.portUse) {
			covered[c.portUse] = t.now()
		} else if last, ok := before[c.portUse]; ok {
			covered[c.portUse] = last
		}
		last, ok := covered[c.portUse]
		out[c.portUse] = ok && t.now().Sub(last) >= listenerdrain.WithoutPolicy
	}
	t.mu.Lock()
	defer t.mu.Unlock()
	t.covered = covered
	return out
}

func (t *inboundTracker) lastCovered() map[portUse]time.Time {
	t.mu.Lock()
	defer t.mu.Unlock()
	return t.covered
}

// hasPolicy reports whether the accepted configuration covers the connections to a port. It does not if the port is gone, or
// has become an HTTP port.
func (o Options) hasPolicy(u portUse) bool {
	has := func(name string) bool { return o.Resource(xds.ExtensionType, name) != nil }
	return has(xds.GateName(o.Workload, u.port)) && (!u.tcp || !has(xds.PolicyName(o.Workload, u.port)))
}

func (t *inboundTracker) isOpen(at ends, c connection) bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	known, ok := t.open[at]
	return ok && known.started.Equal(c.started)
}

// snapshot returns a copy of the open connections.
func (t *inboundTracker) snapshot() map[ends]connection {
	t.mu.Lock()
	defer t.mu.Unlock()
	return maps.Clone(t.open)
}

// hasConnections reports whether any connection is open.
func (t *inboundTracker) hasConnections() bool {
	t.mu.Lock()
	defer t.mu.Unlock()
	return len(t.open) > 0
}

// The forget method stops tracking a connection. The c parameter is the caller's earlier copy of the
// connection's state. If a log entry has changed the state since that copy was made, the method does nothing.
func (t *inboundTracker) forget(at ends, c connection) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if t.open[at] == c {
		delete(t.open, at)
	}
}

// recordTermination removes a connection that the agent has terminated and queues a report for it. It does
// nothing if Envoy has already logged the end of the connection.
func (t *inboundTracker) recordTermination(at ends, c connection) {
	t.mu.Lock()
	defer t.mu.Unlock()
	if known, ok := t.open[at]; ok && known.started.Equal(c.started) {
		delete(t.open, at)
		now := t.now()
		t.rememberClosedLocked(at, c.started, now)
		t.queueReportLocked(at, c, now)
	}
}

// queueReportLocked queues a report for a connection that closed after its caller lost access. The report has
// the same format as Envoy's access log entries. Envoy itself reports the connections that its connection
// gate terminates, so do not call the method for those connections. The caller must hold t.mu.
func (t *inboundTracker) queueReportLocked(at ends, c connection, end time.Time) {
	if c.caller == "" { // receipts list only the connections of mesh callers
		return
	}
	if len(t.unreported) >= maxUnreported {
		t.unreported = t.unreported[1:]
	}
	t.unreported = append(t.unreported, &accesslogdatav3.TCPAccessLogEntry{CommonProperties: &accesslogdatav3.AccessLogCommon{
		DownstreamLocalAddress: &corev3.Address{Address: &corev3.Address_SocketAddress{SocketAddress: &corev3.SocketAddress{
			Address: at.local.Addr().String(), PortSpecifier: &corev3.SocketAddress_PortValue{PortValue: uint32(at.local.Port())},
		}}},
		TlsProperties: &accesslogdatav3.TLSProperties{TlsSniHostname: xds.GatewayServerName(c.port), PeerCertificateProperties: &accesslogdatav3.TLSProperties_CertificateProperties{
			SubjectAltName: []*accesslogdatav3.TLSProperties_CertificateProperties_SubjectAltName{{
				San: &accesslogdatav3.TLSProperties_CertificateProperties_SubjectAltName_Uri{Uri: c.caller},
			}},
		}},
		StartTime: timestamppb.New(c.started), Duration: durationpb.New(max(0, end.Sub(c.started))),
		ConnectionTerminationDetails: xds.CutByAgent,
	}})
	wait.Wake(t.hasReport)
}

// take returns the queued reports and empties the queue.
func (t *inboundTracker) take() []*accesslogdatav3.TCPAccessLogEntry {
	t.mu.Lock()
	defer t.mu.Unlock()
	entries := t.unreported
	t.unreported = nil
	return entries
}

// The report method sends queued termination reports until ctx is canceled. Reports that cannot be sent return to the
// front of the queue.
func (t *inboundTracker) report(ctx context.Context, send Sender) error {
	return reportCounts(ctx, t.hasReport, nil, t.take, send, func(entries []*accesslogdatav3.TCPAccessLogEntry, err error, pause time.Duration) {
		t.log.Debug("closed connections are not reported yet", "error", err, "again_in", pause)
		t.mu.Lock()
		defer t.mu.Unlock()
		entries = append(entries, t.unreported...)
		t.unreported = entries[max(0, len(entries)-maxUnreported):]
		wait.Wake(t.hasReport)
	})
}
