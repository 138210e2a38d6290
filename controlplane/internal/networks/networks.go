// Package networks decides which network an instance is in, and how the callers in other networks reach it. The
// reconciler, the API and the diagnosis all use it, so they agree.
//
// An instance's network follows only from what the servers can verify: its identity, its Kubernetes cluster, and the
// source of its connection. Neither an agent's flag nor a join token can choose it, because any editor controls those.
package networks

import (
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// List is the result of policy.Index.Networks. Its methods also accept the empty list of a mesh without networks.
type List []*policy.Network

// In returns the networks of an index.
func In(ix *policy.Index) List { return ix.Networks() }

// Of returns the network of an instance. It returns nil if the list is empty or the instance is nil.
func (l List) Of(i *logv1.Instance) *policy.Network {
	if len(l) == 0 || i == nil {
		return nil
	}
	proven, _ := netip.ParseAddr(i.ProvenAddress) // no range contains an invalid address
	for _, matches := range []func(*policy.Network) bool{
		func(n *policy.Network) bool { return IsGateway(n, i) },
		func(n *policy.Network) bool { return i.Pod != nil && slices.Contains(n.Clusters, i.Pod.Cluster) },
		func(n *policy.Network) bool { return n.Name == i.Network },
		func(n *policy.Network) bool { return i.Network == "" && n.Routed && n.Contains(proven) },
		func(n *policy.Network) bool { return n.Name == spec.DefaultNetwork },
	} {
		if at := slices.IndexFunc(l, matches); at >= 0 {
			return l[at]
		}
	}
	return nil
}

// NameOf is like Of, but returns the network's name, or "".
func (l List) NameOf(i *logv1.Instance) string {
	if n := l.Of(i); n != nil {
		return n.Name
	}
	return ""
}

// IsGateway reports whether an instance belongs to the gateway of a network.
func IsGateway(n *policy.Network, i *logv1.Instance) bool {
	const prefix = spec.MeshNamespace + "/"
	return n.Gateway != nil && len(i.Workload) == len(prefix)+len(n.Name) && i.Workload == prefix+n.Name
}

// Shadowed reports whether an address of an instance belongs to another host from the point of view of a network, because both
// that network and the instance's own have declared it. The network may be nil.
func (l List) Shadowed(from *policy.Network, i *logv1.Instance, address netip.Addr) bool {
	return from != nil && from.Contains(address) && l.NameOf(i) != from.Name && l.Of(i).Contains(address)
}

// Endpoint returns an endpoint for the address at which peers dial an instance.
func (l List) Endpoint(i *logv1.Instance) xds.Endpoint {
	e := xds.Endpoint{Address: state.DialAddress(i)}
	if n := l.Of(i); n != nil {
		address, _ := netip.ParseAddr(e.Address) // no range contains an invalid address
		e.Network, e.InRanges = n.Name, n.Contains(address)
	}
	return e
}

// Vantage returns how the proxies in a network reach the other networks. The network may be nil.
func (l List) Vantage(from *policy.Network) (v xds.Vantage) {
	if from == nil {
		return v
	}
	v.Network, v.Ranges = from.Name, from.CIDRs
	for _, n := range l {
		if n.Name != from.Name && n.DialableFrom(from.Name) {
			v.Direct = append(v.Direct, n.Name)
		}
	}
	return v
}

// String returns the sorted names of the networks.
func (l List) String() string {
	var names []string
	for _, n := range l {
		names = append(names, n.Name)
	}
	slices.Sort(names)
	return strings.Join(names, " ")
}

// Used returns the networks in which a workload has instances.
func (l List) Used(st *state.State, workload spec.Ref) (out []*policy.Network) {
	if len(l) == 0 {
		return nil
	}
	for i := range st.InstancesOf(workload.String()) {
		if n := l.Of(i); n != nil && !slices.Contains(out, n) {
			out = append(out, n)
		}
	}
	return out
}

// Proven reports whether the gateway of network n, which contains the instance, may dial the instance's address. An
// editor could otherwise expose any host, by claiming its address with addressCIDRs. An advertised address belongs to a NAT,
// whose ports the instance cannot confirm.
func Proven(n *policy.Network, i *logv1.Instance) bool {
	if i.Pod != nil && !i.Pod.Unwatched {
		return slices.Contains(n.Clusters, i.Pod.Cluster) || n.Name == spec.DefaultNetwork
	}
	address, _ := netip.ParseAddr(i.ProvenAddress) // no range contains an invalid address
	observedHere := i.Network == n.Name || i.Network == "" && (n.Routed || n.Name == spec.DefaultNetwork)
	return observedHere && n.Contains(address) && i.ProvenAddress == i.Address && i.DialAddress == ""
}

// A Port is a port of an instance that can be confirmed.
type Port struct {
	Number   uint32
	Listener string
}

// Ports returns the ports of an instance that its network's gateway may dial once the instance has confirmed them. For
// the gateway itself, it returns the port on which the gateway listens.
func Ports(ix *policy.Index, i *logv1.Instance) (out []Port) {
	n := In(ix).Of(i)
	ref, _ := spec.ParseRef(i.Workload, "") // the API enrolls only valid names
	w, declared := ix.Workload(ref)
	switch {
	case n == nil || n.Gateway == nil || !declared || i.Proxyless:
		return nil
	case IsGateway(n, i):
		return []Port{{n.Gateway.Port, xds.InboundListener(xds.RelayPort)}}
	case !Proven(n, i):
		return nil
	}
	if g, ok := ix.Gateway(ref); ok && g.HasEgress() {
		return []Port{{g.EgressPort, xds.InboundListener(xds.EgressGatewayPort)}}
	}
	for _, p := range w.Ports {
		out = append(out, Port{p.Number, xds.InboundListener(p.Name)})
	}
	return out
}

// Relayed returns the ports of an instance that its network's gateway dials.
func Relayed(ix *policy.Index, i *logv1.Instance) (out []uint32) {
	if len(i.ConfirmedPorts) == 0 {
		return nil
	}
	for _, p := range Ports(ix, i) {
		if slices.Contains(i.ConfirmedPorts, p.Number) {
			out = append(out, p.Number)
		}
	}
	return out
}

// Gateway is the state of a network's gateway.
type Gateway struct {
	// Up is true if the gateway is not blocked, and has an instance that has started. The instance need not be connected, because
	// a gateway keeps working without the servers.
	Up      bool
	Drained string // see xds.Endpoint.Drained
}

// Gateways returns the state of each network's gateway, by network. The index must not contain expired Blocks.
func Gateways(st *state.State, ix *policy.Index) map[string]Gateway {
	out := map[string]Gateway{}
	for _, n := range ix.Networks() {
		if n.Gateway == nil {
			continue
		}
		var g Gateway
		var latest int64
		for i := range st.InstancesOf(n.Gateway.Ref.String()) {
			_, blocked := ix.InstanceBlock(i.Workload, i.Id, time.Time{})
			if g.Up = g.Up || len(i.ConfirmedPorts) > 0 && !blocked; i.DrainedAt != nil {
				latest = max(latest, i.DrainedAt.AsTime().UnixMilli())
			}
		}
		if latest > 0 {
			g.Drained = strconv.FormatInt(latest, 10)
		}
		g.Up = g.Up && !Blocked(ix, n)
		out[n.Name] = g
	}
	return out
}

// Blocked reports whether a network's gateway is blocked. Blocks that are limited to specific services do not apply, because
// a gateway only forwards other workloads' calls. The index must not contain expired Blocks.
func Blocked(ix *policy.Index, n *policy.Network) bool {
	_, blocked := ix.BlockOf(n.Gateway.Ref, time.Time{})
	return blocked
}

// Tunnel returns the xds.TunnelName of an instance's port.
func Tunnel(ix *policy.Index, i *logv1.Instance, port uint32) string {
	ref, _ := spec.ParseRef(i.Workload, "") // the API enrolls only valid names
	return xds.TunnelName(In(ix).NameOf(i), i.Id, port, ix.IsGateway(ref))
}

// Targets returns everything that the gateway of a network may dial. It omits a disconnected instance once its standby has
// ended, because another host may have taken over its address.
func Targets(st *state.State, ix *policy.Index, n *policy.Network) (out []xds.RelayTarget) {
	for i := range st.Instances() {
		if i.Withdrawn && !state.OnStandby(i) || len(i.ConfirmedPorts) == 0 || In(ix).Of(i) != n || IsGateway(n, i) {
			continue
		}
		if _, blocked := ix.InstanceBlock(i.Workload, i.Id, time.Time{}); blocked {
			continue
		}
		address, _ := netip.ParseAddr(state.DialAddress(i)) // validated when it was registered
		for _, port := range Relayed(ix, i) {
			out = append(out, xds.RelayTarget{Name: Tunnel(ix, i, port), Address: netip.AddrPortFrom(address, uint16(port)).String()})
		}
	}
	return out
}

// IsGatewayAddress reports whether a connection to a workload from an address may have come through a network gateway.
func IsGatewayAddress(st *state.State, ix *policy.Index, callee spec.Ref, source netip.Addr) bool {
	for _, n := range In(ix) {
		if n.Gateway == nil {
			continue
		}
		for i := range st.InstancesOf(n.Gateway.Ref.String()) {
			if i.Address == source.String() && slices.Contains(In(ix).Used(st, callee), n) {
				return true
			}
		}
	}
	return false
}
