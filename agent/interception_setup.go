package agent

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"os"
	"os/user"
	"strconv"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
)

// ErrNotIntercepting is returned when a data directory contains no saved interception rules.
var ErrNotIntercepting = hostnet.ErrNotIntercepting

// InterceptionRules returns the rules most recently loaded by the agent that uses dataDir.
func InterceptionRules(dataDir string) (intercept.Rules, error) { return hostnet.SavedRules(dataDir) }

// LoadInterception loads the interception rules saved in dataDir into the kernel. The rules reject connections
// until an agent has found out on which ports Envoy listens, unless their Envoy has outlived its agent.
func LoadInterception(dataDir string, log *slog.Logger) error {
	return hostnet.LoadSavedRules(dataDir, log)
}

// StopIntercepting unloads an agent's interception rules from the kernel. It identifies the rules from the
// copy saved in dataDir. Unloading them terminates every connection that was redirected through Envoy.
func StopIntercepting(dataDir string, log *slog.Logger) error {
	return hostnet.RemoveSavedRules(dataDir, log)
}

// interceptionIsPending reports whether interception was turned on or off, but the serving Envoy predates that change.
// The rules must then stay as they are until an upgrade has replaced Envoy.
func (a *Agent) interceptionIsPending() bool {
	return a.supervisor != nil && a.supervisor.InterceptionIsPending()
}

// removeUnusedRules removes the rules of an earlier run, unless the agent intercepts connections.
func (a *Agent) removeUnusedRules() {
	if a.cfg.intercepts() {
		return
	}
	if err := StopIntercepting(a.cfg.DataDir, a.log); err != nil && !errors.Is(err, ErrNotIntercepting) {
		a.log.Error("connections are still intercepted as configured before", "error", err)
	}
}

// startResolver sets a.resolver and serves DNS until the returned function is called. It does nothing unless the
// agent intercepts connections.
// After a reload that turns interception off, mesh names thus stop resolving even if the upgrade of Envoy fails.
func (a *Agent) startResolver(ctx context.Context) (stop func(), err error) {
	if !a.cfg.intercepts() {
		return func() {}, nil
	}
	a.resolver, stop, err = hostnet.StartResolver(ctx, hostnet.ResolverOptions{
		DataDir: a.cfg.DataDir, Supervised: a.supervisor != nil, External: a.external, Logger: a.log,
	})
	return stop, err
}

// newInterceptor returns the interceptor of a host that is not a pod. It does not load any rules.
func (a *Agent) newInterceptor(in *datadir.Instance) (*hostnet.Interceptor, error) {
	egress, err := netip.ParseAddr(a.configured(in.Record).EgressAddress)
	if err != nil {
		return nil, err
	}
	base, err := a.baseRules(in.Workload)
	if err != nil {
		return nil, err
	}
	return hostnet.NewInterceptor(hostnet.InterceptorOptions{
		Applications: a.applications, Identity: a.peerIdentity, Source: a.peerSource(in),
		Base: base, Egress: egress, Accepted: a.relay, Apps: a.apps, Own: a.ownAddresses, Resolver: a.resolver, External: a.external,
		Envoy: a.envoy, Supervisor: a.supervisor, Disk: a.dir, Logger: a.log,
	})
}

// addLifeline lets the interception rules notice the end of an Envoy that outlives the agent.
func (a *Agent) addLifeline(l *envoyproc.Launch) {
	if !a.cfg.Envoy.Adopt || !a.cfg.intercepts() {
		return
	}
	ends, ports, err := intercept.OpenLifeline()
	if err != nil {
		a.log.Warn("the rules will reject new connections while the agent restarts, because a loopback connection failed; "+
			"make sure that the firewall permits loopback traffic", "error", err)
	}
	l.Inherited, l.Lifeline = ends, [2]uint16{ports.Client, ports.Server}
}

// intercepts reports whether the agent redirects connections through Envoy.
func (c Config) intercepts() bool { return len(c.Intercept) > 0 || c.hasContainers() }

func (c Config) hasContainers() bool { return len(c.InterceptInterfaces)+len(c.InterceptSubnets) > 0 }

// The containers method returns the selection of the workload's containers, or nil if the workload has none.
func (c Config) containers() (*intercept.Containers, error) {
	if !c.hasContainers() {
		return nil, nil
	}
	out := &intercept.Containers{Interfaces: c.InterceptInterfaces}
	for _, text := range c.InterceptSubnets {
		subnet, err := netip.ParsePrefix(text)
		if err != nil {
			return nil, fmt.Errorf("subnet %q must be a CIDR range, such as 172.18.0.0/16", text)
		}
		out.Subnets = append(out.Subnets, subnet)
	}
	return out, out.Check()
}

// trackApps sets a.apps if the applications on a host with interception can see their callers' addresses.
// In a pod, startSidecar has already set the field.
func (a *Agent) trackApps(in *datadir.Instance) error {
	// A container sees the bridge's address anyway. Without Docker's userland proxy, it is reachable only through
	// Docker's own redirect, which the rules for callers' addresses would override.
	if len(a.cfg.Intercept) == 0 {
		if a.cfg.hasContainers() {
			a.log.Info("containers will see every caller at their bridge's address, because Envoy reaches them through their published ports")
		}
		return nil
	}
	users, err := userIDs("intercept", a.cfg.Intercept...)
	if err != nil {
		return err
	}
	address, err := netip.ParseAddr(a.configured(in.Record).Address)
	if err != nil {
		return err
	}
	a.apps = hostnet.TrackHostApps(address, users, a.log)
	return nil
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

// placeListeners adapts the listeners that the relay sends to Envoy.
func (a *Agent) placeListeners(ctx context.Context, listeners []*discoveryv3.Resource) ([]*discoveryv3.Resource, error) {
	a.people.NoteListeners(listeners)
	listeners, err := a.limitSendQueues(listeners)
	switch {
	case err != nil:
		return nil, err
	case a.interceptionIsPending() && !a.supervisor.Starting(): // the listeners are for the Envoy with the previous setting
		if a.interceptor == nil {
			listeners, err = hostnet.KeepListenerPorts(ctx, a.envoy, listeners)
		}
	case a.interceptor != nil:
		listeners, err = a.interceptor.PlaceListeners(ctx, listeners)
	case a.podEgress != nil:
		a.pod.ReleasePort() // as late as possible, because connections are refused until Envoy listens
		return a.podEgress.PlaceListeners(listeners)
	}
	if err == nil && a.cfg.upgradesEnvoy() {
		return a.ports.Share(ctx, listeners)
	}
	return listeners, err
}

// syncInterception returns when the interception rules match Envoy's current configuration and listeners.
func (a *Agent) syncInterception(ctx context.Context) error {
	if a.podEgress != nil {
		return a.podEgress.Sync(ctx)
	}
	if a.interceptor == nil {
		return nil
	}
	return a.interceptor.Sync(ctx)
}

// interceptionError returns why the rules of the host or pod do not match Envoy's configuration, or "".
func (a *Agent) interceptionError() string {
	switch {
	case a.podEgress != nil:
		return a.podEgress.Failure()
	case a.interceptor != nil:
		return a.interceptor.Failure()
	}
	return ""
}
