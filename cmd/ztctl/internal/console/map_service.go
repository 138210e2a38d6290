package console

import (
	"slices"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// onPort returns the part of the graph that concerns the ports with a name. It returns g if the name is empty.
func (g *graph) onPort(port string) *graph {
	if port == "" {
		return g
	}
	traffic := func(t *ztv1.GetTrafficResponse) *ztv1.GetTrafficResponse {
		if t == nil {
			return nil
		}
		rows := slices.DeleteFunc(slices.Clone(t.Rows), func(row *ztv1.TrafficRow) bool { return row.Port != port })
		return &ztv1.GetTrafficResponse{Rows: rows, From: t.From, Until: t.Until, Gaps: t.Gaps, Omitted: t.Omitted}
	}
	o := *g.observations
	o.recent, o.history = traffic(o.recent), traffic(o.history)
	if o.denied != nil {
		o.denied = &ztv1.ListDeniedResponse{Denied: slices.DeleteFunc(slices.Clone(o.denied.Denied), func(d *ztv1.Denial) bool { return d.Port != port })}
	}
	part := newGraph(g.state, &o)
	part.port = port
	return part
}

// edgesOf returns the edges that end at the given nodes and the edges that start there, including the edges of the
// groups that contain the nodes. The edge of a group has only the Blocks that affect the given nodes.
func (g *graph) edgesOf(members []string) (in, out []*consolev1.Edge) {
	ends := map[string]bool{}
	for _, member := range members {
		for _, id := range g.access.withGroups(member) {
			ends[id] = true
		}
	}
	narrowBlocks := func(e *consolev1.Edge, pairOf func(member string) pair) {
		var pairs []pair
		for _, member := range members {
			pairs = append(pairs, pairOf(member))
		}
		var blocked bool
		if e.Blocks, blocked = g.blocksOn(e.Grants, pairs...); blocked {
			e.State = stateBlocked
		}
	}
	for _, p := range g.pairs() {
		if ends[p.caller] && !slices.ContainsFunc(members, func(id string) bool { return g.access.external[id] }) {
			e := g.edge(p)
			if isGroup(p.caller) {
				narrowBlocks(e, func(member string) pair { return pair{member, p.service} })
			}
			out = append(out, e)
		}
		if !ends[p.service] {
			continue
		}
		e := g.edge(p)
		if isGroup(p.service) {
			e.Grants = slices.DeleteFunc(e.Grants, func(grant string) bool {
				return !slices.ContainsFunc(members, func(id string) bool { return g.access.applies(document{kindOf(p), grant}, id, g.port) })
			})
			narrowBlocks(e, func(member string) pair { return pair{p.caller, member} })
		}
		if len(e.Grants) > 0 || g.traffic[p] != nil || g.denials[p] != nil {
			in = append(in, e)
		}
	}
	return in, out
}
