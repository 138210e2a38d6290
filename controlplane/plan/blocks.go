package plan

import (
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/phrase"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// Block identifies a Block that denies a set of requests after a change, or that denied the set before the change.
type Block struct {
	Name   string `json:"name"` // namespace/name
	Reason string `json:"reason"`
	// Callers lists the callers that the Block denies. It is empty if the Block denies all of the set's callers.
	Callers []string `json:"callers,omitempty"`
}

// Text describes the Block. The quote parameter formats text from the spec.
func (b Block) Text(quote func(string) string) string {
	text := quote(reason.ByBlock(b.Name))
	if b.Callers != nil {
		text += " for " + quote(phrase.List(b.Callers, maxInLine))
	}
	if b.Reason != "" {
		text += " (reason: " + quote(b.Reason) + ")"
	}
	return text
}

// addBlocks sets the Blocks of the sets that addRequests created from the same changes. A set can merge callers
// that are denied for different reasons, so its example is evaluated for each caller. To save time, this is done
// only if a Block denies the example or if blocksChanged is true.
func (p *Plan) addBlocks(changes []policy.Change, before, after version, blocksChanged bool) {
	allowed, denied := p.Allowed, p.Denied
	for _, c := range changes {
		sets, denying, decision := &denied, after, c.After
		if c.Allowed {
			sets, denying, decision = &allowed, before, c.Before
		}
		if blocksChanged || decision.Blocks != nil {
			(*sets)[0].Blocks = denying.blocksOf(c)
		}
		*sets = (*sets)[1:]
	}
}

// blocksOf returns the Blocks that deny the example request of c for any of its callers.
func (v version) blocksOf(c policy.Change) []Block {
	ids := c.Callers
	if ids == nil {
		ids = []string{""} // the callers do not use TLS
	}
	callers := map[spec.Ref][]string{}
	for _, id := range ids {
		r := c.Witness
		r.CallerID = id
		decision := v.Decide(r)
		if c.Public != nil {
			decision = v.VisitWith(c.Public.Gateway, c.Public.Example, r).Decision
		}
		if c.Moved != nil {
			decision = v.DecideCall(r, c.Moved.KubernetesService)
		}
		for _, ref := range decision.Blocks {
			callers[ref] = append(callers[ref], callerName(v.Index, id))
		}
	}
	var out []Block
	for _, ref := range slices.SortedFunc(maps.Keys(callers), spec.Ref.Compare) {
		b := Block{Name: ref.String()}
		if d := v.docs[spec.Key{Kind: spec.KindBlock, Namespace: ref.Namespace, Name: ref.Name}]; d != nil {
			b.Reason = d.GetBlock().GetReason()
		}
		if len(callers[ref]) < len(ids) {
			b.Callers = slices.Sorted(slices.Values(callers[ref]))
		}
		out = append(out, b)
	}
	return out
}
