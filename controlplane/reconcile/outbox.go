package reconcile

import (
	"cmp"
	"maps"
	"slices"
	"sync"

	"github.com/ztmesh/ztmesh/controlplane/compile"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/parallel"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	"github.com/ztmesh/ztmesh/xds"
	"github.com/ztmesh/ztmesh/xds/serve"
)

// The outbox passes resources, gates and secrets to the fleet. It adds the Blocks that have overtaken the served state, and
// keeps a lifted Block in place until the proxy has accepted the rest of the update. Nothing slow happens under its lock.
type outbox struct {
	cfg       *Config
	manyGates int // if an overlay closes more gates, its filters are sent first

	mu      sync.Mutex   // guards the fields below and the outlets; taken after Reconciler.mu
	served  *servedState // the state that the outlets' parts were built from; nil until there is one
	newest  *servedState // the newest state that has added a Block to the overlay; may be nil
	history blockHistory
	overlay overlay
	outlets map[string]*outlet // by instance
	awaited chan struct{}      // the result of nextOvertaking; nil if nobody has asked for it
}

// An outlet holds what the served state requires for one proxy, and what the fleet has.
type outlet struct {
	id       string
	workload spec.Ref
	builtFrom
	parts  serve.Parts
	blocks xds.BlockSet // of the configuration

	sent       denials       // of the parts that the fleet has, or will have after a transition
	transition *denials      // of the last transitional parts; nil if the transition is known to have ended
	lifted     xds.BlockSet  // further Blocks that the proxy's filters may have; see keepLifted
	prepared   *xds.Prepared // the result of builtFrom
}

// builtFrom identifies the inputs of a proxy's resources.
type builtFrom struct {
	config *xds.Config
	host   xds.HostFeatures
}

// denials describes the Blocks and the closed gates in a proxy's parts.
type denials struct {
	blocks   xds.BlockSet
	gates    *xds.Resource
	overtook bool // the gates include some that the served state does not close
}

// send replaces the parts of a connected proxy that are not nil. If r.staged is set, the change waits for sendStaged. r.mu must
// be held.
func (r *Reconciler) send(id string, parts serve.Parts) {
	if r.staged != nil {
		r.staged[id] = replaceParts(r.staged[id], parts)
		return
	}
	r.outbox.mu.Lock()
	defer r.outbox.mu.Unlock()
	r.outbox.deliver([][]*outlet{{r.updateOutlet(id, parts)}}, 0, false)
}

func replaceParts(old, next serve.Parts) serve.Parts {
	if next.Secrets == nil {
		next.Secrets = old.Secrets
	}
	return serve.Parts{Resources: cmp.Or(next.Resources, old.Resources), Gates: cmp.Or(next.Gates, old.Gates), Secrets: next.Secrets}
}

// sendStaged passes the staged changes and the given resources to the fleet, as the configuration of the served state. They go
// together, because the overlay for one state does not fit the parts of another state. A nil value in the map terminates an
// instance's streams. r.mu must be held.
func (r *Reconciler) sendStaged(resources map[string]*xds.Resources) {
	o, staged, revision := &r.outbox, r.staged, r.served.state.Revision()
	r.staged = nil
	direct := make(map[string]*xds.Resources, len(resources))
	for id, built := range resources {
		if built == nil {
			direct[id] = nil
		} else {
			staged[id] = replaceParts(staged[id], serve.Parts{Resources: built})
		}
	}
	o.mu.Lock()
	defer o.mu.Unlock()
	if o.served != r.served {
		o.served = r.served
		old := o.overlay
		if o.overlay = o.newOverlay(); o.overlay.index == nil {
			o.newest = nil
		}
		for _, p := range slices.Concat(o.outletsOf(slices.Concat(old.callees, o.overlay.callees))...) {
			staged[p.id] = replaceParts(staged[p.id], serve.Parts{}) // the overlay may have changed for this proxy
		}
	}
	guarded := map[spec.Ref][]*outlet{}
	for id, parts := range staged {
		if r.connected[id] == nil {
			continue
		}
		if p := r.updateOutlet(id, parts); !o.sendDirectly(p) {
			guarded[p.workload] = append(guarded[p.workload], p)
		} else if p.parts.Resources != nil {
			direct[id] = p.parts.Resources
		}
	}
	o.deliver(slices.Collect(maps.Values(guarded)), revision, false)
	o.cfg.Fleet.SetResources(revision, direct)
}

// updateOutlet stores the parts of a connected proxy that are not nil. r.mu and r.outbox.mu must be held.
func (r *Reconciler) updateOutlet(id string, parts serve.Parts) *outlet {
	p, connected := r.outbox.outlets[id], r.connected[id]
	if p == nil {
		p = &outlet{id: id, workload: connected.workload, lifted: connected.lifted}
		r.outbox.outlets[id] = p
	}
	if p.parts = replaceParts(p.parts, parts); parts.Resources != nil {
		i, _ := r.served.state.Instance(id)
		shared := r.configurationOf(connected)
		config := shared.Config
		if config != p.config {
			if p.blocks = config.BlockSet(); p.config != nil && !p.sent.blocks.Covers(p.blocks) { // the overlay has not sent these Blocks
				r.cfg.Fleet.AnnounceBlock(id)
			}
			r.cfg.Fleet.SetWithheld(id, config.Withheld)
		}
		p.builtFrom = builtFrom{config, instanceOf(i, connected.features).HostFeatures()}
		p.prepared = shared.prepared[p.host]
	}
	return p
}

// forget drops the outlet of a proxy.
func (o *outbox) forget(id string) {
	o.mu.Lock()
	defer o.mu.Unlock()
	delete(o.outlets, id)
}

// outletsOf returns the outlets of each of the given workloads that has any. o.mu must be held.
func (o *outbox) outletsOf(workloads []spec.Ref) (groups [][]*outlet) {
	for _, ref := range workloads {
		var group []*outlet
		for i := range o.served.state.InstancesOf(ref.String()) {
			if p := o.outlets[i.Id]; p != nil {
				group = append(group, p)
			}
		}
		if group != nil {
			groups = append(groups, group)
		}
	}
	return groups
}

// sendDirectly handles the usual proxy, for which no Block is added or lifted. It passes the proxy's secrets and gates to the
// fleet, and leaves the resources to the caller. For any other proxy, it does nothing and returns false.
func (o *outbox) sendDirectly(p *outlet) bool {
	if p.config != nil && p.parts.Gates != nil {
		if o.overlay.affects(p.workload) || p.transition != nil || p.lifted != nil || p.sent.overtook || !p.blocks.Covers(p.sent.blocks) {
			return false
		}
		p.sent = denials{blocks: p.blocks, gates: p.parts.Gates}
	}
	o.cfg.Fleet.SetSecrets(p.id, p.parts.Secrets)
	o.cfg.Fleet.SetGates(p.id, p.parts.Gates)
	return true
}

// deliver passes the parts of some outlets to the fleet, with the overlay applied. Each group belongs to one workload. The
// other parameters are those of serve.Change. o.mu must be held.
func (o *outbox) deliver(groups [][]*outlet, revision uint64, urgent bool) {
	parallel.Each(len(groups), func(n int) {
		ref := groups[n][0].workload
		var more xds.BlockSet
		if o.overlay.affects(ref) {
			more = compile.Blocks(o.overlay.index, ref, o.served.instancesSeenBy(ref)).Union(compile.CallBlocks(o.overlay.index, ref))
		}
		keys, built := append(gateKeys(o.served.withFormerGates(ref, o.overlay.closed[ref])), more.SubjectKeys()...), map[builtFrom]*xds.Overlay{}
		for _, p := range groups[n] {
			if p.config == nil || p.parts.Gates == nil {
				o.sendDirectly(p) // the proxy has no complete configuration yet
				continue
			}
			more, keys, built := more, keys, built
			if own, isolated := o.isolation(p); isolated {
				more, keys, built = more.Union(own), append(slices.Clip(keys), instanceblock.IsolatedKey), map[builtFrom]*xds.Overlay{}
			}
			next := denials{blocks: p.blocks}
			if _, done := built[p.builtFrom]; !done && !next.blocks.Covers(more) {
				built[p.builtFrom] = o.build(p, more)
			}
			next.gates = built[p.builtFrom].WithSettings(xds.WithClosedGates(p.parts.Gates, keys))
			next.overtook = next.gates != p.parts.Gates
			parts := p.with(built[p.builtFrom], next.gates)
			if built[p.builtFrom] != nil {
				next.blocks, parts.Resources = next.blocks.Union(more), o.withFormerFilters(p, parts.Resources, more)
			}
			o.apply(p, next, serve.Change{Parts: parts, Revision: revision, Urgent: urgent})
		}
		if revision > 0 && more != nil && o.newest != nil { // for a proxy that has just connected or gained a rule
			o.expectBlocks(groups[n])
		}
	})
}

// build returns the overlay that adds Blocks to an outlet's parts, or nil if it cannot be built.
func (o *outbox) build(p *outlet, blocks xds.BlockSet) *xds.Overlay {
	built, err := p.prepared.Overlay(blocks)
	if err != nil {
		o.cfg.Logger.Error("the filters of Blocks are not sent ahead of other changes", "instance", p.id, "error", err)
	}
	return built
}

// with returns an outlet's parts with an overlay and another runtime layer.
func (p *outlet) with(overlay *xds.Overlay, gates *xds.Resource) serve.Parts {
	return serve.Parts{Resources: overlay.Resources(p.parts.Resources), Gates: gates, Secrets: overlay.Secrets(p.parts.Secrets)}
}

// apply passes a change with the given denials to the fleet. The filters keep the Blocks that the change lifts, and a
// transition keeps the gates of those Blocks closed. Otherwise, the proxy could lose a Block before it loses the rule that the
// Block has been overriding.
func (o *outbox) apply(p *outlet, next denials, final serve.Change) {
	if p.sent.gates != nil && !o.cfg.Fleet.Lifting(p.id) {
		p.lifted = nil
	}
	if p.lifted = p.sent.blocks.Union(p.lifted); !next.blocks.Covers(p.lifted) {
		final.Parts = o.keepLifted(p, final.Parts, next.blocks.Union(p.lifted))
	}
	if len(final.Lifts) == 0 {
		p.lifted = nil
	}
	for {
		old, change := p.sent, final
		if change.InTransition = p.transition != nil; change.InTransition {
			old = *p.transition
		}
		lifts, both := !next.blocks.Covers(old.blocks), denials{next.blocks.Union(old.blocks), next.gates, true}
		if (lifts || old.overtook) && old.gates.Version != next.gates.Version {
			both.gates = xds.WithClosedGates(next.gates, xds.ClosedGates(old.gates))
		}
		if p.transition = nil; lifts || both.gates != next.gates {
			change.Parts.Gates, change.Then, p.transition = both.gates, &final.Parts, &both
		}
		if o.cfg.Fleet.Apply(p.id, change) {
			p.sent = next
			return
		}
		p.transition = nil // it has ended, and its Blocks must not return
	}
}
