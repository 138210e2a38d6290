package view

import (
	"iter"
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/store/state"
)

// CallerOf returns the properties of a workload that determine which instance an address selects. The ix parameter is
// the index of v without expired documents.
func (v *View) CallerOf(ix *policy.Index, workload spec.Ref) Caller {
	account, _ := v.ServiceAccount(workload)
	destinations := ix.Destinations(workload)
	return Caller{Namespace: workload.Namespace, Cluster: account.Cluster, Consent: ix.ConsentOf(workload), Granted: func(callee string, port uint32) bool {
		return slices.ContainsFunc(destinations, func(d policy.Destination) bool { return d.Port.Number == port && d.Service.String() == callee })
	}}
}

// Owner returns the instance that a caller reaches at an address and port. Unlike Peers, it also finds an instance of
// the caller's namespace for which the caller has no grant.
func (d Directory) Owner(ix *policy.Index, c Caller, dialed netip.AddrPort) (Peer, bool) {
	for _, p := range d.owners(ix, c, dialed.Addr()) {
		if p.Port.Number == uint32(dialed.Port()) {
			return p, true
		}
	}
	return Peer{}, false
}

// InstancesByAddress indexes the result of Instances by address.
func InstancesByAddress(st *state.State) map[netip.Addr][]policy.Instance {
	return byAddress(Instances(st))
}

// Sources returns the instances that count as the source of a plaintext call to a workload from an address.
type Sources func(callee spec.Ref, from netip.Addr) []policy.Instance

// NewSources returns a function that indexes the results of InstancesSeenFrom on first use. It is safe for concurrent use.
func NewSources(st *state.State, ix *policy.Index) Sources {
	memo := parallel.NewMemo()
	return func(callee spec.Ref, from netip.Addr) []policy.Instance {
		used, _ := memo(callee, func() any { return networks.In(ix).Used(st, callee) }).([]*policy.Network)
		all, _ := memo(networks.List(used).String(), func() any { return byAddress(InstancesSeenFrom(st, ix, used)) }).(map[netip.Addr][]policy.Instance)
		return all[from]
	}
}

func byAddress(instances iter.Seq[policy.Instance]) map[netip.Addr][]policy.Instance {
	out := map[netip.Addr][]policy.Instance{}
	for i := range instances {
		for _, a := range i.Addresses {
			out[a] = append(out[a], i)
		}
	}
	return out
}
