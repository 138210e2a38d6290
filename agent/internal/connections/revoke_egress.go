package connections

import (
	"context"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"strings"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/net/egressaddr"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/internal/wire/opencalls"
	"github.com/ztmesh/ztmesh/xds"
)

// openCall is an application's open connection to an external service.
type openCall struct {
	opencalls.Call
	id        string // distinguishes connections with the same ends
	lastEntry time.Time
	suspect   bool // the previous check found that the connection must end
}

// egressTracker terminates the connections to external services that have lost their access. It learns about them
// from Envoy's xds.OpenCallsLog.
type egressTracker struct {
	// The allowed function returns the services to which connections may stay open, or false if they are unknown.
	// Unlike checkCall, it also works with the configuration from an older server.
	allowed   func() ([]string, bool)
	checkCall func(*opencalls.Call) string // see externalAccess.check
	terminate Terminator
	log       *slog.Logger
	now       func() time.Time
	opened    chan struct{} // signaled when a connection opens

	mu   sync.Mutex
	open map[ends]openCall
}

func newEgressTracker(o Options, external *externalAccess) *egressTracker {
	return &egressTracker{
		allowed: func() ([]string, bool) {
			if o.ExternalWithdrawn != nil && o.ExternalWithdrawn() {
				return nil, true
			}
			return xds.ReadOpenServices(o.Resource(xds.RouteType, xds.OutboundHTTP).GetResource())
		},
		checkCall: external.check, terminate: o.Terminate, log: o.Logger, now: o.Now, opened: make(chan struct{}, 1), open: map[ends]openCall{},
	}
}

// record processes an access log entry, and reports whether the entry belongs to xds.OpenCallsLog.
func (o *egressTracker) record(entry *accesslogdatav3.AccessLogCommon) bool {
	call, ok := xds.ReadOpenCall(entry)
	if !ok {
		return false
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	at := ends{call.Peer, call.Local}
	switch known, isOpen := o.open[at]; {
	case call.Ended && known.id == call.ID:
		delete(o.open, at)
	case call.Ended, !call.Peer.IsValid(), !isOpen && len(o.open) >= maxConnections:
	case isOpen && known.id == call.ID:
		known.lastEntry = o.now()
		o.open[at] = known
	default:
		c := opencalls.Call{Service: call.Service, Host: call.Host, Port: call.Port, Connection: true, Forwarded: call.Forwarded}
		c.NoteReserved(egressaddr.Parse(strings.Fields(call.Reserved)))
		o.checkCall(&c) // notes them too, which the listener of a local port does not
		o.open[at] = openCall{Call: c, id: call.ID, lastEntry: o.now()}
		wait.Wake(o.opened)
	}
	return true
}

// IsOpenCall reports whether Envoy has allowed the connection between one of its listeners and an application as a call
// to an external service.
func (m *Monitor) IsOpenCall(envoy, application netip.AddrPort) bool {
	m.egressOpen.mu.Lock()
	defer m.egressOpen.mu.Unlock()
	_, open := m.egressOpen.open[ends{application, envoy}]
	return open
}

// run checks the open connections until ctx is canceled.
func (o *egressTracker) run(ctx context.Context) error { return pollWhileOpen(ctx, o.opened, o.check) }

// check terminates the connections that two consecutive checks have found to be no longer allowed. One check is not
// enough, because Envoy can use a new grant before the agent has seen it accept the grant. The result reports whether
// any connections remain.
func (o *egressTracker) check(ctx context.Context) (remaining bool) {
	allowed, known := o.allowed()
	revoked := map[ends][]any{} // the attributes for the log
	o.mu.Lock()
	for at, c := range o.open {
		reason := o.checkCall(&c.Call)
		lost := reason != "" || known && !c.Forwarded && !slices.Contains(allowed, c.Service)
		switch {
		case o.now().Sub(c.lastEntry) > 3*xds.OpenCallInterval: // the agent missed the end of the connection
			delete(o.open, at)
		case lost && c.suspect:
			revoked[at] = []any{"service", c.Service, "reason", reason, "application", at.peer}
			delete(o.open, at) // if the connection survives, its next log entry causes another attempt
		default:
			c.suspect = lost
			o.open[at] = c
		}
	}
	remaining = len(o.open) > 0
	o.mu.Unlock()

	terminated, err := o.terminate(ctx, slices.Collect(maps.Keys(revoked)))
	for _, at := range terminated {
		o.log.Info("terminated a connection to an external service that the workload may no longer call", revoked[at]...)
	}
	if err != nil {
		o.log.Warn("cannot terminate the connections to external services that the workload may no longer call", "error", err)
	}
	return remaining
}
