package agent

import (
	"context"
	"crypto/tls"
	"crypto/x509"
	"time"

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

// DefaultLostHostTimeout is the default of Config.LostHostTimeout, and its lowest positive value.
const DefaultLostHostTimeout = 12 * time.Second

// endLostConnections terminates Envoy's connections to instances whose hosts are lost, until ctx is canceled.
func (a *Agent) endLostConnections(ctx context.Context) error {
	lost := hostnet.LostHosts{
		Accepted: a.relay, Timeout: a.cfg.LostHostTimeout, End: a.terminator().One, Logger: a.log,
		Intercepted: func(uid uint32) bool { return a.cfg.inPod() || a.interceptor != nil && a.interceptor.Intercepts(uid) },
	}
	return lost.Run(ctx)
}
