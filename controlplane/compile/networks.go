package compile

import (
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// networks returns the networks that have a gateway. A gateway itself calls nobody, so it needs none of them.
func (c *compiler) networks() (out []xds.Network) {
	for _, n := range c.ix.Networks() {
		if n.Gateway != nil && c.ix.NetworkOfGateway(c.w.Ref) == nil {
			out = append(out, xds.Network{Name: n.Name, ID: policy.ID(c.ix.TrustDomain(), n.Gateway.Ref), Addresses: n.Gateway.Addresses})
		}
	}
	return out
}

// AddRelayCallers lets every declared workload and EdgeGateway that is not blocked open tunnels through a network gateway. The
// callee decides what each of them may do. The index must not contain expired Blocks.
func AddRelayCallers(relay *xds.Relay, ix *policy.Index) {
	var admitted []spec.Ref
	ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if _, blocked := ix.Blocked(w.Ref); !blocked && ix.NetworkOfGateway(w.Ref) == nil {
			admitted = append(admitted, w.Ref)
		}
		return true
	})
	relay.Callers = (&compiler{ix: ix, trust: ix.Trust()}).callers(policy.Callers{Workloads: admitted}).IDs
}
