package agent

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/agent/names"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// podEgress applies the settings for traffic that leaves the mesh to a pod. It is the sidecar's counterpart of the
// interceptor.
type podEgress struct {
	accepted    accepted
	external    *externalCalls
	confinement *confinement
	ipv6        bool // the pod has IPv6, and its rules can redirect IPv6 connections
	// resolvers lists the pod's DNS servers. It is nil if their queries cannot be told from those to other servers.
	resolvers []netip.Addr
	log       *slog.Logger
	announce  func(next, previous intercept.PodEgress) error
	onRefuse  func()      // if set, called when the Workload refuses other destinations
	applied   atomic.Bool // set once a configuration has taken effect

	mu        sync.Mutex            // guards the following fields
	routes    *discoveryv3.Resource // the route configuration that Envoy last accepted
	to        *xds.Intercepted      // parsed from routes; nil if the servers are too old to send the settings
	announced intercept.PodEgress
	release   bool // the next update ends the confinement
}

func (a *Agent) newPodEgress(source accepted) *podEgress {
	return &podEgress{
		accepted: source, external: a.external, ipv6: hasIPv6Loopback() && intercept.CheckPodEgress() == nil, log: a.log,
		announce: intercept.PodEgress.Announce, onRefuse: a.passthrough.stop, resolvers: a.podResolvers, confinement: a.confinement,
	}
}

// readPodResolvers returns the servers in the pod's resolv.conf, which reflects its dnsPolicy and dnsConfig. Call it only
// once, when the sidecar starts, because the pod's other containers may be able to edit that file.
func (a *Agent) readPodResolvers() []netip.Addr {
	if a.socketLoadBalancing { // the rules see the addresses of the DNS service's pods, which the sidecar does not know
		return nil
	}
	return names.HostResolvers()
}

// run keeps the pod's rules in sync with Envoy's configuration until ctx is canceled.
func (p *podEgress) run(ctx context.Context) error {
	for logged := ""; ; {
		changed := p.accepted.Changed()
		if err := p.update(); err == nil {
			logged = ""
		} else if err.Error() != logged {
			logged = err.Error()
			p.log.Error("DNS queries, other UDP packets or IPv6 connections may leave the pod although the Workload sets otherDestinations: refuse", "error", err)
		}
		if wait.SleepUnless(ctx, intercept.PodAllowanceTime/6, changed) != nil {
			return nil
		}
	}
}

// update applies the accepted configuration.
func (p *podEgress) update() error {
	p.mu.Lock()
	defer p.mu.Unlock()
	routes := p.accepted.Resource(xds.RouteType, xds.OutboundHTTP)
	if routes == nil { // the rules keep the settings of the sidecar's previous run
		return nil
	}
	if routes != p.routes {
		to, err := xds.ReadIntercepted(routes.GetResource())
		if err != nil {
			return err
		}
		p.routes, p.to = routes, to
		p.external.configure(to, nil)
		if to != nil && to.Refuse && p.onRefuse != nil {
			p.onRefuse()
		}
	}
	var next intercept.PodEgress
	if p.to != nil {
		next = intercept.PodEgress{IPv6: p.to.Sorts && (p.ipv6 || p.to.Refuse), Datagrams: datagrams(p.to)}
		if p.to.Refuse && p.resolvers != nil {
			next.DNS = &intercept.PodDNS{Resolvers: p.resolvers, Servers: p.to.DNSServers}
		}
	}
	err := p.announce(next, p.announced)
	if p.release {
		p.release = false
		p.confinement.set(false)
	}
	if p.announced = next; errors.Is(err, intercept.ErrOldPodRules) && (p.to == nil || !p.to.Refuse) {
		return nil // the traffic passes, as the spec permits
	}
	return err
}

// sync returns when the accepted configuration has taken effect, and reports whether there is such a configuration.
func (p *podEgress) sync(ctx context.Context) bool {
	if p.accepted.Resource(xds.RouteType, xds.OutboundHTTP) == nil {
		return false
	}
	_ = p.update() // run logs the error
	p.external.settle(ctx)
	p.applied.Store(true)
	return true
}

// sidecarReady reports whether the pod's application may start. If the pod has a Workload, the application's first
// packet must already be subject to the spec.
func (a *Agent) sidecarReady(ctx context.Context) bool {
	return a.passthrough.replacesEnvoy() || a.envoy.Serves(ctx) && a.prepared.Load() && (a.podEgress.applied.Load() || a.podEgress.sync(ctx))
}

// placeListeners returns the listeners with a copy of the pod's outbound listener that also accepts IPv6 connections.
func (p *podEgress) placeListeners(listeners []*discoveryv3.Resource) ([]*discoveryv3.Resource, error) {
	n := slices.IndexFunc(listeners, func(r *discoveryv3.Resource) bool { return r.GetName() == xds.PodOutboundListener })
	var l listenerv3.Listener
	if n < 0 || !p.ipv6 || listeners[n].GetResource() == nil {
		return listeners, nil
	}
	err := listeners[n].GetResource().UnmarshalTo(&l)
	if err == nil {
		xds.AddIPv6Loopback(&l)
		listeners = slices.Clone(listeners)
		listeners[n], err = envoyproc.WithListener(listeners[n], &l)
	}
	return listeners, err
}
