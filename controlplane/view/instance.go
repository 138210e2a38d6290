package view

import (
	"iter"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// ProvenAddresses returns the addresses at which an instance is known to run without relying on its own word.
// For a pod in a watched Kubernetes cluster, those are the addresses that the cluster reports. For any other
// instance, it is the source address of its connection to the servers, which may belong to a NAT or a load
// balancer that other hosts use too.
//
// The result is empty for an instance that has not connected since all servers began to support log format 5.
func ProvenAddresses(i *logv1.Instance) []netip.Addr {
	if i.GetPod() != nil && !i.GetPod().GetUnwatched() {
		return ownAddresses(i)
	}
	return parseAddresses(i.GetProvenAddress())
}

// Instances returns the instances of a state in the form that package policy uses. An instance appears once
// as the result of Instance. If its claims go further than that, it appears again with the Claimed field set.
// It also appears once for each of its further addresses. If it has left a network, it appears once more with the
// address that it had there.
func Instances(st *state.State) iter.Seq[policy.Instance] {
	return instancesWithout(st, nil, func(*logv1.Instance, netip.Addr) bool { return false })
}

// InstancesSeenFrom is like Instances, for callees in the given networks. It omits an address that belongs to another host
// in each of those networks, so that the instance does not count against that host's plaintext calls. It also omits the
// gateways of other networks.
func InstancesSeenFrom(st *state.State, ix *policy.Index, callees []*policy.Network) iter.Seq[policy.Instance] {
	all := networks.In(ix)
	return instancesWithout(st, callees, func(i *logv1.Instance, a netip.Addr) bool {
		return len(callees) > 0 && !slices.ContainsFunc(callees, func(n *policy.Network) bool {
			if own := all.Of(i); networks.IsGateway(own, i) {
				return n == own
			}
			return !all.Shadowed(n, i, a)
		})
	})
}

// instancesWithout is like Instances, but omits the addresses for which hidden returns true. It also omits a former address
// that belongs to another host in the callees' networks.
func instancesWithout(st *state.State, callees []*policy.Network, hidden func(*logv1.Instance, netip.Addr) bool) iter.Seq[policy.Instance] {
	return func(yield func(policy.Instance) bool) {
		namespaces := namespacesByAddress(st, hidden)
		for stored := range st.Instances() {
			visit := func(i policy.Instance) bool {
				before := len(i.Addresses)
				i.Addresses = slices.DeleteFunc(i.Addresses, func(a netip.Addr) bool { return hidden(stored, a) })
				return len(i.Addresses) == 0 && before > 0 || yield(i)
			}
			i, claimed := Instance(stored), ClaimedInstance(stored)
			covered := i.Intercepts == claimed.Intercepts && slices.Equal(i.Addresses, claimed.Addresses)
			if !visit(withSharing(i, namespaces)) || !covered && !visit(claimed) {
				return
			}
			if former, ok := formerInstance(stored, callees); ok && !yield(withSharing(former, namespaces)) {
				return
			}
			for _, further := range furtherInstances(stored, namespaces) {
				if !visit(further) {
					return
				}
			}
		}
	}
}

// withSharing returns an instance with the SharedWith field set, given the result of namespacesByAddress.
func withSharing(i policy.Instance, namespaces map[netip.Addr][]string) policy.Instance {
	for _, a := range i.Addresses {
		if n := namespaces[a]; len(n) > 1 || len(n) == 1 && n[0] != i.Workload.Namespace {
			i.SharedWith = n
		}
	}
	return i
}

// namespacesByAddress returns the namespaces that have a connected instance at each proven address.
func namespacesByAddress(st *state.State, hidden func(*logv1.Instance, netip.Addr) bool) map[netip.Addr][]string {
	out := map[netip.Addr][]string{}
	for i := range st.Instances() {
		namespace := workloadOf(i).Namespace
		for _, a := range ProvenAddresses(i) {
			if !i.GetWithdrawn() && !slices.Contains(out[a], namespace) && !hidden(i, a) {
				out[a] = append(out[a], namespace)
			}
		}
	}
	return out
}

// Instance converts a stored instance to a policy.Instance. The result contains only the properties that may
// count against other namespaces:
//   - The address is the proven address. An instance that has none yet keeps the address that peers dial,
//     which the servers validated when it was registered, so that an upgrade does not lift a Block.
//   - Interception counts only while the instance is connected and listens on its proven address. Otherwise,
//     the address may belong to a NAT or a load balancer, or may have been reassigned.
func Instance(i *logv1.Instance) policy.Instance {
	out := policy.Instance{ID: i.GetId(), Workload: workloadOf(i), Addresses: ProvenAddresses(i), Proxyless: i.GetProxyless()}
	out.Intercepts = i.GetIntercepts() && !i.GetWithdrawn() && slices.Equal(out.Addresses, ownAddresses(i))
	if out.Addresses == nil {
		out.Addresses = parseAddresses(state.DialAddress(i))
	}
	if out.Workload.Namespace == spec.MeshNamespace { // only admins enroll a network gateway, which dials from its own address
		out.Addresses = ownAddresses(i)
	}
	return out
}

// ClaimedInstance returns an instance as it describes itself. The result includes the address that peers dial,
// because an instance behind a NAT appears to call from that address.
func ClaimedInstance(i *logv1.Instance) policy.Instance {
	return policy.Instance{
		ID: i.GetId(), Workload: workloadOf(i), Addresses: parseAddresses(i.GetAddress(), i.GetDialAddress(), i.GetPod().GetSecondAddress()),
		Intercepts: i.GetIntercepts(), Proxyless: i.GetProxyless(), Claimed: true,
	}
}

// ownAddresses returns an instance's address, followed by the second address of a dual-stack pod.
func ownAddresses(i *logv1.Instance) []netip.Addr {
	return parseAddresses(i.GetAddress(), i.GetPod().GetSecondAddress())
}

func workloadOf(i *logv1.Instance) spec.Ref {
	ref, _ := spec.ParseRef(i.GetWorkload(), "") // the API enrolls only valid workload names
	return ref
}

// parseAddresses parses IP addresses and skips empty strings.
func parseAddresses(addresses ...string) (out []netip.Addr) {
	for _, s := range addresses {
		if s == "" {
			continue // saves allocating an error
		}
		if a, err := netip.ParseAddr(s); err == nil {
			out = append(out, a.Unmap())
		}
	}
	return out
}

// AccountOf returns the service account of a pod.
func AccountOf(p *logv1.Pod) spec.ServiceAccount {
	return spec.ServiceAccount{Cluster: p.Cluster, Namespace: p.Namespace, Name: p.ServiceAccount}
}
