package console

import (
	"context"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// These limits apply to the list in GetReachResponse.chains, but not to the highlighted nodes and edges.
const (
	maxListedChains = 1000
	maxListedHops   = 16
)

// GetReach implements ConsoleService.GetReach.
func (v *views) GetReach(ctx context.Context, req *consolev1.GetReachRequest) (*consolev1.GetReachResponse, error) {
	if (req.From == "") == (req.To == "") {
		return nil, invalid("set exactly one of them", "the parameters from and to are both set or both missing")
	}
	g, err := v.graph(ctx, nil)
	if err != nil {
		return nil, err
	}
	found, words, err := g.chains(req, ctx.Err)
	if err != nil {
		return nil, err
	}
	resp := g.reach(found, req.From+req.To)
	resp.Command = v.command(words...)
	return resp, nil
}

// chains runs a query, and returns the words of the equivalent ztctl command.
func (g *graph) chains(req *consolev1.GetReachRequest, ended func() error) (found *policy.Chains, words []string, err error) {
	_, declared := g.access.protocols[req.From+req.To]
	switch now := time.Now(); {
	case req.From == policy.PartyAnonymous:
		found, err = policy.ChainsFromAnonymous(g.index, spec.Ref{}, now, ended)
		return found, []string{"what-can", "--anonymous"}, err
	case !declared:
		return nil, nil, invalid("select a workload, a gateway or an external service on the map", "the spec has nothing named %q", req.From+req.To)
	case req.From != "":
		found, err = policy.ChainsFrom(g.index, req.From, now, ended)
		words = []string{"what-can", req.From, "--hops", "all"}
	default:
		found, err = policy.ChainsTo(g.index, "", req.To, now, ended)
		words = []string{"who-can", req.To, "--hops", "all"}
	}
	if err != nil && ended() == nil {
		err = invalid("", "%s", err)
	}
	return found, words, err
}

// reach converts chains to the nodes and edges of the map. The second parameter is the subject of the query.
func (g *graph) reach(found *policy.Chains, subject string) *consolev1.GetReachResponse {
	resp := &consolev1.GetReachResponse{Total: uint32(len(found.Chains)), Staleness: g.staleness}
	for _, b := range found.Blocks {
		resp.Blocks = append(resp.Blocks, b.String())
	}
	hidden := map[string]bool{} // the grants that may have traffic that the user does not see
	for edge, grants := range g.access.edges {
		for _, grant := range grants {
			hidden[grant] = hidden[grant] || kindOf(edge) == spec.KindGrant && !g.isKnown(edge)
		}
	}
	nodes, edges := map[string]bool{}, map[pair]bool{}
	if subject != policy.PartyAnonymous {
		nodes[subject] = true
	}
	for _, c := range found.Chains {
		// Every hop is the outermost hop of one chain.
		outermost, _ := c.Hops(1)
		h := outermost[0]
		p := pair{g.nodeOfStart(h), h.To.Name}
		if nodes[p.caller] = true; h.To.Kind != policy.PartyCredential {
			nodes[p.service] = true
		}
		if h.Access != nil {
			by := reason.Parse(h.Access.Reason).Name
			g.access.covering(p, "", func(edge pair, name string) {
				if name == by {
					edges[edge], nodes[edge.caller], nodes[edge.service] = true, true, true
				}
			})
		}
		if len(resp.Chains) < maxListedChains {
			resp.Chains = append(resp.Chains, g.listedChain(c, hidden))
		}
	}
	resp.Nodes = slices.Sorted(maps.Keys(nodes))
	for _, p := range slices.SortedFunc(maps.Keys(edges), pair.compare) {
		resp.Edges = append(resp.Edges, &consolev1.ReachEdge{Caller: p.caller, Service: p.service})
	}
	return resp
}

// nodeOfStart returns the node at which the map draws the start of a hop.
func (g *graph) nodeOfStart(h policy.Hop) string {
	switch {
	case h.From.Kind == policy.PartyFederated:
		return g.nodeOfCaller(h.From.Name)
	case h.From.Kind != policy.PartyAnonymous:
		return h.From.Name
	case h.Gateway != spec.Ref{}:
		return h.Gateway.String()
	}
	return plaintextNode
}

func (g *graph) listedChain(c *policy.Chain, hidden map[string]bool) *consolev1.ReachChain {
	hops, omitted := c.Hops(maxListedHops)
	out := &consolev1.ReachChain{Name: c.Party.Name, Kind: c.Party.Kind, Length: uint32(c.Length), Needs: c.Needs.Names(), OmittedHops: uint32(omitted)}
	for _, h := range hops {
		hop := &consolev1.ReachHop{From: h.From.Name, To: h.To.Name, ToCredential: h.To.Kind == policy.PartyCredential, Needs: h.Needs.Names()}
		if h.Gateway != (spec.Ref{}) {
			hop.Gateway = h.Gateway.String()
		}
		if h.Exception != (spec.Ref{}) {
			hop.Exception = h.Exception.String()
		}
		if h.Grant != (spec.Ref{}) {
			switch hop.Grant = h.Grant.String(); {
			case g.usedBy[document{spec.KindGrant, hop.Grant}]:
				hop.Usage = stateUsed
			case hidden[hop.Grant] || h.Needs&policy.NeedsApproval != 0: // traffic names the approved copies
				hop.Usage = stateUnknown
			default:
				hop.Usage = stateUnused
			}
		}
		out.Hops = append(out.Hops, hop)
	}
	return out
}
