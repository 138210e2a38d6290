package why

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/xds"
)

// checkNetworks checks that the callers have a route or a gateway to the instances in other networks.
func (w *trace) checkNetworks() {
	callees := w.reachableRecords()
	if w.Index.Networks() == nil || w.external != nil || len(callees) == 0 || w.transport == plaintext || w.transport == local {
		return
	}
	m, port := w.networkMap(), w.portOf(w.callees[0].workload, w.portName).Number
	crossed := map[string]*policy.Network{}
	w.checkEach("network", w.caller, w.callers, func(i *Instance) fault {
		from := networks.Caller{Network: networks.In(w.Index).Of(i.Record), Crosses: i.CrossesNetworks}
		o, tunneled := m.Reach(from, callees, port)
		switch {
		case w.byAddress && (tunneled || o.Cause != 0):
			o = networks.Obstacle{Cause: networks.NoRoute, Problem: "a call to an instance's address does not use network gateways", Hint: "call the service by name"}
		case tunneled:
			o = m.SourceObstacle(w.caller, w.callees[0].workload, w.portName)
			for _, to := range callees {
				if n := networks.In(w.Index).Of(to); m.Obstacle(from, to, port).Cause == 0 {
					crossed[n.Name] = n
				}
			}
		}
		if o.Cause == 0 || !i.Connected || o.Cause != networks.SourceCondition && w.dialsSuccessfully(i) {
			return fault{}
		}
		code := codeNoRoute
		if o.Cause == networks.GatewayDown {
			code = codeGatewayDown
		}
		return faultf(code, o.Hint, "in network %s cannot reach %s, because %s", i.Network, w.service, o.Problem)
	}, func(int) {})
	for _, name := range slices.Sorted(maps.Keys(crossed)) {
		w.checkNetworkGateway(crossed[name])
	}
}

// reachableRecords returns the stored instances to which the call may go.
func (w *trace) reachableRecords() (out []*logv1.Instance) {
	var all []*Instance
	for _, c := range w.callees {
		all = append(all, c.instances...)
	}
	for _, i := range preferring(all, func(i *Instance) bool { return !i.Withdrawn }) {
		if i.Record != nil {
			out = append(out, i.Record)
		}
	}
	return out
}

func (w *trace) networkMap() networks.Map {
	gateways := map[string]networks.Gateway{}
	for _, n := range w.Index.Networks() {
		if n.Gateway != nil {
			started := func(i *Instance) bool { return len(i.Record.GetConfirmedPorts()) > 0 }
			gateways[n.Name] = networks.Gateway{Up: slices.ContainsFunc(w.instancesOf(n.Gateway.Ref), started)}
		}
	}
	return networks.NewMap(w.Index, gateways)
}

// dialsSuccessfully reports whether a caller has a route that the Mesh does not declare. A proxy tries such a route if it
// has no other.
func (w *trace) dialsSuccessfully(from *Instance) bool {
	return slices.ContainsFunc(w.endpoints(from), func(h *ztv1.HostReading) bool { return !h.Unhealthy && w.tunnelTo(h) == nil })
}

// checkNetworkGateway reports a gateway that has no connected instance, unless the callers' health checks still pass it.
func (w *trace) checkNetworkGateway(n *policy.Network) {
	instances := w.instancesOf(n.Gateway.Ref)
	running := slices.ContainsFunc(instances, func(i *Instance) bool { return i.Connected })
	passes := slices.ContainsFunc(w.callers, func(from *Instance) bool {
		return slices.ContainsFunc(w.endpoints(from), func(h *ztv1.HostReading) bool { return !h.Unhealthy && w.tunnelTo(h).network() == n.Name })
	})
	if running || passes {
		w.add("network", ok, "", "calls to network %s go through its gateway at %s", n.Name, strings.Join(n.Gateway.Addresses, ", "))
	} else {
		w.add("network", wrong, networks.StartHint(n), "calls to %s need the gateway of network %s, which has no connected instance", w.service, n.Name).Code = codeGatewayDown
	}
	w.listProxies("gateway", instances)
}

// tunnelTo returns the instance at an endpoint that a caller reaches through a network gateway, or nil for any other endpoint.
func (w *trace) tunnelTo(h *ztv1.HostReading) *Instance {
	_, id, _, ok := xds.ReadTunnelName(h.Address)
	if !ok {
		return nil
	}
	_, candidates := w.gateway()
	for _, c := range w.callees {
		candidates = slices.Concat(candidates, c.instances)
	}
	if at := slices.IndexFunc(candidates, func(i *Instance) bool { return i.Instance == id }); at >= 0 {
		return candidates[at]
	}
	return nil
}

// network returns the instance's network. The receiver may be nil.
func (i *Instance) network() string {
	if i == nil {
		return ""
	}
	return i.Network
}

// endpointName returns the name of an endpoint in messages.
func (w *trace) endpointName(h *ztv1.HostReading) string {
	if i := w.tunnelTo(h); i != nil {
		return i.Address + " in network " + i.Network
	}
	return h.Address
}

// gatewayClusters returns the clusters that lead to the gateways of the networks in which the call may end.
func (w *trace) gatewayClusters() (out []string) {
	for _, i := range w.reachableRecords() {
		if n := networks.In(w.Index).Of(i); n != nil && n.Gateway != nil && !slices.Contains(out, xds.NetworkCluster(n.Name)) {
			out = append(out, xds.NetworkCluster(n.Name))
		}
	}
	return out
}

// routeFault explains why none of a caller's endpoints responds, if the cause may lie between two networks.
func (w *trace) routeFault(from *Instance, endpoints string) fault {
	hosts := w.endpoints(from)
	if to := w.tunnelTo(hosts[len(hosts)-1]); w.Index.Network(to.network()) != nil && w.Index.Network(to.Network).Gateway != nil {
		g := w.Index.Network(to.Network).Gateway
		gateways := w.clusterOf(from, xds.NetworkCluster(to.Network)).GetHosts()
		if !slices.ContainsFunc(gateways, func(h *ztv1.HostReading) bool { return !h.Unhealthy }) {
			return faultf(codeGatewayDown, fmt.Sprintf("check that these addresses resolve and lead to port %d of the instances of %s, and that firewalls allow connections from %s",
				g.Port, g.Ref, from.Address), "cannot connect to the gateway of network %s at %s", to.Network, strings.Join(g.Addresses, ", "))
		}
		return faultf(codeUnreachable, fmt.Sprintf("check that firewalls allow connections from %s to the gateway at %s, and from the instances of %s to those endpoints",
			from.Address, strings.Join(g.Addresses, ", "), g.Ref), "receives no health check responses through the gateway from %s", endpoints)
	}
	for _, to := range w.reachableRecords() {
		cluster, n := to.GetPod().GetCluster(), networks.In(w.Index).Of(to)
		if cluster != "" && cluster != from.Record.GetPod().GetCluster() && (n == nil || n.Gateway == nil) {
			return faultf(codeNoRoute, fmt.Sprintf("if %s has no route to the pods, list cluster %s in a network with a gateway in the Mesh, and set networkGateway.enabled=true "+
				"in the Helm chart; otherwise, check the firewalls", from.Address, cluster), "receives no health check responses from the pods at %s", endpoints)
		} else if n != nil && n.Name != from.Network {
			return faultf(codeNoRoute, fmt.Sprintf("add a route, or give network %s a gateway and remove %s from its reachableFrom", n.Name, cmp.Or(from.Network, spec.DefaultNetwork)),
				"in network %s receives no health check responses from %s, which it dials directly in network %s", from.Network, endpoints, n.Name)
		}
	}
	return fault{}
}
