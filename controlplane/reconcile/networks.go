package reconcile

import (
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// This file adds the mesh's networks to the endpoints and the configurations.

func (s *servedState) networks() networks.List { return networks.In(s.index) }

// The terms of xds.Endpoint.Standby.
const (
	rankStandby  = 1 // an instance on standby
	rankExcluded = 2 // an instance that a route reserves for another backend
)

// instanceEndpoint returns the endpoint for one port of an instance.
func (s *servedState) instanceEndpoint(i *logv1.Instance, port uint32) xds.Endpoint {
	e := s.networks().Endpoint(i)
	e.Port, e.Zone, e.Weight, e.Proxyless, e.LastResort = port, i.Zone, i.Weight, i.Proxyless, !state.Serving(i)
	if state.OnStandby(i) {
		e.Standby, e.LastResort = rankStandby, i.Proxyless // no health check shows whether a proxyless instance is alive
	}
	if g := s.gateways[e.Network]; g.Up && slices.Contains(networks.Relayed(s.index, i), port) {
		e.Tunnel = networks.Tunnel(s.index, i, port)
		w, _ := s.index.Workload(view.Instance(i).Workload) // it exists, because it has a relayed port
		if !slices.ContainsFunc(w.Ports, func(p policy.Port) bool { return p.Number == port && p.Affinity != policy.Affinity{} }) {
			e.Drained = g.Drained
		}
	}
	return e
}

// networkOfCluster returns the name of the network that a Kubernetes cluster's pods are in.
func (s *servedState) networkOfCluster(cluster string) string {
	return s.networks().NameOf(&logv1.Instance{Pod: &logv1.Pod{Cluster: cluster}})
}

// addNetworks adds the parts of a configuration that depend on the instances in the networks.
func (s *servedState) addNetworks(c *xds.Config, ref spec.Ref) {
	if n := s.index.NetworkOfGateway(ref); n != nil {
		c.Gateway = &xds.Gateway{Relay: &xds.Relay{Port: n.Gateway.Port}}
		if !networks.Blocked(s.index, n) {
			compile.AddRelayCallers(c.Gateway.Relay, s.index)
			c.Gateway.Relay.Targets = view.RelayTargets(s.state, s.index, n)
		}
	} else if len(c.Networks) > 0 && usesAffinity(c) {
		for _, n := range c.Networks {
			c.Drained += s.gateways[n.Name].Drained
		}
	}
}

func usesAffinity(c *xds.Config) bool {
	return slices.ContainsFunc(c.Destinations, func(d xds.Destination) bool { return d.Affinity != xds.Affinity{} })
}

// instancesSeenBy returns a function for the instances whose addresses can be the source of a call to a workload.
func (s *servedState) instancesSeenBy(ref spec.Ref) func() []policy.Instance {
	if s.networks() == nil {
		return s.instances
	}
	return func() []policy.Instance {
		used := s.networks().Used(s.state, ref)
		list, _ := s.seenFrom(networks.List(used).String(), func() any {
			return slices.Collect(view.InstancesSeenFrom(s.state, s.index, used))
		}).([]policy.Instance)
		return list
	}
}

// changesNetworks reports whether an update changes the declared networks.
func (u *update) changesNetworks() bool { return !u.next.index.SameNetworks(u.old.index) }

// changesRoutes reports whether an update may change how any endpoint is reached.
func (u *update) changesRoutes() bool {
	return u.changesNetworks() || !maps.Equal(u.old.gateways, u.next.gateways)
}

// changesNetworkOf reports whether an update adds an instance to a network or removes it from one.
func (u *update) changesNetworkOf(id string) bool {
	was, _ := u.old.state.Instance(id)
	is, _ := u.next.state.Instance(id)
	return u.old.networks().NameOf(was) != u.next.networks().NameOf(is)
}

// affectedByNetworks returns the workloads for which the result of addNetworks or instancesSeenBy may have changed.
func (r *Reconciler) affectedByNetworks(u *update) (out []spec.Ref) {
	if u.changesNetworks() {
		return slices.Collect(maps.Keys(r.configs))
	}
	if u.next.networks() == nil {
		return nil
	}
	if u.changesRoutes() {
		for ref, c := range r.configs {
			if usesAffinity(c.Config) {
				out = append(out, ref)
			}
		}
	}
	changed := map[string]bool{}
	for _, id := range u.instances {
		for _, s := range []*servedState{u.old, u.next} {
			i, ok := s.state.Instance(id)
			if !ok {
				continue
			}
			changed[s.networks().NameOf(i)] = true
			if w, declared := u.next.index.Workload(view.Instance(i).Workload); declared && u.changesNetworkOf(id) && u.next.index.HasPlaintextPort(w) {
				out = append(out, w.Ref)
			}
		}
	}
	for _, n := range u.next.networks() {
		if n.Gateway != nil && (changed[n.Name] || len(u.documents) > 0 || !slices.Equal(u.old.expired, u.next.expired)) {
			out = append(out, n.Gateway.Ref)
		}
	}
	return out
}

// vantageOf returns how an instance's proxy reaches the other networks.
func (s *servedState) vantageOf(i *logv1.Instance, p *proxy) xds.Vantage {
	v := s.networks().Vantage(s.networks().Of(i))
	if v.Network != "" {
		v.ChecksSocket = p.checksSocket
	}
	return v
}
