package hostnet

import (
	"context"
	"errors"
	"log/slog"
	"net/netip"
	"slices"
	"sync"
	"sync/atomic"
	"time"

	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/agent/intercept"
	"github.com/ztmesh/ztmesh/agent/internal/envoyproc"
	"github.com/ztmesh/ztmesh/internal/util/wait"
	"github.com/ztmesh/ztmesh/xds"
)

// PodEgress applies the settings for traffic that leaves the mesh to a pod. It is the sidecar's counterpart of the
// interceptor.
type PodEgress struct {
	accepted    Accepted
	external    *ExternalHosts
	confinement *confinement
	hadRules    bool // the pod's rules understood commands when the sidecar started
	ipv6        bool // the pod has IPv6, and its rules can redirect IPv6 connections
	// resolvers lists the pod's DNS servers. It is nil if their queries cannot be told from those to other servers.
	resolvers []netip.Addr
	log       *slog.Logger
	announce  func(next, previous intercept.PodEgress) error
	check     func() error // intercept.CheckPodEgress
	onRefuse  func()       // if set, called when the Workload refuses other destinations
	applied   atomic.Bool  // a configuration has taken effect, and the pod still has its rules
	failure   lastError    // of the last update
	probes    podProbes
	udpPeers  lasting // see Unproxied

	mu        sync.Mutex            // guards the following fields
	routes    *discoveryv3.Resource // the route configuration that Envoy last accepted
	to        *xds.Intercepted      // parsed from routes; nil if the servers are too old to send the settings
	announced intercept.PodEgress
	release   bool // the next update ends the confinement
}

// NewPodEgress returns the component that applies Envoy's configuration to the pod's rules.
func NewPodEgress(pod *Pod, source Accepted, external *ExternalHosts) *PodEgress {
	hadRules := intercept.CheckPodEgress() == nil
	return &PodEgress{
		accepted: source, external: external, hadRules: hadRules, ipv6: hadRules && hasIPv6Loopback(), log: pod.log,
		announce: intercept.PodEgress.Announce, check: intercept.CheckPodEgress,
		onRefuse: pod.passthrough.stop, resolvers: pod.resolvers, confinement: pod.confinement,
		probes: podProbes{announce: intercept.ProbeFromPod, now: time.Now},
	}
}

// Run keeps the pod's rules in sync with Envoy's configuration until ctx is canceled.
func (p *PodEgress) Run(ctx context.Context) error {
	for logged := ""; ; {
		changed := p.accepted.Changed()
		if err := p.update(); err == nil {
			logged = ""
		} else if err.Error() != logged {
			logged = err.Error()
			p.log.Error("the pod's traffic is not intercepted as configured", "error", err)
		}
		if p.probes.renew(); wait.SleepUnless(ctx, intercept.PodAllowanceTime/6, changed) != nil {
			return nil
		}
	}
}

// update applies the accepted configuration.
func (p *PodEgress) update() (err error) {
	p.mu.Lock()
	defer p.mu.Unlock()
	defer func() { p.failure.set(err) }()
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
		p.probes.reset()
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
	err = p.announce(next, p.announced)
	if p.release {
		p.release = false
		p.confinement.set(false)
	}
	switch p.announced = next; {
	case !errors.Is(err, intercept.ErrOldPodRules):
	case p.hadRules && p.check() != nil:
		p.applied.Store(false)
		return errRulesRemoved
	case p.to == nil || !p.to.Refuse:
		return nil // the traffic passes, as the spec permits
	}
	return err
}

var errRulesRemoved = errors.New("another program has removed the pod's rules; delete the pod")

// Sync returns nil when the accepted configuration has taken effect, or if there is no such configuration.
func (p *PodEgress) Sync(ctx context.Context) error {
	if p.accepted.Resource(xds.RouteType, xds.OutboundHTTP) == nil {
		return nil
	}
	err := p.update()
	if p.external.settle(ctx); err == nil {
		p.applied.Store(true)
	}
	return err
}

// Failure returns why the last update of the pod's rules failed, or "".
func (p *PodEgress) Failure() string { return p.failure.get() }

// Ready reports whether a configuration has taken effect. If none has, it first tries to apply the accepted one.
func (p *PodEgress) Ready(ctx context.Context) bool {
	return p.applied.Load() || p.Sync(ctx) == nil && p.applied.Load()
}

// PlaceListeners returns the listeners with a copy of the pod's outbound listener that also accepts IPv6 connections.
func (p *PodEgress) PlaceListeners(listeners []*discoveryv3.Resource) ([]*discoveryv3.Resource, error) {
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

// Admitted ends the pod's confinement as soon as its Workload's settings are in effect. Call it when a server has accepted
// the instance. It does nothing if p is nil, as it is outside a pod.
func (p *PodEgress) Admitted() {
	if p == nil {
		return
	}
	p.mu.Lock()
	p.release = true
	p.mu.Unlock()
	_ = p.update() // run logs the error
}

// Rejected applies the Mesh's setting to a pod that has lost its Workload.
func (p *PodEgress) Rejected(refuse bool) {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.release = false
	p.confinement.set(refuse)
}
