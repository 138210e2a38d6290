package hostnet

import (
	"context"
	"errors"
	"fmt"
	"log/slog"
	"net/netip"
	"reflect"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	"golang.org/x/time/rate"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/parent"
	"github.com/ztmesh/ztmesh/agent/names"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// dnsLogInterval limits how often the resolver logs a problem that can occur for every query.
const dnsLogInterval = 10 * time.Second

// A Resolver handles the DNS queries that the interception rules redirect.
//
// It runs for as long as the agent does. Until Envoy has a configuration, it serves the names that were saved with
// the interception rules. Applications can therefore start after a reboot even if the agent is still waiting for its
// address or for a server.
type Resolver struct {
	names   *names.Server
	log     *slog.Logger
	dataDir string
	// The supervised field is true if Envoy starts and stops with the agent.
	supervised bool

	settings atomic.Pointer[intercept.DNS] // the fields that come from the spec; nil if queries are not intercepted
	agent    atomic.Pointer[intercept.DNSAgent]

	// The stopSaved function stops keepSaved and waits for it, so that the interceptor can take over the rules.
	stopSaved func()

	refusals, failures rate.Sometimes
}

// ResolverOptions configures a resolver.
type ResolverOptions struct {
	DataDir    string // holds the rules of the agent's previous run
	Supervised bool   // Envoy starts and stops with the agent
	External   *ExternalHosts
	Logger     *slog.Logger
}

// StartResolver serves DNS until the stop function is called.
func StartResolver(ctx context.Context, o ResolverOptions) (r *Resolver, stop func(), err error) {
	r = &Resolver{
		names: &names.Server{Upstream: names.HostConfig}, log: o.Logger, dataDir: o.DataDir, supervised: o.Supervised,
		refusals: rate.Sometimes{First: 10, Interval: dnsLogInterval}, failures: rate.Sometimes{Interval: dnsLogInterval},
	}
	workload := &names.Proxy{
		Names: r.names, Destination: r.destination, Control: intercept.ExemptQuery, Resolved: o.External.resolved, StandIn: o.External.standIn,
		Allow: r.allow, Grace: parent.Grace,
	}
	host := &names.Proxy{
		Names: r.names, Destination: r.destination, Control: intercept.ExemptQuery, Resolved: o.External.resolved, StandIn: o.External.standIn,
		Host: &names.Host{OtherAgents: r.otherAgents, Resolvers: names.HostResolvers}, Grace: parent.Grace,
	}
	var lease intercept.Lease
	workloadListeners, workloadPorts, workloadErr := listenDNS("dns-workload")
	hostListeners, hostPorts, hostErr := listenDNS("dns-host")
	if err := errors.Join(workloadErr, hostErr, lease.Renew()); err != nil {
		for _, l := range slices.Concat(workloadListeners, hostListeners) {
			l.Close()
		}
		lease.Close()
		return nil, nil, fmt.Errorf("intercept: %w; make sure that the loopback interface is up and that the firewall permits its traffic", err)
	}
	r.agent.Store(&intercept.DNSAgent{Workload: workloadPorts, Host: hostPorts, Lease: lease.Ports()})

	// Applications resolve names while Envoy drains, so the resolver outlives ctx. The lease ends before the
	// listeners close, so that no query is redirected to a closed port.
	serving, stopServing := context.WithCancel(context.WithoutCancel(ctx))
	leasing, stopLeasing := context.WithCancel(serving)
	_, _ = r.savedRules() // queries may be waiting, so load the names first; keepSaved logs any error
	var all sync.WaitGroup
	all.Go(func() { workload.Serve(serving, workloadListeners...) })
	all.Go(func() { host.Serve(serving, hostListeners...) })
	all.Go(func() {
		defer stopServing()
		r.hold(leasing, &lease)
	})
	r.stopSaved = r.keepSaved(ctx)
	return r, func() {
		r.stopSaved()
		stopLeasing()
		all.Wait()
	}, nil
}

// listenDNS listens on the loopback ports of the previous agent, or on ports that the kernel chooses.
func listenDNS(name string) ([]*names.Listener, intercept.DNSPorts, error) {
	v4, err := listenOn(name+"4", "127.0.0.1:0")
	if err != nil {
		return nil, intercept.DNSPorts{}, err
	}
	listeners, ports := []*names.Listener{v4}, intercept.DNSPorts{IPv4: v4.Addr().Port()}
	if v6, err := listenOn(name+"6", "[::1]:0"); err == nil { // this host has IPv6
		listeners, ports.IPv6 = append(listeners, v6), v6.Addr().Port()
	}
	return listeners, ports, nil
}

// listenOn returns the sockets that the parent process holds under a name. If there are none, it listens on the address.
func listenOn(name, address string) (*names.Listener, error) {
	if udp, tcp, ok := parent.Sockets(name); ok {
		defer udp.Close()
		defer tcp.Close()
		return names.FileListener(udp, tcp)
	}
	l, err := names.Listen(netip.MustParseAddrPort(address))
	if err == nil {
		udp, tcp := l.Sockets()
		parent.KeepSockets(name, udp, tcp)
	}
	return l, err
}

// hold renews the lease until ctx is canceled, and then closes it.
func (r *Resolver) hold(ctx context.Context, lease *intercept.Lease) {
	defer lease.Close()
	for wait.Sleep(ctx, intercept.RenewInterval) == nil {
		if err := lease.Renew(); err != nil {
			r.failures.Do(func() {
				r.log.Error("mesh names may not resolve, because a loopback connection of the agent failed; make sure that the firewall permits loopback traffic", "error", err)
			})
			continue
		}
		agent := *r.agent.Load()
		agent.Lease = lease.Ports()
		r.agent.Store(&agent)
	}
}

// keepSaved loads the rules of the agent's previous run, and keeps their DNS part current until the returned
// function is called.
func (r *Resolver) keepSaved(ctx context.Context) (stop func()) {
	var applied intercept.Rules
	load := func() {
		saved, err := r.savedRules()
		if err == nil && saved.DNS != nil && !reflect.DeepEqual(saved, applied) {
			if err = withRules(r.dataDir, r.log, func(t *intercept.Table, _ intercept.Rules) error { return t.Apply(saved) }); err == nil {
				applied = saved
			}
		}
		if err != nil && !errors.Is(err, ErrNotIntercepting) {
			r.failures.Do(func() { r.log.Warn("mesh names do not resolve until Envoy has a configuration", "error", err) })
		}
	}
	load()
	ctx, cancel := context.WithCancel(ctx)
	var running sync.WaitGroup
	running.Go(func() {
		for wait.Sleep(ctx, checkInterval) == nil {
			load()
		}
	})
	return func() {
		cancel()
		running.Wait()
	}
}

// savedRules makes the resolver serve the names of the agent's previous run, and returns that run's rules with the
// resolver's ports. The rules keep their redirects to an external Envoy, which may still be serving.
func (r *Resolver) savedRules() (intercept.Rules, error) {
	saved, err := SavedRules(r.dataDir)
	if err == nil {
		// An unknown name gets no address, because it may belong to a service that is newer than the saved names.
		err = r.set(saved.DNS, netip.Addr{})
	}
	if saved.DNS = r.rules(); r.supervised {
		saved = withRunningEnvoy(r.dataDir, saved)
	}
	return saved, err
}

// configure makes the resolver use a configuration that Envoy has accepted.
func (r *Resolver) configure(to *xds.Intercepted) error {
	if !to.Calls {
		return r.set(nil, netip.Addr{})
	}
	return r.set(&intercept.DNS{Hosts: to.Hosts, Restricted: to.Refuse, Servers: to.DNSServers}, to.Nobody)
}

func (r *Resolver) set(settings *intercept.DNS, unknown netip.Addr) error {
	r.settings.Store(settings)
	if settings == nil {
		return r.names.SetHosts("", unknown)
	}
	return r.names.SetHosts(settings.Hosts, unknown)
}

// rules returns the DNS part of the interception rules. The result follows changes to the host's resolvers.
func (r *Resolver) rules() *intercept.DNS {
	settings := r.settings.Load()
	if settings == nil {
		return nil
	}
	rules := *settings
	rules.HostUsers, rules.Resolvers, rules.Agent = names.HostUsers(), names.HostResolvers(), r.agent.Load()
	return &rules
}

// destination implements names.Proxy.Destination.
func (r *Resolver) destination(network string, client, local netip.AddrPort) netip.AddrPort {
	server, err := intercept.OriginalDestination(network, client, local)
	if err != nil {
		r.failures.Do(func() {
			r.log.Error("DNS queries go to the host's first resolver instead of their own server", "error", err)
		})
		return netip.AddrPortFrom(names.HostResolvers()[0], 53)
	}
	return server
}

// allow reports whether the workload may query a server, and logs the fix if it may not.
func (r *Resolver) allow(server netip.Addr) bool {
	s := r.settings.Load()
	if s == nil || !s.Restricted || slices.Contains(s.Servers, server) || slices.Contains(names.HostResolvers(), server) {
		return true
	}
	r.refusals.Do(func() {
		r.log.Warn("denied a DNS query, because the Workload sets otherDestinations: refuse and the server is not one of the host's resolvers; "+
			"to allow such queries, add the server's address to dnsServers in the Workload", "server", server)
	})
	return false
}

// otherAgents implements names.Host.OtherAgents.
func (r *Resolver) otherAgents() (running []netip.AddrPort, complete bool) {
	running, complete = intercept.DNSAgents()
	own := r.agent.Load().Host.IPv4
	return slices.DeleteFunc(running, func(a netip.AddrPort) bool { return a.Port() == own }), complete
}
