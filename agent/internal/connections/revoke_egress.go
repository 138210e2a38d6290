package connections

import (
	"context"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"time"

	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"

	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// openCall is an application's open connection to an external service.
type openCall struct {
	id        string // distinguishes connections with the same ends
	service   string
	lastEntry time.Time
	suspect   bool // the previous check did not find the service among the allowed ones
}

// egressTracker terminates the connections to external services that the workload may no longer call. It learns about them
// from Envoy's xds.OpenCallsLog.
type egressTracker struct {
	// The allowed function returns the services to which connections may stay open, or false if they are unknown.
	allowed   func() ([]string, bool)
	terminate Terminator
	log       *slog.Logger
	now       func() time.Time
	opened    chan struct{} // signaled when a connection opens

	mu   sync.Mutex
	open map[ends]openCall
}

func newEgressTracker(o Options) *egressTracker {
	return &egressTracker{
		allowed: func() ([]string, bool) {
			if o.ExternalWithdrawn != nil && o.ExternalWithdrawn() {
				return nil, true
			}
			return xds.ReadOpenServices(o.Resource(xds.RouteType, xds.OutboundHTTP).GetResource())
		},
		terminate: o.Terminate, log: o.Logger, now: o.Now, opened: make(chan struct{}, 1), open: map[ends]openCall{},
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
	default:
		o.open[at] = openCall{id: call.ID, service: call.Service, lastEntry: o.now()}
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
	revoked := map[ends]string{}
	o.mu.Lock()
	for at, c := range o.open {
		lost := known && !slices.Contains(allowed, c.service)
		switch {
		case o.now().Sub(c.lastEntry) > 3*xds.OpenCallInterval: // the agent missed the end of the connection
			delete(o.open, at)
		case lost && c.suspect:
			revoked[at] = c.service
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
		o.log.Info("terminated a connection to an external service that the workload may no longer call", "service", revoked[at], "application", at.peer)
	}
	if err != nil {
		o.log.Warn("cannot terminate the connections to external services that the workload may no longer call", "error", err)
	}
	return remaining
}
