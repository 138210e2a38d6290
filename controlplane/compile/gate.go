package compile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/xds"
)

// minGateSet is the smallest number of workloads that a gate holds as a shared set. A proxy receives the same entries
// for either form.
const minGateSet = 32

// portGate returns the entries and the set of a port's gate. Only a Batch uses sets.
func (c *compiler) portGate(p *policy.InboundPort) (entries []xds.GateEntry, set []string) {
	var ids []string
	if c.batch == nil {
		ids = c.ix.Callers(p.Rules)
	} else {
		set, ids = c.ix.SplitCallers(p.Rules, minGateSet)
	}
	if p.Entrances != nil {
		for _, e := range p.Entrances {
			if e.Connects {
				ids = append(ids, c.gatewayIDs(e.Gateway)...)
			}
		}
		slices.Sort(ids)
		ids = slices.Compact(ids)
	}
	return gate(c.w.Ref, p.Name, ids), set
}
