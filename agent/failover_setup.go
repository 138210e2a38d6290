package agent

import (
	"cmp"
	"context"
	"crypto/tls"
	"crypto/x509"
	"net/netip"
	"time"

	"github.com/ztmesh/ztmesh/agent/internal/datadir"
	"github.com/ztmesh/ztmesh/agent/internal/hostnet"
)

// newApplications returns the view of the applications' listening sockets.
func (a *Agent) newApplications() *hostnet.Applications {
	o := hostnet.ApplicationOptions{
		Accepted: a.relay, Tracker: a.apps, Pod: a.cfg.inPod(), Intercepts: a.cfg.intercepts(), Containers: a.cfg.hasContainers(), Logger: a.log,
	}
	if a.supervisor == nil && !o.Pod && !o.Intercepts {
		o.EnvoyAddresses = a.envoy.ListenerAddresses
	}
	return hostnet.NewApplications(o)
}

// applicationStates returns whether the application behind each served port is listening, by the port's name.
func (a *Agent) applicationStates(ctx context.Context) map[string]string {
	out := map[string]string{}
	for port, state := range a.applications.States(ctx) {
		out[port] = string(state)
	}
	return out
}

// peerIdentity returns the certificates for the agent's health checks of other instances.
func (a *Agent) peerIdentity() (*tls.Certificate, []*x509.Certificate) {
	in := a.instance.Load()
	return in.SVID.TLS(), in.Roots
}

// peerSource returns the address from which Envoy connects to other instances, if it is fixed.
func (a *Agent) peerSource(in *datadir.Instance) (source netip.Addr) {
	if at := a.configured(in.Record); at.BindAddress {
		source, _ = netip.ParseAddr(at.Address) // validated with the configuration
	}
	return source
}

// DefaultLostHostTimeout is how long a host may leave data unanswered if Config.LostHostTimeout is zero. It lets connections
// survive a pause of 45 seconds, after which the kernel may take as long again to retransmit.
const DefaultLostHostTimeout = 100 * time.Second

// minLostHostTimeout is the lowest positive value of Config.LostHostTimeout, and the default of hostnet.LostHosts.Early.
const minLostHostTimeout = 12 * time.Second

// endLostConnections terminates Envoy's connections to instances whose hosts are lost, until ctx is canceled.
func (a *Agent) endLostConnections(ctx context.Context) error {
	lost := hostnet.LostHosts{
		Accepted: a.relay, End: a.terminator().One, Logger: a.log,
		Timeout: cmp.Or(a.cfg.LostHostTimeout, DefaultLostHostTimeout), Early: cmp.Or(a.cfg.LostHostTimeout, minLostHostTimeout),
		Answers:     hostnet.NewHostProbe(a.peerIdentity, a.peerSource(a.instance.Load())),
		Intercepted: func(uid uint32) bool { return a.cfg.inPod() || a.interceptor != nil && a.interceptor.Intercepts(uid) },
	}
	return lost.Run(ctx)
}
