package view

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// RelayTargets returns everything that the gateway of a network may dial.
func RelayTargets(st *state.State, ix *policy.Index, n *policy.Network) []xds.RelayTarget {
	return networks.Targets(st, ix, n)
}

// formerInstance returns a policy.Instance with the address that the instance had before it left its network. It returns false
// if the instance has no former address. It also returns false if every callee is in another network whose range includes
// that address, because the address identifies a different host there.
//
// The function compares networks by name, because the former network may have been removed from the Mesh.
func formerInstance(i *logv1.Instance, callees []*policy.Network) (policy.Instance, bool) {
	addresses := parseAddresses(i.FormerAddress)
	if addresses == nil {
		return policy.Instance{}, false
	}
	seen := len(callees) == 0 || slices.ContainsFunc(callees, func(n *policy.Network) bool { return n.Name == i.FormerNetwork || !n.Contains(addresses[0]) })
	return policy.Instance{ID: i.GetId(), Workload: workloadOf(i), Addresses: addresses, Claimed: true, Former: true}, seen
}
