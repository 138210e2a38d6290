package view

import (
	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// RelayTargets returns everything that the gateway of a network may dial.
func RelayTargets(st *state.State, ix *policy.Index, n *policy.Network) []xds.RelayTarget {
	return networks.Targets(st, ix, n)
}
