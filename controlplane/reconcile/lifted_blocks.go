package reconcile

import (
	"maps"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/formername"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// A Block lifts last: its filter keeps it until the proxy has accepted the rules that the Block has been overriding. The outbox
// knows the Blocks of a connected proxy. A proxy that connects may have any Block of the recent past.

// maxLifted limits how many of each namespace's former Blocks a connecting proxy is assumed to have.
const maxLifted = 32

// findLifted returns the served documents with the Blocks that have been removed, edited or have expired within gateHistory. It
// returns nil if there are no such Blocks.
func (s *servedState) findLifted() *policy.Index {
	var lifted []policy.FurtherBlock
	count := map[string]int{}
	add := func(k spec.Key, encoded []byte) {
		if k.Kind != spec.KindBlock || len(encoded) == 0 || count[k.Namespace] == maxLifted {
			return
		}
		d, err := spec.Decode(encoded)
		if err != nil {
			return // no server of this version has sent the Block
		}
		if until := d.GetBlock().GetUntil(); until == nil || s.at.Sub(until.AsTime()) < gateHistory {
			lifted = append(lifted, policy.FurtherBlock{Document: d})
			count[k.Namespace]++
		}
	}
	revisions, _ := revisionsAfter(s.state, 0, s.at)
	for _, r := range revisions {
		for _, c := range r.Changes {
			add(view.KeyOf(c.Key), c.Before)
		}
	}
	for _, k := range s.expired {
		stored, _ := s.state.Document(state.Key(k))
		add(k, stored.Bytes)
	}
	if lifted == nil {
		return nil
	}
	return s.index.PlusBlocks(lifted)
}

// liftedAt returns the Blocks that a workload's proxy may still have when it connects.
func (s *servedState) liftedAt(ref spec.Ref) xds.BlockSet {
	if ix := s.lifted(); ix != nil {
		return compile.Blocks(ix, ref, s.instancesSeenBy(ref))
	}
	return nil
}

// keepLifted returns parts whose filters have the given Blocks until the fleet finds that the proxy may lose them.
func (o *outbox) keepLifted(p *outlet, parts serve.Parts, blocks xds.BlockSet) serve.Parts {
	overlay, err := xds.NewOverlay(p.config, p.host, blocks)
	if err != nil {
		o.cfg.Logger.Error("Blocks are lifted without waiting for other changes", "instance", p.id, "error", err)
		return parts
	}
	kept, out := o.withFormerFilters(p, overlay.Resources(parts.Resources), blocks), maps.Clone(*parts.Resources)
	parts.Lifts = map[string]*xds.Resource{}
	for _, kind := range []string{xds.ExtensionType, formername.Type} {
		out[kind] = maps.Clone(out[kind])
		for name, final := range out[kind] {
			if r := kept.Get(kind, name); xds.IsBlockFilter(name) && r.Version != final.Version {
				out[kind][name], parts.Lifts[name] = r, final
			}
		}
	}
	parts.Resources = &out
	return parts
}

// withFormerFilters returns resources in which the filters under the former names of renamed ports have further Blocks.
func (o *outbox) withFormerFilters(p *outlet, resources *xds.Resources, blocks xds.BlockSet) *xds.Resources {
	for _, f := range o.served.former[p.workload] {
		former := underFormerName(p.config, f)
		if former == nil || (*resources)[formername.Type] == nil {
			continue
		}
		overlay, err := xds.NewOverlay(former, p.host, xds.BlockSet{f.name: blocks[f.port]})
		if err != nil {
			o.cfg.Logger.Error("Blocks reach the connections from before a port was renamed only with other changes", "instance", p.id, "error", err)
			continue
		}
		out := maps.Clone(*resources)
		out[formername.Type] = (*overlay.Resources(&xds.Resources{xds.ExtensionType: out[formername.Type]}))[xds.ExtensionType]
		resources = &out
	}
	return resources
}
