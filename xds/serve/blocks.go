package serve

import (
	"slices"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"

	"github.com/ztmesh/ztmesh/internal/wire/xdswire"
	"github.com/ztmesh/ztmesh/xds"
)

// This file sends Blocks ahead of other changes, lifts Blocks after other changes, and tracks the ACKs of Blocks.

// policyTypes lists the resource types that can carry Blocks and the rules that Blocks override.
var policyTypes = [...]string{xds.RuntimeType, xds.ExtensionType, xds.SecretType}

// Parts holds the parts of a proxy's configuration that Blocks affect. The fields have the same meaning as the arguments of
// SetResources, SetGates and SetSecrets, except that Resources must not be nil.
type Parts struct {
	Resources *xds.Resources
	Gates     *xds.Resource
	Secrets   []*xds.Resource
	// Lifts holds the final versions of the Block filters in Resources that still have lifted Blocks, by name. Each replaces its
	// filter as soon as the proxy has ACKed the rules that the filter overrides. While Fleet.Lifting is true, only a Change may
	// replace the resources.
	Lifts map[string]*xds.Resource
}

// Change replaces the Parts of one proxy at once.
type Change struct {
	Parts
	// If Then is set, Parts is transitional. Then replaces it as soon as the proxy has been sent all of its policies, gates
	// and secrets. No revision counts as sent or ACKed in the meantime.
	Then *Parts
	// Revision is the revision of the next call to SetResources if the change belongs to that call, and otherwise 0.
	Revision uint64
	// Urgent lets the changed Blocks overtake the other responses of all streams.
	Urgent bool
	// InTransition limits the change to a proxy whose last Change is still transitional.
	InTransition bool
}

// Apply applies a change to an instance's proxy. It returns false if Change.InTransition prevents the change. While a
// configuration is transitional, the caller must not replace its Parts in any other way.
func (f *Fleet) Apply(instance string, change Change) bool {
	p := f.proxyFor(instance)
	if p == nil {
		return true
	}
	defer f.notify()
	p.mu.Lock()
	defer p.mu.Unlock()
	old := p.config
	if change.InTransition && old.then == nil {
		return false
	}
	if change.Then != nil && p.statusStream() == nil {
		change.Parts, change.Then = *change.Then, nil
	}
	if f.setParts(p, change.Parts, change.Then, f.before(change.Revision)); change.Urgent {
		p.hurry(old)
		for _, s := range p.streams {
			s.owesNotice = s.owesNotice || s.wantsNotices && p.config != old
		}
	}
	return true
}

// setParts replaces the parts of a proxy. p.mu must be held.
func (f *Fleet) setParts(p *proxy, parts Parts, then *Parts, before uint64) {
	old, c := p.config, *p.config
	c.resources, c.gates, c.secrets, c.then, c.lifts = parts.Resources, nil, nil, then, parts.Lifts
	if p.endedLogins != nil {
		c.resources = c.resources.WithEndedLogins(p.endedLogins)
	}
	if parts.Gates != nil {
		c.gates = f.gates.byName(parts.Gates)
	}
	if parts.Secrets != nil {
		c.secrets = f.secrets.byName(parts.Secrets...)
	}
	changed := servedTypes[:]
	if old.resources != nil {
		changed = changedTypes(*old.resources, *c.resources)
		if !equalByName(old.gates, c.gates) {
			changed = slices.Insert(changed, 0, xds.RuntimeType)
		}
		if !equalByName(old.secrets, c.secrets) || (old.secrets == nil) != (c.secrets == nil) {
			changed = append(changed, xds.SecretType)
		}
	}
	if !equalByName(old.lifts, c.lifts) && !slices.Contains(changed, xds.ExtensionType) {
		changed = append(changed, xds.ExtensionType)
	}
	if len(changed) > 0 || then != old.then {
		p.replaceConfig(&c, before, changed...)
	}
}

// endTransition replaces a transitional configuration if the stream has sent its policies. Envoy applies the responses of
// a stream in order, so the policies need not be ACKed. mu must be held.
func (s *stream) endTransition(c *proxyConfig) {
	if c.then == nil {
		return
	}
	for _, typeURL := range policyTypes {
		i := typeIndex(typeURL)
		if w := s.watches[i]; w != nil && w.sentGeneration != c.generations[i] && s.desired(typeURL, c).configured {
			return
		}
	}
	p := s.proxy
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.config == c && p.statusStream() == s {
		s.fleet.setParts(p, *c.then, nil, s.fleet.revision.Load())
	}
}

// AnnounceBlock queues a Block notice on each of an instance's streams that has requested notices. Call it before setting
// resources that add a Block. An urgent Change queues the notice itself.
func (f *Fleet) AnnounceBlock(instance string) {
	p := f.find(instance)
	if p == nil {
		return
	}
	p.mu.Lock()
	defer p.mu.Unlock()
	for _, s := range p.streams {
		s.owesNotice = s.owesNotice || s.wantsNotices // the change wakes the stream
	}
}

// takeNotice returns the response that announces a new Block to the agent, or nil if none is due.
func (s *stream) takeNotice() *discoveryv3.DeltaDiscoveryResponse {
	if !s.wantsNotices {
		return nil
	}
	s.proxy.mu.Lock()
	defer s.proxy.mu.Unlock()
	if !s.owesNotice {
		return nil
	}
	s.owesNotice = false
	return &discoveryv3.DeltaDiscoveryResponse{TypeUrl: xdswire.BlockNoticeType}
}

// hurry makes the types urgent that can carry Blocks and have changed since an older configuration. p.mu must be held.
func (p *proxy) hurry(old *proxyConfig) {
	for _, s := range p.streams {
		for _, typeURL := range append(policyTypes[:], xds.ListenerType, xds.RouteType) {
			if i := typeIndex(typeURL); s.watches[i] != nil && p.config.generations[i] != old.generations[i] {
				s.watches[i].urgent.Store(true) // the change has made the watch pending
			}
		}
		if s.firstUrgent() >= 0 {
			s.fleet.senders.promote(s)
		}
	}
}

// firstUrgent returns the position of the first urgent watch in s.pending, or -1. proxy.mu must be held.
func (s *stream) firstUrgent() int {
	return slices.IndexFunc(s.pending, func(w *watch) bool { return w.urgent.Load() })
}

func isUrgent(name string) bool {
	return xds.CarriesBlocks(name) || xds.BlocksCalls(name) || name == xds.EndedLoginsName
}

// checkUrgency ends the urgency of a watch that has sent all urgent resources of configuration c.
func (w *watch) checkUrgency(c *proxyConfig) {
	if !w.urgent.Load() || w.lacks(c, isUrgent, func(e entry, version string) bool { return e.sent == version }) {
		return
	}
	p, i := w.stream.proxy, typeIndex(w.typeURL)
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.config.generations[i] == c.generations[i] {
		w.urgent.Store(false)
	}
}

// lacks reports whether the client subscribes to a selected resource of configuration c whose entry fails a test.
func (w *watch) lacks(c *proxyConfig, selected func(name string) bool, has func(e entry, version string) bool) bool {
	d := w.stream.desired(w.typeURL, c)
	for _, resources := range [...]map[string]*xds.Resource{d.resources, d.former} {
		for name := range resources {
			if selected(name) && w.subscribes(name) {
				e, _ := w.entries.get(name)
				if r := w.wanted(d, name, e); r != nil && !has(e, r.Version) {
					return true
				}
			}
		}
	}
	return false
}

// orderExtensions defers the extensions of a response that must follow other extensions. The order is as follows:
//
//  1. The resources that an urgent watch was woken for.
//  2. Updated Block filters, so that a new rule cannot allow a blocked call.
//  3. All other extensions.
//  4. Block filters that become empty, so that a rule that is about to be removed cannot allow a blocked call.
//
// A filter that loses only some of its Blocks cannot be recognized here, and needs Parts.Lifts. The last step still matters
// to a proxy whose Blocks the server no longer knows.
func (w *watch) orderExtensions(r *response, d desired) {
	if w.typeURL != xds.ExtensionType || len(r.resources) == 0 {
		return
	}
	const urgent, blocks, ordinary, lifts = 0, 1, 2, 3
	rank := func(res *xds.Resource) int {
		if xds.IsBlockFilter(res.Name) {
			switch e, _ := w.entries.get(res.Name); {
			case !e.delivered: // the filter denies everything until it arrives
				return ordinary
			case res.IsEmptyFilter():
				return lifts
			case !w.urgent.Load():
				return blocks
			}
		}
		if w.urgent.Load() && isUrgent(res.Name) {
			return urgent
		}
		return ordinary
	}
	first := lifts
	if !r.complete {
		first = ordinary
	}
	for name := range w.inFlight { // the newest version of these resources waits for an ACK
		if res := d.resources[name]; res != nil && xds.IsBlockFilter(name) && rank(res) <= blocks {
			if e, _ := w.entries.get(name); e.sent != res.Version {
				first = blocks
			}
		}
	}
	for _, res := range r.resources {
		first = min(first, rank(res))
	}
	all := len(r.resources)
	r.resources = slices.DeleteFunc(r.resources, func(res *xds.Resource) bool { return rank(res) > first })
	r.complete = r.complete && len(r.resources) == all
}

// removedTCPCalls returns the response that removes the listeners of TCP calls, or nil if there are none to remove. That is how a
// Block stops those calls, so the removal does not wait for the clusters of an earlier revision.
func (w *watch) removedTCPCalls(d desired) *response {
	if w.typeURL != xds.ListenerType {
		return nil
	}
	var removed []string
	for name, e := range w.entries.all() {
		if e.delivered && d.resources[name] == nil && xds.IsTCPListener(name) {
			removed = append(removed, name)
		}
	}
	if removed == nil {
		return nil
	}
	slices.Sort(removed)
	return &response{removed: removed}
}

// ExpectBlocks states that the current configuration of an instance's proxy has all Blocks of a revision, which may be newer
// than the revision of SetResources. ProxyStatus.BlocksAcked reports when the proxy has ACKed those Blocks.
func (f *Fleet) ExpectBlocks(instance string, revision uint64) {
	p := f.find(instance)
	if p == nil {
		return
	}
	p.mu.Lock()
	p.blocksSet = max(p.blocksSet, revision)
	s := p.statusStream()
	p.mu.Unlock()
	if s != nil {
		s.mu.Lock()
		defer s.mu.Unlock()
		s.reportBlocks(p.currentConfig())
	}
}

// reportBlocks updates ProxyStatus.BlocksAcked. mu must be held.
func (s *stream) reportBlocks(c *proxyConfig) {
	if s.watches[typeIndex(xds.RuntimeType)] == nil { // s.proxy may not be set yet either
		return
	}
	p := s.proxy
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.blocksAcked == p.blocksSet || p.config != c || p.statusStream() != s {
		return
	}
	for _, typeURL := range policyTypes {
		if w := s.watches[typeIndex(typeURL)]; w == nil {
			for name := range s.desired(typeURL, c).resources {
				if xds.CarriesBlocks(name) {
					return // a reconnecting client may still have an older version
				}
			}
		} else if w.lacks(c, xds.CarriesBlocks, func(e entry, version string) bool { return e.sent == version && e.acked == version }) {
			return
		}
	}
	p.blocksAcked = p.blocksSet
	p.markChanged()
	s.fleet.notify()
}
