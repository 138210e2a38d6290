// Package direct handles direct connections, which are open TCP connections that the interception rules would have
// redirected to Envoy if the rules had existed when the connections were opened.
//
// A Tracker finds these connections, asks a server whether the spec lets them stay open, and terminates those that it
// does not. The server also records them. The Tracker treats the connections that Envoy has passed through to other
// destinations in the same way, because Envoy does not check them again.
//
// Envoy never sees a direct connection, so the traffic metrics and "ztctl top" omit it.
package direct

import (
	"cmp"
	"context"
	"errors"
	"fmt"
	"log/slog"
	"maps"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/status"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

const (
	// The Tracker checks at keptInterval while direct connections stay open, at retryInterval while it waits for a
	// verdict, and otherwise at idleInterval. Changes of the rules and of Envoy's configuration cause further checks.
	retryInterval, keptInterval, idleInterval = 2 * time.Second, 10 * time.Second, 30 * time.Second
	// On a host with many sockets, the periodic scans take at most one part in restFactor of the time, but they are at most
	// maxInterval apart. Other scans are at least a tenth of that pause apart, unless a receipt waits for them.
	restFactor, maxInterval = 100, time.Minute
	// briefTime is how long connections must stay open before they count as more than requests in flight.
	briefTime = 3 * time.Second
	// callTimeout limits each request to the servers.
	callTimeout = 5 * time.Second
	// maxPerRequest and maxHosts are the limits of the fields of an EvaluateConnectionsRequest.
	maxPerRequest, maxHosts = 1024, 16
	// maxRejected limits the connections that the rules reject at one time, because each adds two rules.
	maxRejected = 1024
	// toleranceLinger is how long a tolerated group outlasts its connections, because a scan can miss a connection.
	toleranceLinger = 2 * maxInterval
)

// Table provides the interception rules. It is implemented by intercept.Table.
type Table interface {
	State() intercept.State
	Changed() <-chan struct{}
	Reject([]intercept.Flow) error
	KeepDirect([]intercept.Flow) error
}

// Options configures a Tracker.
type Options struct {
	Table Table
	// Loaded reports whether the rules match a configuration that Envoy has accepted.
	Loaded func() bool
	// Evaluate calls NodeService.EvaluateConnections.
	Evaluate func(context.Context, *ztv1.EvaluateConnectionsRequest) (*ztv1.EvaluateConnectionsResponse, error)
	// NameOf returns the name that an application last resolved to an address, or "".
	NameOf func(netip.Addr) string
	// Hosts returns the hosts of external services by address, and the hosts that the agent has tried to resolve.
	Hosts func() (byAddress map[netip.Addr][]string, resolved []string)
	// Authorized reports whether Envoy has checked a redirected connection against the grants of an external service.
	Authorized func(envoy, application netip.AddrPort) bool
	// EnvoyPIDs returns the IDs of the Envoy processes that the agent runs. An ID of 0 stands for no process.
	EnvoyPIDs func() []int
	Disk      *datadir.Disk
	Logger    *slog.Logger
	Now       func() time.Time
}

// A connection is an open connection that the rules protect, but that Envoy has not authorized.
type connection struct {
	intercept.Flow
	outbound bool
	onHost   bool           // both ends are on this host
	port     uint16         // the port that the caller dialed
	envoy    netip.AddrPort // the listener to which the rules redirected the connection; zero if it is direct
	// tracked is true if a connection tracking entry has confirmed that the connection is direct. A redirected connection that
	// the kernel has forgotten also looks direct, but the rules must not exempt it.
	tracked bool

	passedAs, host string // the protocol and the name of a connection that Envoy has passed through
}

// A host lists and closes connections.
type host interface {
	// connections returns the direct connections, and those of the passed connections that are open. The error wraps
	// errors.ErrUnsupported if the kernel lacks a feature.
	connections(s intercept.State, passed map[ends]passedEntry) ([]connection, error)
	// close closes a socket of this host, and sends a reset to its peer. A missing socket is not an error.
	close(local, peer netip.AddrPort) error
}

// A Tracker enforces the spec on direct connections. Its methods are safe for concurrent use.
type Tracker struct {
	Options
	host     host
	passed   passedConnections
	open     atomic.Int64
	warnings rate.Sometimes

	mu       sync.Mutex // serializes checks, and guards the following fields
	saved    savedState
	groups   map[groupKey]*group
	version  uint64                    // the version of the rules at the last complete check
	due      time.Time                 // when the next check is due
	scanTime time.Duration             // the duration of the last scan
	watching bool                      // a change of the spec may affect a connection of the last check
	listed   bool                      // the servers may list connections of this instance
	served   map[uint16]uint16         // the served ports at the last scan
	earlier  map[intercept.Flow]*group // the inbound connections that predate the protection of their port, or that a server has seen
	rejected []intercept.Flow
}

// NewTracker returns a Tracker. Call it before this run of the agent saves its interception rules.
func NewTracker(o Options) *Tracker {
	t := &Tracker{Options: o, host: newKernel(o.EnvoyPIDs), warnings: rate.Sometimes{Interval: 10 * time.Minute}}
	t.restore()
	t.listed = len(t.groups) > 0
	return t
}

// Open returns the number of direct connections that the last check left open.
func (t *Tracker) Open() int { return int(t.open.Load()) }

// Run checks the connections periodically and after each change of the rules, until ctx is canceled.
func (t *Tracker) Run(ctx context.Context) error {
	for {
		t.mu.Lock()
		if t.Table.State().Version != t.version || !t.Now().Before(t.due) {
			_ = t.check(ctx) // check logs the errors
		}
		rest, pause := t.minInterval()/10, t.due.Sub(t.Now())
		t.mu.Unlock()
		// Sync may move the next check forward, so the pause is limited.
		if wait.Sleep(ctx, rest) != nil || wait.SleepUnless(ctx, max(0, min(pause, keptInterval)-rest), t.Table.Changed()) != nil {
			return ctx.Err()
		}
	}
}

// minInterval returns the shortest time between periodic scans. The caller must hold t.mu.
func (t *Tracker) minInterval() time.Duration { return min(restFactor*t.scanTime, maxInterval) }

// Sync returns nil when no connection is open that the current spec denies.
func (t *Tracker) Sync(ctx context.Context) error {
	t.mu.Lock()
	defer t.mu.Unlock()
	if !t.watching && t.Table.State().Version == t.version && len(t.passed.list()) == 0 {
		return nil
	}
	return t.check(ctx)
}

// errUndecided means that a server has responded, but could not decide yet.
var errUndecided = errors.New("the server cannot evaluate all open connections yet")

// check scans the host, and applies the servers' verdicts. The caller must hold t.mu.
func (t *Tracker) check(ctx context.Context) error {
	loaded, state, started := t.Loaded(), t.Table.State(), time.Now()
	if t.version, t.due = state.Version, t.Now().Add(retryInterval); !loaded {
		t.watching = true
		return nil
	}
	passed := t.passed.list()
	found, scanErr := t.host.connections(state, passed)
	t.scanTime, t.due = time.Since(started), t.Now().Add(maxInterval)
	stillRejected := slices.Clone(t.rejected)
	switch {
	case scanErr == nil:
		t.keepDirect(found)
		t.passed.prune(passed, found)
		stillRejected = t.group(state, found)
	case errors.Is(scanErr, errors.ErrUnsupported) && len(t.openGroups()) == 0: // such a kernel must not keep every receipt from completing
		t.warn("cannot list the host's connections, so connections that bypass the proxy are neither reported nor terminated", scanErr)
		t.watching = false
		return nil
	default: // the connections of the last scan still get their verdicts
		t.warn("cannot list the host's connections, so changes are not confirmed", scanErr)
		t.due = t.Now().Add(max(retryInterval, t.minInterval()))
	}
	failure := t.evaluate(ctx)
	if failure != nil && ctx.Err() == nil && !errors.Is(failure, errUndecided) {
		t.warn("no server has evaluated the connections that bypass the proxy; they stay open until their last known permission expires", failure)
	}
	if err := t.enforce(state, stillRejected); err != nil {
		t.warn("cannot terminate connections that the spec denies", err)
		failure = err
	}
	failure = cmp.Or(failure, scanErr)
	t.schedule(failure)
	t.save()
	return failure
}

// keepDirect tells the rules which connections are direct. It does not wait for the verdicts, because an application could
// meanwhile reuse a connection's ports for a redirected one.
func (t *Tracker) keepDirect(found []connection) {
	var flows []intercept.Flow
	for _, c := range found {
		if c.tracked && !c.onHost {
			flows = append(flows, c.Flow)
		}
	}
	if err := t.Table.KeepDirect(flows); err != nil {
		t.warn("direct connections will be reset if the kernel stops tracking them", err)
	}
}

func (t *Tracker) warn(message string, err error) {
	t.warnings.Do(func() { t.Logger.Warn(message, "error", err) })
}

// group sorts connections into t.groups, and drops the groups that have none. It returns the connections that the rules
// already reject.
func (t *Tracker) group(state intercept.State, found []connection) (rejected []intercept.Flow) {
	for _, g := range t.groups {
		if g.open != nil || g.lost.IsZero() {
			g.open, g.lost = nil, t.Now()
		}
	}
	isRejected, earlier := map[intercept.Flow]bool{}, map[intercept.Flow]*group{}
	for _, f := range t.rejected {
		isRejected[f] = true
	}
	for _, c := range found {
		if isRejected[c.Flow] {
			rejected = append(rejected, c.Flow)
			continue
		}
		if c.envoy.IsValid() && t.Authorized(c.envoy, c.Local) {
			continue
		}
		k := keyOf(c)
		if t.groups[k] == nil {
			t.groups[k] = &group{groupKey: k, briefUntil: t.Now().Add(briefTime)}
			if t.saved.Upgraded {
				t.groups[k].Tolerance = &tolerance{}
			}
		}
		t.groups[k].open = append(t.groups[k].open, c)
		if !c.outbound && (t.earlier[c.Flow] != nil || t.served[c.port] == 0 || !state.Repaired) {
			earlier[c.Flow] = t.groups[k]
		}
	}
	maps.DeleteFunc(t.groups, func(_ groupKey, g *group) bool {
		return g.open == nil && (g.Tolerance == nil || t.Now().Sub(g.lost) > toleranceLinger)
	})
	for f, g := range t.earlier {
		if g.open == nil && t.groups[g.groupKey] == g {
			earlier[f] = g
		}
	}
	t.saved.Upgraded, t.served, t.earlier = false, state.Rules.Served, earlier
	return rejected
}

// openGroups returns the groups in which the last scan has found connections, in order.
func (t *Tracker) openGroups() []*group {
	return slices.DeleteFunc(slices.SortedFunc(maps.Values(t.groups), (*group).compare), func(g *group) bool { return len(g.open) == 0 })
}

// evaluate asks a server for a verdict about each group.
func (t *Tracker) evaluate(ctx context.Context) error {
	groups := t.openGroups()
	if len(groups) == 0 && !t.listed {
		return nil
	}
	for _, g := range groups {
		g.action = ztv1.ConnectionAction_CONNECTION_ACTION_UNSPECIFIED
	}
	hosts, resolved := t.Hosts()
	var undecided error
	for first := 0; first == 0 || first < len(groups); first += maxPerRequest {
		some := groups[first:min(first+maxPerRequest, len(groups))]
		req := &ztv1.EvaluateConnectionsRequest{Continued: first > 0, ResolvedHosts: resolved}
		for _, g := range some {
			if g.Outbound {
				g.Name = cmp.Or(g.Name, t.NameOf(g.Peer))
			}
			g.brief = t.Now().Before(g.briefUntil)
			req.Connections = append(req.Connections, g.request(hosts[g.Peer]))
		}
		call, cancel := context.WithTimeout(ctx, callTimeout)
		resp, err := t.Evaluate(call, req)
		cancel()
		switch {
		case status.Code(err) == codes.Unimplemented:
			return t.tolerateUnevaluated(groups)
		case err != nil && len(groups) == 0: // the servers drop an outdated list by themselves
			t.listed = false
			return nil
		case err != nil:
			return err
		case len(resp.Verdicts) != len(some):
			return fmt.Errorf("the server returned %d verdicts for %d connections", len(resp.Verdicts), len(some))
		}
		t.listed = len(groups) > 0
		for i, g := range some {
			if !g.apply(resp.Verdicts[i]) {
				undecided = errUndecided
			}
		}
	}
	return undecided
}

// tolerateUnevaluated is called if the servers are too old to evaluate connections. Upgrading them must not terminate
// connections either. It returns an error if a newer server has evaluated a group before, because the operator then
// relies on the verdicts.
func (t *Tracker) tolerateUnevaluated(groups []*group) (err error) {
	t.listed = false
	for _, g := range groups {
		if g.evaluated || g.Kept {
			err = errors.New("the reachable servers are too old to evaluate open connections; upgrade them")
		} else if g.Tolerance == nil {
			g.Tolerance = &tolerance{}
		}
	}
	return err
}

// enforce terminates the connections that have no permission. The rejected parameter lists the connections that the
// rules must keep rejecting.
func (t *Tracker) enforce(state intercept.State, rejected []intercept.Flow) error {
	var errs []error
	for _, g := range t.openGroups() {
		g.open = slices.DeleteFunc(g.open, func(c connection) bool {
			reason, denied := t.denial(g, c, state)
			if !denied {
				return false
			}
			if err := t.close(c); err != nil && (len(rejected) >= maxRejected || c.envoy.IsValid()) {
				errs = append(errs[:0], fmt.Errorf("the connection between %s and %s stays open: %w", c.Local, c.Peer, err))
				return false
			} else if err != nil {
				rejected = append(rejected, c.Flow)
			}
			t.Logger.Info("terminated an open connection that the proxy has not authorized, because the spec denies it",
				"local", c.Local, "peer", c.Peer, "outbound", c.outbound, "reason", reason)
			return true
		})
		if len(g.open) == 0 {
			delete(t.groups, g.groupKey)
		}
	}
	slices.SortFunc(rejected, func(a, b intercept.Flow) int { return cmp.Or(a.Local.Compare(b.Local), a.Peer.Compare(b.Peer)) })
	if err := t.Table.Reject(rejected); err != nil {
		return err
	}
	t.rejected = rejected
	return errors.Join(errs...)
}

// denial returns why a connection of a group must be terminated.
func (t *Tracker) denial(g *group, c connection, state intercept.State) (reason string, denied bool) {
	const leak = "it was opened while the interception rules were missing"
	leaked := state.Repaired && !c.outbound && t.earlier[c.Flow] == nil
	switch {
	case c.onHost:
		return "", false
	case leaked && g.Tolerance != nil: // the tolerance is meant for the group's older connections
		return leak, true
	case g.action != ztv1.ConnectionAction_CONNECTION_ACTION_UNSPECIFIED:
		t.earlier[c.Flow] = g
		return g.reason, g.action == ztv1.ConnectionAction_CONNECTION_ACTION_TERMINATE
	case !g.Until.IsZero() && !t.Now().Before(g.Until):
		return "its permission has expired", true
	}
	// Without a verdict, a connection that got past missing rules must try again through Envoy.
	return leak, leaked && !g.Kept
}

var errInContainer = errors.New("its socket belongs to a container")

// close closes the socket that this host has for a connection.
func (t *Tracker) close(c connection) error {
	switch {
	case !c.Forwarded:
		return t.host.close(c.Local, c.Peer)
	case c.envoy.IsValid():
		return t.host.close(c.envoy, c.Local)
	}
	return errInContainer
}

// schedule decides when the next check is due.
func (t *Tracker) schedule(failure error) {
	now, open := t.Now(), 0
	t.watching = failure != nil
	for _, g := range t.groups {
		if g.Kept {
			t.watching, open = true, open+len(g.open)
		}
		if g.brief && g.Kept && g.action == ztv1.ConnectionAction_CONNECTION_ACTION_KEEP && g.briefUntil.Before(t.due) {
			t.due = g.briefUntil
		}
		if g.Until.After(now) && g.Until.Before(t.due) {
			t.due = g.Until
		}
	}
	t.open.Store(int64(open))
	pause := max(idleInterval, t.minInterval())
	if errors.Is(failure, errUndecided) {
		pause = retryInterval
	} else if t.watching || len(t.rejected) > 0 {
		pause = max(keptInterval, t.minInterval())
	}
	if next := now.Add(pause); next.Before(t.due) {
		t.due = next
	}
}
