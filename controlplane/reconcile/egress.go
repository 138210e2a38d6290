package reconcile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/resolve"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// externalHosts returns the hosts outside the mesh that must be resolved, keyed by Envoy cluster name. The
// result includes hosts that appear only in shadow proposals. A host may resolve to a reserved address only
// if an applied Exception allows it, so Exceptions in shadow proposals are ignored.
func (s *servedState) externalHosts() map[string]resolve.Host {
	out := map[string]resolve.Host{}
	if s.proposal != nil {
		for _, h := range s.proposal.Hosts() {
			h.Allowed = nil
			addHost(out, s.proposal, h)
		}
	}
	for _, h := range s.index.Hosts() {
		addHost(out, s.index, h)
	}
	s.addCollectorHost(out)
	if h, ok := s.index.ForwardProxyHost(); ok {
		for cluster, host := range out {
			host.Proxied = s.index.ForwardProxy().Covers(host.Name)
			out[cluster] = host
		}
		cluster := compile.ForwardProxy(s.index).Cluster()
		out[cluster] = resolve.Host{Cluster: cluster, Name: h.Host, Port: h.Port, NamedBy: h.Subject, Allowed: h.Allowed}
	}
	return out
}

// addHost adds the clusters for a host of an identity provider, or for every port of a host of an external service.
func addHost(to map[string]resolve.Host, ix *policy.Index, h policy.ExternalHost) {
	add := func(cluster string, port uint32) {
		to[cluster] = resolve.Host{Cluster: cluster, Name: h.Host, Port: port, NamedBy: h.Subject, Allowed: h.Allowed, Virtual: ix.VirtualRange()}
	}
	if h.Subject.Kind == spec.KindIdentityProvider {
		add(xds.JWKSCluster(h.Subject.Name), h.Port)
		return
	}
	e, ok := ix.External(spec.Ref{Namespace: h.Subject.Namespace, Name: h.Subject.Name})
	if !ok {
		return
	}
	service := xds.Egress{Service: e.Service.String(), Port: e.Port, Ports: e.Ports, PortRanges: e.PortRanges, Protocol: xds.Protocol(e.Protocol), Passthrough: e.Passthrough}
	for cluster, port := range service.HostClusters(h.Host) {
		add(cluster, port)
	}
}

// lookups holds the DNS results that are part of the proxies' configuration.
type lookups struct {
	forbidden []string // see xds.Config.ForbiddenAddresses
	withheld  []string // see xds.ForwardProxy.Withheld; covers all workloads
}

// lookups returns the current DNS results for a state.
func (r *Reconciler) lookups(s *servedState) lookups {
	var l lookups
	if s.hasDynamicHosts() {
		l.forbidden = compile.ForbiddenAddresses(s.index, r.cfg.Hosts.Servers(serverHosts(s.state)))
	}
	if s.index.ForwardProxy() != nil {
		l.withheld = r.cfg.Hosts.Withheld(s.hosts(), serverHosts(s.state))
	}
	return l
}

// withheldFrom returns the withheld clusters that a configuration has.
func (l lookups) withheldFrom(c *xds.Config) (out []string) {
	if len(l.withheld) == 0 {
		return nil
	}
	return slices.DeleteFunc(c.ProxiedClusters(), func(cluster string) bool {
		_, withheld := slices.BinarySearch(l.withheld, cluster)
		return !withheld
	})
}

// compileWith is like compile, but adds the results of DNS lookups.
func (s *servedState) compileWith(l lookups, ref spec.Ref) (*xds.Config, error) {
	c, err := s.compile(ref)
	if err != nil {
		return nil, err
	}
	if c.ForbiddenAddresses != nil {
		c.ForbiddenAddresses = l.forbidden
	}
	if c.ForwardProxy != nil {
		c.ForwardProxy.Withheld = l.withheldFrom(c)
	}
	return c, nil
}

// affectedByLookups returns the workloads whose configuration has other DNS results than l.
func (r *Reconciler) affectedByLookups(l lookups) (out []spec.Ref) {
	if r.served == nil || !r.served.hasDynamicHosts() && r.served.index.ForwardProxy() == nil {
		return nil // no configuration has DNS results, and this check runs for every instance that comes or goes
	}
	for ref, c := range r.configs {
		if c.ForbiddenAddresses != nil && !slices.Equal(c.ForbiddenAddresses, l.forbidden) ||
			c.ForwardProxy != nil && !slices.Equal(c.ForwardProxy.Withheld, l.withheldFrom(c.Config)) {
			out = append(out, ref)
		}
	}
	return out
}

// onLookups updates the configurations that depend on new DNS results.
func (r *Reconciler) onLookups() {
	r.advancing.Lock()
	defer r.advancing.Unlock()
	r.mu.Lock()
	outdated := r.served != nil && r.affectedByLookups(r.lookups(r.served)) != nil
	r.mu.Unlock()
	if !outdated {
		return
	}
	if err := r.advance(r.served.state, nil); err != nil {
		r.cfg.Logger.Error("new DNS results are not taken into account", "error", err)
	}
}

// addGatewayEndpoints adds the endpoints with which callers reach the egress gateways among the given workloads. Each
// service has its own clusters, because each has its own gates.
func (u *update) addGatewayEndpoints(out map[string]*xds.Assignment, workloads map[spec.Ref]bool) {
	u.next.index.Gateways(func(g *policy.Gateway) bool {
		if !workloads[g.Ref] {
			return true
		}
		var instances []xds.Endpoint
		for _, i := range u.next.callable([]spec.Ref{g.Ref}) {
			instances = append(instances, u.next.instanceEndpoint(i, g.EgressPort))
		}
		for _, f := range u.next.index.GatewayServices(g.Ref) {
			for _, tunnels := range []bool{false, true} {
				cluster := xds.GatewayCluster(f.Service.String(), g.Ref.String(), tunnels)
				out[cluster] = xds.NewAssignment(cluster, instances)
			}
		}
		return true
	})
}
