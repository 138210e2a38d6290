package reconcile

import (
	"iter"
	"net/netip"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/internal/networks"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/internal/wire/instanceblock"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
	"github.com/ztmesh/ztmesh/xds"
)

// This file applies a Block on an instance to that instance's own proxy and to its callers (see package instanceblock). Its
// callees get the Block like any other.

// blockOf returns the Block that selects an instance, which may be nil.
func (s *servedState) blockOf(i *logv1.Instance) (spec.Ref, bool) {
	return s.index.InstanceBlock(i.GetWorkload(), i.GetId(), time.Time{})
}

// isBlocked reports whether a Block selects the enrolled instance with the given ID.
func (s *servedState) isBlocked(id string) bool {
	i, _ := s.state.Instance(id)
	_, blocked := s.blockOf(i)
	return blocked
}

// unblocked yields the instances of a workload that no Block selects. All endpoints must come from it.
func (s *servedState) unblocked(workload string) iter.Seq[*logv1.Instance] {
	return func(yield func(*logv1.Instance) bool) {
		for i := range s.state.InstancesOf(workload) {
			if _, blocked := s.blockOf(i); !blocked && !yield(i) {
				return
			}
		}
	}
}

// addBlockedInstances counts the instances that an update blocks or unblocks among the changed instances.
func (u *update) addBlockedInstances() {
	for _, i := range u.next.index.ChangedInstances(u.old.index) {
		u.reblocked = append(u.reblocked, i.ID)
	}
	if u.reblocked != nil {
		u.instances = slices.Compact(slices.Sorted(slices.Values(slices.Concat(u.instances, u.reblocked))))
	}
}

// configurationOf returns the configuration of one instance, given that of its workload. r.mu must be held.
func (s *servedState) configurationOf(i *logv1.Instance, c *configuration) *configuration {
	by, blocked := s.blockOf(i)
	if !blocked || c == nil {
		return c
	}
	if c.isolated == nil {
		c.isolated = map[spec.Ref]*configuration{}
	}
	if c.isolated[by] == nil {
		c.isolated[by] = newConfiguration(c.Isolated(by.String()))
	}
	return c.isolated[by]
}

// configurationOf returns the served configuration of a connected proxy, or nil. r.mu must be held.
func (r *Reconciler) configurationOf(p *proxy) *configuration {
	i, _ := r.served.state.Instance(p.id)
	return r.served.configurationOf(i, r.configs[p.workload])
}

// isolation returns the Blocks with which the overlay isolates an outlet's own instance, and whether it does. o.mu must be held.
func (o *outbox) isolation(p *outlet) (xds.BlockSet, bool) {
	if o.overlay.index == nil || o.served.isBlocked(p.id) {
		return nil, false
	}
	by, blocked := o.overlay.index.InstanceBlock(p.workload.String(), p.id, time.Time{})
	if !blocked {
		return nil, false
	}
	blocks := p.config.Isolated(by.String()).BlockSet()
	if p.config.Relay() != nil {
		blocks = xds.RelayBlocks([]xds.Block{{Name: by.String()}})
	}
	return blocks, true
}

// A blockedPeer is an address at which a blocked instance listens.
type blockedPeer struct {
	at       netip.AddrPort
	instance string
}

// findBlockedPeers returns those addresses by the workloads that may have connections there. An address that is only claimed counts
// just for the workloads that the Block's author controls, because an editor could otherwise reset the connections to any host.
func (s *servedState) findBlockedPeers() map[spec.Ref][]blockedPeer {
	out, dialers := map[spec.Ref][]blockedPeer{}, map[spec.Ref][]spec.Ref{}
	for _, b := range s.index.BlockedInstances() {
		i, _ := s.state.Instance(b.ID)
		dialed, err := netip.ParseAddr(state.DialAddress(i))
		if err != nil || i.Workload != b.Workload.String() {
			continue
		}
		if dialers[b.Workload] == nil {
			dialers[b.Workload] = s.index.Dialers(b.Workload)
		}
		for _, address := range append([]netip.Addr{dialed}, view.ReportedAddresses(i)...) {
			everyone := slices.Contains(view.ProvenAddresses(i), address) || s.index.IsBlockedByMesh(b)
			for _, port := range s.dialedPorts(b.Workload) {
				for _, ref := range dialers[b.Workload] {
					if everyone || ref.Namespace == b.Workload.Namespace {
						out[ref] = append(out[ref], blockedPeer{netip.AddrPortFrom(address, uint16(port)), i.Id})
					}
				}
			}
		}
	}
	return out
}

// heldOnlyByBlocked reports whether all of a workload's instances that report a further address are blocked, given the claims to it.
func (s *servedState) heldOnlyByBlocked(workload spec.Ref, claims []view.Claim) (held bool) {
	for _, c := range claims {
		if c.Held && c.Workload == workload {
			if _, held = s.blockOf(c.Instance); !held {
				break
			}
		}
	}
	return held
}

// dialedPorts returns the ports on which other proxies call a workload or an egress gateway.
func (s *servedState) dialedPorts(ref spec.Ref) (out []uint32) {
	if g, ok := s.index.Gateway(ref); ok && g.HasEgress() {
		return []uint32{g.EgressPort}
	}
	if w, ok := s.index.Workload(ref); ok {
		for _, p := range w.Ports {
			out = append(out, p.Number)
		}
	}
	return out
}

// affectedByBlockedPeers returns the workloads for which an update changes the result of findBlockedPeers.
func (u *update) affectedByBlockedPeers() (out []string) {
	before, after := u.old.blockedPeers(), u.next.blockedPeers()
	for _, side := range []map[spec.Ref][]blockedPeer{before, after} {
		for ref := range side {
			if !slices.Equal(before[ref], after[ref]) {
				out = append(out, ref.String())
			}
		}
	}
	return slices.Compact(slices.Sorted(slices.Values(out)))
}

// instanceKeys returns the closed gates with which a proxy's agent ends the connections to a blocked instance, or all
// connections if the proxy's own instance is blocked.
func (s *servedState) instanceKeys(p *proxy, c *configuration) (keys []string) {
	if s.isBlocked(p.id) {
		return []string{instanceblock.IsolatedKey}
	}
	for _, peer := range s.blockedPeers()[p.workload] {
		all := networks.In(s.index)
		own, _ := s.state.Instance(p.id)
		if blocked, _ := s.state.Instance(peer.instance); all.Shadowed(all.Of(own), blocked, peer.at.Addr()) {
			continue
		}
		// Another instance may have the address by now. The agent of a workload checks its endpoints for that, but a network
		// gateway has none.
		inUse := func(t xds.RelayTarget) bool { return t.Address == peer.at.String() }
		if c.Relay() == nil || !slices.ContainsFunc(c.Relay().Targets, inUse) {
			keys = append(keys, instanceblock.PeerKey(peer.at))
		}
	}
	return keys
}

// subjectKeys returns the closed gates with which the agents of a workload end the connections from blocked instances.
func (c *configuration) subjectKeys() []string { return c.BlockSet().SubjectKeys() }
