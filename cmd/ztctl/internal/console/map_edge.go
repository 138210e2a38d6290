package console

import (
	"cmp"
	"context"
	"maps"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/cmd/ztctl/internal/console/consolev1"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// maxEdgeDenials limits the denials in the details of an edge.
const maxEdgeDenials = 20

// GetEdge implements ConsoleService.GetEdge.
func (v *views) GetEdge(ctx context.Context, req *consolev1.GetEdgeRequest) (*consolev1.GetEdgeResponse, error) {
	g, err := v.graph(ctx, req.Window)
	if err != nil {
		return nil, err
	}
	p := pair{req.Caller, req.Service}
	e := g.edge(p)
	if len(e.Grants) == 0 && e.Rates == nil && e.Denials == 0 {
		return nil, notFound("select another edge, or a longer period", "no grant lets %q call %q, and no such call was reported in this period", req.Caller, req.Service)
	}
	return &consolev1.GetEdgeResponse{
		Edge: e, Permissions: v.permissions(g, []*consolev1.Edge{e}), Denials: g.denials[p][:min(len(g.denials[p]), maxEdgeDenials)],
		Coverage: g.coverage(), Staleness: g.staleness,
	}, nil
}

// kindOf returns the kind of the documents that allow an edge.
func kindOf(p pair) string {
	if p.caller == plaintextNode {
		return spec.KindException
	}
	return spec.KindGrant
}

// permissions describes the documents that the edges name.
func (v *views) permissions(g *graph, edges []*consolev1.Edge) (out []*consolev1.Permission) {
	usage := map[document]string{}
	for _, e := range edges {
		for _, name := range e.Grants {
			usage[document{kindOf(pair{e.Caller, e.Service}), name}] = stateUnused
		}
	}
	// A document is unused only if the traffic on all of its edges is known, and no Block prevents that traffic.
	for p, names := range g.access.edges {
		for _, name := range names {
			if d := (document{kindOf(p), name}); usage[d] == stateUnused {
				if blocks, _ := g.blocksOn([]string{name}, p); blocks != nil || !g.isKnown(p) {
					usage[d] = stateUnknown
				}
			}
		}
	}
	byName := func(a, b document) int {
		return cmp.Or(strings.Compare(a.name, b.name), strings.Compare(a.kind, b.kind))
	}
	for _, key := range slices.SortedFunc(maps.Keys(usage), byName) {
		d := g.document(key.kind, key.name)
		if d == nil { // a Segment can imply access, such as CORS preflights
			continue
		}
		p := &consolev1.Permission{
			Kind: key.kind, Name: key.name, Summary: spec.Summary(d, time.Now()), Yaml: spec.YAML(d), Usage: usage[key],
			Owner:  d.GetGrant().GetOwner() + d.GetException().GetOwner(),
			Reason: d.GetGrant().GetReason() + d.GetException().GetReason(),
			Until:  cmp.Or(d.GetGrant().GetUntil(), d.GetException().GetUntil()),
		}
		switch {
		case needsApproval(d): // such a grant is meant to be unused most of the time
			p.Usage = stateRequestable
		case g.usedBy[key]:
			p.Usage = stateUsed
		case p.Usage == stateUnused:
			p.Removal = v.removal(d)
		}
		out = append(out, p)
	}
	return out
}
