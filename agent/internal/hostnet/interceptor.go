package hostnet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"reflect"
	"runtime/debug"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	"golang.org/x/sync/errgroup"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// checkInterval is how often the agent checks which addresses the applications listen on.
const checkInterval = 2 * time.Second

// firstCheck replaces checkInterval after a change, because a new listener takes a moment to become active. The
// interval then doubles with each check.
const firstCheck = 20 * time.Millisecond

// Accepted provides the configuration that Envoy has accepted.
type Accepted interface {
	Resource(typeURL, name string) *discoveryv3.Resource
	Resources(typeURL string) []*discoveryv3.Resource
	Changed() <-chan struct{}
}

// Interceptor redirects applications' connections through Envoy, and their DNS queries to the
// resolver. The applications need no changes. The redirect rules are derived from the configuration that Envoy has
// accepted.
type Interceptor struct {
	base        intercept.Rules // the parts of the rules that do not depend on the configuration
	egress      netip.Addr
	accepted    Accepted
	apps        *AppTracker // may be nil
	further     *furtherAddresses
	table       *intercept.Table
	resolver    *Resolver
	external    *ExternalHosts
	envoy       *envoyproc.Admin
	supervised  bool                  // the agent runs Envoy
	supervisor  *envoyproc.Supervisor // nil unless supervised
	envoyPID    func() int            // nil unless supervised
	wake        chan struct{}         // signaled when Envoy's listeners may have changed
	nominal     sync.Map              // maps the name of each relayed internal listener to the port that the servers gave it
	inherited   sync.Map              // maps the name of a listener that may be warming to its inheritedSocket
	listenerOf  sync.Map              // maps each port that was ever served to the latest port of its listener, or to 0
	ready       chan struct{}         // closed by becomeReady once the first rules are applied
	becomeReady sync.Once
	served      atomic.Pointer[map[uint16]uint16] // applied.Served, for other goroutines
	failure     lastError                         // of the last update
	dir         *datadir.Disk                     // stores the rules for the next boot
	log         *slog.Logger

	unanswered       lasting // see Unproxied
	checker          *connectChecker
	applications     *Applications
	excepted, closed atomic.Pointer[[]exceptedPort] // closed has those of the excepted ports that have no listener

	updating    sync.Mutex            // guards the following fields
	routes      *discoveryv3.Resource // the route configuration that Envoy last accepted
	to          *xds.Intercepted      // parsed from routes
	dialed      *discoveryv3.Resource // the list of instance addresses that Envoy last accepted
	peers       []netip.AddrPort      // parsed from dialed
	ports       envoyPorts
	applied     intercept.Rules
	dualStack   bool                 // see addClosedFamily
	lifeline    intercept.LeasePorts // of the Envoy process lifelinePID
	lifelinePID int
}

// InterceptorOptions configures an interceptor.
type InterceptorOptions struct {
	Base       intercept.Rules // the parts of the rules that do not depend on Envoy's configuration
	Egress     netip.Addr      // the address of Envoy's outbound listeners
	Accepted   Accepted
	Apps       *AppTracker     // nil if the rules cannot show callers' addresses
	Own        func() []string // returns the instance's listening and dial addresses
	Resolver   *Resolver
	External   *ExternalHosts
	Envoy      *envoyproc.Admin
	Supervisor *envoyproc.Supervisor // nil unless the agent runs Envoy; must not be running yet
	Disk       *datadir.Disk         // stores the rules for the next boot
	Logger     *slog.Logger

	Applications *Applications
	Identity     PeerIdentity
	Source       netip.Addr // the address from which Envoy connects to peers, if it is fixed
}

// NewInterceptor opens the interceptor's sockets, and takes the rules over from the resolver. It does not load any rules.
func NewInterceptor(o InterceptorOptions) (*Interceptor, error) {
	table, err := intercept.Open(o.Logger)
	if err != nil {
		return nil, fmt.Errorf("intercept: %w", err)
	}
	i := &Interceptor{
		base: o.Base, egress: o.Egress, accepted: o.Accepted, apps: o.Apps, table: table, resolver: o.Resolver, external: o.External,
		envoy: o.Envoy, supervised: o.Supervisor != nil, dir: o.Disk, log: o.Logger, ready: make(chan struct{}), wake: make(chan struct{}, 1),
	}
	health := &peerHealth{identity: o.Identity, source: o.Source, idle: map[peerKey]idlePeer{}}
	i.checker, i.applications = newConnectChecker(o.Accepted, health.alive, o.Logger), o.Applications
	i.excepted.Store(new([]exceptedPort))
	i.closed.Store(new([]exceptedPort))
	if i.supervised {
		i.supervisor, i.envoyPID = o.Supervisor, o.Supervisor.PID
		o.Supervisor.OnExit(func() { wait.Wake(i.wake) })
	}
	saved, err := SavedRules(i.dir.String()) // a first run has no aliases to keep
	i.dualStack = saved.DualStack || errors.Is(err, ErrNotIntercepting)
	i.further = newFurtherAddresses(o.Own, saved, o.Logger)
	i.apps.setAliases(saved.Aliases)
	i.resolver.stopSaved()
	return i, nil
}

// Run keeps the interception rules in sync with Envoy's configuration until ctx is canceled. The
// rules stay in the kernel afterward, so that connections fail while Envoy is down instead of bypassing
// Envoy.
func (i *Interceptor) Run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return i.table.Run(ctx) })
	if checks, err := i.table.CheckConnects(); err != nil {
		i.log.Warn("connections to dead instances will be accepted and then closed, instead of being refused", "error", err)
	} else {
		g.Go(func() error { return i.checkConnects(ctx, checks) })
		g.Go(func() error { return i.watchClosedPorts(ctx) })
	}
	g.Go(func() error {
		i.further.run(ctx, func() { wait.Wake(i.wake) })
		return nil
	})
	g.Go(func() error {
		if i.supervised {
			if err := i.table.EndWithProcess(); err != nil {
				i.log.Warn("if the agent is killed, the rules will keep redirecting connections to Envoy's ports", "error", err)
			}
		}
		defer i.stop()
		backoff := wait.Backoff{First: firstCheck, Max: checkInterval}
		for logged := ""; ; {
			changed, moved := i.accepted.Changed(), i.apps.next()
			err := i.update(ctx)
			if ctx.Err() != nil {
				return nil
			}
			if err == nil {
				logged = ""
			} else if err.Error() != logged {
				logged = err.Error()
				i.log.Error("connections are not intercepted as configured", "error", err)
			}
			select {
			case <-changed:
				backoff.Reset()
			case <-i.wake:
				backoff.Reset()
			case <-moved:
			case <-time.After(backoff.Next()):
			case <-ctx.Done():
				return nil
			}
		}
	})
	return g.Wait()
}

// stop ends the updates. Unless Envoy outlives the agent, it also withdraws the redirects to Envoy's ports, which
// other programs may then use.
func (i *Interceptor) stop() {
	i.updating.Lock()
	defer i.updating.Unlock()
	if next := withRunningEnvoy(i.dir.String(), i.applied); i.supervised && next.Workload != "" && !reflect.DeepEqual(next, i.applied) {
		if err := i.table.Apply(next); err != nil {
			i.log.Error("connections are still redirected to the ports of the stopped Envoy", "error", err)
		}
	}
	i.further.release()
	i.table.Close()
}

// Sync returns when the rules match Envoy's current configuration and listeners.
func (i *Interceptor) Sync(ctx context.Context) error {
	defer i.external.settle(ctx)
	return i.update(ctx)
}

// update applies the accepted configuration to Envoy's current listeners.
func (i *Interceptor) update(ctx context.Context) (err error) {
	i.updating.Lock()
	defer i.updating.Unlock()
	defer func() {
		if !isSlow(err) { // a slow Envoy does not affect the loaded rules
			i.failure.set(err)
		}
	}()
	if i.awaitsUpgrade() {
		i.becomeReady.Do(func() { close(i.ready) })
		return nil
	}
	i.external.dialed.setSources(i.further.sources())
	routes := i.accepted.Resource(xds.RouteType, xds.OutboundHTTP)
	if routes != nil {
		if err := errors.Join(i.readRoutes(routes), i.readPeers()); err != nil {
			return errors.Join(err, i.updateClosedPorts(i.table.Apply))
		}
	}
	if i.to == nil {
		if routes != nil { // the server is too old to support interception
			i.becomeReady.Do(func() { close(i.ready) })
		}
		return i.resume()
	}
	ports, err := i.readEnvoyPorts(ctx)
	if err != nil {
		return errors.Join(err, i.resume(), i.updateClosedPorts(i.table.Apply))
	}
	i.ports = ports
	rules := i.rules(i.to)
	loaded := i.Loaded() && !i.table.Damaged() // reload a damaged table here too, so that a failed repair blocks confirmations
	if loaded && reflect.DeepEqual(rules, i.applied) {
		i.further.loaded()
		return nil
	}
	if !loaded || !reflect.DeepEqual(withoutLearned(rules), withoutLearned(i.applied)) {
		if err := i.table.Apply(rules); err != nil {
			return err
		}
	}
	i.becomeReady.Do(func() { close(i.ready) })
	i.external.release()
	i.applied = rules
	i.served.Store(&rules.Served)
	i.apps.setAliases(rules.Aliases)
	i.further.loaded()
	return i.dir.SaveJSON(i.dir.InterceptionFile(), rules)
}

// awaitsUpgrade reports whether the serving Envoy was started without interception, so that rules would cut it off.
func (i *Interceptor) awaitsUpgrade() bool {
	return i.supervisor != nil && i.supervisor.InterceptionIsPending()
}

// resume loads the rules of the agent's previous run while there is no configuration. The kernel may have lost
// these rules, or may still redirect connections to the ports of the previous Envoy. An external or adopted Envoy
// may still be serving, so its redirects are kept.
func (i *Interceptor) resume() error {
	if i.served.Load() != nil { // this run has had a configuration
		return nil
	}
	saved, err := i.resolver.savedRules()
	if errors.Is(err, ErrNotIntercepting) || err == nil && reflect.DeepEqual(saved, i.applied) && !i.table.Damaged() {
		return nil
	}
	if err == nil {
		err = i.table.Apply(saved)
	}
	if err == nil {
		i.applied = saved
	}
	return err
}

// readRoutes reads the interception settings from the route configuration, if that has changed.
func (i *Interceptor) readRoutes(routes *discoveryv3.Resource) error {
	if routes == i.routes {
		return nil
	}
	to, err := xds.ReadIntercepted(routes.GetResource())
	if err != nil {
		return err
	}
	if to != nil {
		// Update DNS before the interception rules. An application may then resolve a new virtual address
		// before a rule redirects that address to Envoy. This is safe, because connections to the address
		// are rejected until the rule exists.
		if err := i.resolver.configure(to); err != nil {
			return err
		}
		i.external.configure(to, i.table.SetExternal)
	}
	i.routes, i.to = routes, to
	debug.FreeOSMemory() // parsing a configuration produces much garbage, and the agent is idle afterward
	return nil
}

// readPeers reads the instance addresses that the workload may call, if they have changed.
func (i *Interceptor) readPeers() error {
	dialed := i.accepted.Resource(xds.ExtensionType, xds.PeersName)
	if dialed == i.dialed {
		return nil
	}
	peers, err := xds.ReadPeers(dialed.GetResource())
	if err == nil {
		i.dialed, i.peers = dialed, peers
	}
	return err
}

// Ready returns a channel that is closed once the first rules are applied, or the servers prove to be too old for
// interception, or the rules must wait for an upgrade of Envoy.
func (i *Interceptor) Ready() <-chan struct{} { return i.ready }

// Loaded reports whether the interceptor has loaded rules for a configuration that Envoy has accepted.
func (i *Interceptor) Loaded() bool { return i.served.Load() != nil }

// Table returns the table that holds the rules.
func (i *Interceptor) Table() *intercept.Table { return i.table }

// Failure returns why the last update of the rules failed, or "".
func (i *Interceptor) Failure() string { return i.failure.get() }

// lastError holds the message of an error for other goroutines.
type lastError struct{ message atomic.Value }

func (l *lastError) set(err error) {
	message := ""
	if err != nil {
		message = strings.ReplaceAll(err.Error(), "\n", "; ")
	}
	l.message.Store(message)
}

func (l *lastError) get() string {
	message, _ := l.message.Load().(string)
	return message
}

// Redirects reports whether the loaded rules redirect inbound connections on a port to Envoy.
func (i *Interceptor) Redirects(port uint16) bool {
	served := i.served.Load()
	return served != nil && (*served)[port] != 0
}
