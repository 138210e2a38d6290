package state

import (
	"slices"

	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/timestamppb"

	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// The gateway of a network has instances like a workload, but the Mesh declares it instead of a document of its own.
// The names of the gateways are therefore the only content of a document that this package reads. A Mesh with networks
// requires format 6, so all servers agree on them.
const (
	meshKind      = "Mesh"
	meshNamespace = "mesh"
)

// networkGateways returns the names of the network gateways, as namespace/name.
func (s *State) networkGateways() (out []string) {
	for d := range s.Documents(meshKind, meshNamespace) {
		var parsed ztv1.Document
		_ = proto.Unmarshal(d.Bytes, &parsed) // a document that cannot be read declares no gateway
		for _, n := range parsed.GetMesh().GetNetworks() {
			if n.GetGateway() != nil {
				out = append(out, meshNamespace+"/"+n.GetName())
			}
		}
	}
	return out
}

// compareGateways adds the network gateways that differ from an earlier state to the added and deleted workloads.
func (s *State) compareGateways(before *State, added []string, deleted map[string]bool) []string {
	old, now := before.networkGateways(), s.networkGateways()
	for _, name := range old {
		if !slices.Contains(now, name) {
			deleted[name] = true
		}
	}
	return append(added, slices.DeleteFunc(now, func(name string) bool { return slices.Contains(old, name) })...)
}

// changeNetwork sets the network of an instance's next version. It remembers an address that a gateway has proven, because
// the instance could otherwise lift a Block from that address by connecting directly.
func changeNetwork(in, next *logv1.Instance, network string) {
	switch next.Network = network; {
	case in.GetNetwork() != "" && in.GetNetwork() != network:
		next.FormerNetwork, next.FormerAddress = in.GetNetwork(), in.GetProvenAddress()
	case in.GetFormerNetwork() == network:
		next.FormerNetwork, next.FormerAddress = "", ""
	}
}

// applyRelayed records the parts of an Endpoints operation that concern network gateways, and returns the instances that changed.
func (s *State) applyRelayed(op *logv1.Endpoints) (changed []string) {
	update := func(id string, change func(*logv1.Instance)) {
		if in, ok := s.Instance(id); ok {
			next := proto.CloneOf(in)
			if change(next); !proto.Equal(in, next) {
				s.putInstance(next)
				changed = append(changed, id)
			}
		}
	}
	for _, c := range op.GetConfirmed() {
		update(c.GetInstance(), func(in *logv1.Instance) {
			if in.GetAddress() == c.GetAddress() {
				in.ConfirmedPorts = c.GetPorts()
			}
		})
	}
	for _, id := range op.GetDrained() {
		update(id, func(in *logv1.Instance) { in.DrainedAt = timestamppb.New(s.when) })
	}
	return changed
}
