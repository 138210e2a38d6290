package agent

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io/fs"
	"log/slog"
	"net/netip"
	"os"
	"os/user"
	"reflect"
	"runtime/debug"
	"strconv"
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

// lookInterval is how often the agent checks which addresses the applications listen on.
const lookInterval = 2 * time.Second

// firstLook replaces lookInterval after a change, because a new listener takes a moment to become active. The
// interval then doubles with each check.
const firstLook = 20 * time.Millisecond

// The accepted interface provides the configuration that Envoy has accepted.
type accepted interface {
	Resource(typeURL, name string) *discoveryv3.Resource
	Resources(typeURL string) []*discoveryv3.Resource
	Changed() <-chan struct{}
}

// The interceptor type redirects applications' connections through Envoy, and their DNS queries to the
// resolver. The applications need no changes. The redirect rules are derived from the configuration that Envoy has
// accepted.
type interceptor struct {
	base        intercept.Rules // the parts of the rules that do not depend on the configuration
	egress      netip.Addr
	accepted    accepted
	apps        *appTracker // may be nil
	table       *intercept.Table
	resolver    *resolver
	external    *externalCalls
	envoy       *envoyproc.Admin
	supervised  bool          // Envoy starts and stops with the agent
	wake        chan struct{} // signaled when Envoy's listeners may have changed
	nominal     sync.Map      // maps the name of each relayed internal listener to the port that the servers gave it
	listenerOf  sync.Map      // maps each port that was ever served to the latest port of its listener, or to 0
	ready       chan struct{} // closed by becomeReady once the first rules are applied
	becomeReady sync.Once
	served      atomic.Pointer[map[uint16]uint16] // applied.Served, for other goroutines
	failed      atomic.Bool                       // whether the last periodic update failed
	dir         *datadir.Disk                     // stores the rules for the next boot
	log         *slog.Logger

	updating sync.Mutex            // guards the following fields
	routes   *discoveryv3.Resource // the route configuration that Envoy last accepted
	to       *xds.Intercepted      // parsed from routes
	dialed   *discoveryv3.Resource // the list of instance addresses that Envoy last accepted
	peers    []netip.AddrPort      // parsed from dialed
	ports    envoyPorts
	applied  intercept.Rules
}

// newInterceptor opens the interceptor's sockets. It does not load any rules.
func (a *Agent) newInterceptor(in *datadir.Instance, source accepted) (*interceptor, error) {
	egress, err := netip.ParseAddr(a.configured(in.Record).EgressAddress)
	if err != nil {
		return nil, err
	}
	i := &interceptor{
		egress: egress, accepted: source, apps: a.apps, resolver: a.resolver, external: a.external, dir: a.dir, log: a.log,
		ready: make(chan struct{}), envoy: a.envoy, supervised: a.supervisor != nil, wake: make(chan struct{}, 1),
	}
	if i.supervised {
		a.supervisor.OnExit(func() { wait.Wake(i.wake) })
	}
	if i.base, err = a.baseRules(in.Workload); err != nil {
		return nil, err
	}
	if i.table, err = intercept.Open(a.log); err != nil {
		return nil, fmt.Errorf("intercept: %w", err)
	}
	i.resolver.stopSaved()
	return i, nil
}

// proxyGroup is the primary Unix group of agents that share a host but run as different users.
const proxyGroup = "ztagent"

// baseRules returns the interception rules that follow from the agent's own settings.
func (a *Agent) baseRules(workload string) (intercept.Rules, error) {
	users, err := userIDs("intercept", a.cfg.Intercept...)
	rules := intercept.Rules{Workload: workload, Users: users, Exempt: []uint32{uint32(os.Getuid())}}
	rules.EnvoyUsers = rules.Exempt
	if a.supervisor == nil { // the agent's sockets also admit an Envoy that runs as root
		rules.EnvoyUsers = append([]uint32{0}, rules.Exempt...)
	}
	if err == nil {
		rules.Containers, err = a.cfg.containers()
	}
	if group, err := user.LookupGroup(proxyGroup); err == nil {
		if id, err := strconv.ParseUint(group.Gid, 10, 32); err == nil {
			rules.ProxyGroups = []uint32{uint32(id)}
		}
	}
	return rules, err
}

// userIDs returns the UIDs of the Unix users in a setting, which are given by name or UID. It skips empty names.
func userIDs(setting string, users ...string) (ids []uint32, err error) {
	for _, name := range users {
		if name == "" {
			continue
		}
		if u, err := user.Lookup(name); err == nil {
			name = u.Uid
		}
		id, err := strconv.ParseUint(name, 10, 32)
		if err != nil {
			return nil, fmt.Errorf("%s: no Unix user %q exists on this host; create the user, or set %[1]s to the application's user", setting, name)
		}
		ids = append(ids, uint32(id))
	}
	return ids, nil
}

// The run method keeps the interception rules in sync with Envoy's configuration until ctx is canceled. The
// rules stay in the kernel afterward, so that connections fail while Envoy is down instead of bypassing
// Envoy.
func (i *interceptor) run(ctx context.Context) error {
	g, ctx := errgroup.WithContext(ctx)
	g.Go(func() error { return i.table.Run(ctx) })
	g.Go(func() error {
		if i.supervised {
			if err := i.table.EndWithProcess(); err != nil {
				i.log.Warn("if the agent is killed, the rules will keep redirecting connections to Envoy's ports", "error", err)
			}
		}
		defer i.stop()
		backoff := wait.Backoff{First: firstLook, Max: lookInterval}
		for logged := ""; ; {
			changed, moved := i.accepted.Changed(), i.apps.next()
			err := i.update(ctx)
			if i.failed.Store(err != nil); err == nil {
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

// stop ends the updates. If Envoy stops with the agent, it also withdraws the redirects to Envoy's ports, which
// other programs may then use.
func (i *interceptor) stop() {
	i.updating.Lock()
	defer i.updating.Unlock()
	if i.supervised && i.applied.Workload != "" {
		if err := i.table.Apply(i.applied.WithoutEnvoy()); err != nil {
			i.log.Error("connections are still redirected to the ports of the stopped Envoy", "error", err)
		}
	}
	i.table.Close()
}

// update applies the accepted configuration to Envoy's current listeners.
func (i *interceptor) update(ctx context.Context) error {
	i.updating.Lock()
	defer i.updating.Unlock()
	routes := i.accepted.Resource(xds.RouteType, xds.OutboundHTTP)
	if routes != nil {
		if err := errors.Join(i.readRoutes(routes), i.readPeers()); err != nil {
			return err
		}
	}
	if i.to == nil {
		if routes != nil { // the server is too old to support interception
			i.becomeReady.Do(func() { close(i.ready) })
		}
		return i.resume()
	}
	i.ports = i.readEnvoyPorts(ctx)
	rules := i.rules(i.to)
	if reflect.DeepEqual(rules, i.applied) && i.served.Load() != nil {
		return nil
	}
	if i.served.Load() == nil || !reflect.DeepEqual(withoutLearned(rules), withoutLearned(i.applied)) {
		if err := i.table.Apply(rules); err != nil {
			return err
		}
	}
	i.becomeReady.Do(func() { close(i.ready) })
	i.applied = rules
	i.served.Store(&rules.Served)
	return i.dir.SaveJSON(i.dir.InterceptionFile(), rules)
}

// resume loads the rules of the agent's previous run while there is no configuration. The kernel may have lost
// these rules, or may still redirect connections to the ports of the previous Envoy. An external Envoy may still
// be serving, so its redirects are kept.
func (i *interceptor) resume() error {
	if i.served.Load() != nil { // this run has had a configuration
		return nil
	}
	saved, err := i.resolver.savedRules()
	if errors.Is(err, ErrNotIntercepting) || err == nil && reflect.DeepEqual(saved, i.applied) {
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
func (i *interceptor) readRoutes(routes *discoveryv3.Resource) error {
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
func (i *interceptor) readPeers() error {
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

// rules returns the rules for a configuration.
func (i *interceptor) rules(to *xds.Intercepted) intercept.Rules {
	r := i.base
	if !to.Calls {
		r.Users = nil
	}
	r.Virtual, r.Isolation, r.DNS = to.Virtual, i.isolation(to), i.resolver.rules()
	i.setTargets(&r, to)
	r.Datagrams = datagrams(to)
	r.Excepted = i.exceptedPorts(to)
	r.Applications = addressesOnly(to.Served, i.applied.Applications)
	i.apps.addTo(&r)
	return r
}

// redirects reports whether the loaded rules redirect inbound connections on a port to Envoy.
func (i *interceptor) redirects(port uint16) bool {
	served := i.served.Load()
	return served != nil && (*served)[port] != 0
}

// ErrNotIntercepting is returned when a data directory contains no saved interception rules.
var ErrNotIntercepting = errors.New("this agent has no saved interception rules; run it with --intercept first")

// InterceptionRules returns the rules most recently loaded by the agent that uses dataDir.
func InterceptionRules(dataDir string) (intercept.Rules, error) {
	file := datadir.Dir(dataDir).InterceptionFile()
	raw, err := os.ReadFile(file)
	if errors.Is(err, fs.ErrNotExist) {
		return intercept.Rules{}, fmt.Errorf("%s: %w", dataDir, ErrNotIntercepting)
	}
	var rules intercept.Rules
	if err == nil {
		err = json.Unmarshal(raw, &rules)
	}
	if err != nil {
		return intercept.Rules{}, fmt.Errorf("%s: %w", file, err)
	}
	return withoutFixedResolver(rules), nil
}

// LoadInterception loads the interception rules saved in dataDir into the kernel. The rules reject connections
// until an agent has found out on which ports Envoy listens.
func LoadInterception(dataDir string, log *slog.Logger) error {
	return withRules(dataDir, log, func(t *intercept.Table, r intercept.Rules) error { return t.Apply(r.WithoutEnvoy()) })
}

// StopIntercepting unloads an agent's interception rules from the kernel. It identifies the rules from the
// copy saved in dataDir. Unloading them terminates every connection that was redirected through Envoy.
func StopIntercepting(dataDir string, log *slog.Logger) error {
	return withRules(dataDir, log, func(t *intercept.Table, r intercept.Rules) error {
		if err := t.Remove(r.Workload); err != nil {
			return err
		}
		return os.Remove(datadir.Dir(dataDir).InterceptionFile()) // otherwise the next boot would reload the rules
	})
}

func withRules(dataDir string, log *slog.Logger, do func(*intercept.Table, intercept.Rules) error) error {
	rules, err := InterceptionRules(dataDir)
	if err != nil {
		return err
	}
	table, err := intercept.Open(log)
	if err != nil {
		return err
	}
	defer table.Close()
	return do(table, rules)
}
