package serve

import (
	"maps"

	"github.com/ztmesh/ztmesh/internal/wire/formername"
	"github.com/ztmesh/ztmesh/xds"
)

// A Block filter overrides rules that are in other resources. It must keep a lifted Block until the proxy has ACKed those
// resources, because an earlier version of them may allow more. See Parts.Lifts.

// Lifting reports whether a filter of an instance's proxy still has a lifted Block.
func (f *Fleet) Lifting(instance string) bool {
	p := f.find(instance)
	if p == nil {
		return false
	}
	c := p.currentConfig()
	return len(c.lifts) > 0 || c.then != nil && len(c.then.Lifts) > 0
}

// liftBlocks gives each filter its final version if the client may have it, and returns the resulting configuration. mu must be held.
func (s *stream) liftBlocks(c *proxyConfig) *proxyConfig {
	w := s.watches[typeIndex(xds.ExtensionType)]
	if len(c.lifts) == 0 || w == nil {
		return c
	}
	p := s.proxy
	p.mu.Lock()
	defer p.mu.Unlock()
	if c = p.config; len(c.lifts) == 0 || p.statusStream() != s {
		return c
	}
	var ready []*xds.Resource
	acked := func(e entry, r *xds.Resource) bool { return e.sent == r.Version && e.acked == r.Version }
	for name, final := range c.lifts {
		if e, _ := w.entries.get(name); e.sent == final.Version || w.hasOverridden(name, c, acked) {
			ready = append(ready, final)
		}
	}
	if ready == nil {
		return c
	}
	next, resources := *c, maps.Clone(*c.resources)
	next.resources, next.lifts = &resources, maps.Clone(c.lifts)
	for _, kind := range []string{xds.ExtensionType, formername.Type} {
		resources[kind] = maps.Clone(resources[kind])
		for _, final := range ready {
			if delete(next.lifts, final.Name); resources[kind][final.Name] != nil {
				resources[kind][final.Name] = final
			}
		}
	}
	p.replaceConfig(&next, s.fleet.revision.Load(), xds.ExtensionType)
	return &next
}

// hasOverridden reports whether the entries of all resources that a Block filter overrides pass a test.
func (w *watch) hasOverridden(filter string, c *proxyConfig, has func(entry, *xds.Resource) bool) bool {
	d := w.stream.desired(w.typeURL, c)
	for _, name := range xds.OverriddenBy(filter) {
		e, _ := w.entries.get(name)
		if r := w.wanted(d, name, e); r != nil && !has(e, r) {
			return false
		}
	}
	return true
}

// awaitsLift reports whether a filter with lifted Blocks should not be sent yet, because the client has no version of it. The
// filter denies everything anyway, and its final version is about to follow. The old process of an upgrade would otherwise
// get Blocks back that it has already lost.
func (w *watch) awaitsLift(name string, c *proxyConfig) bool {
	if c.lifts[name] == nil {
		return false
	}
	e, _ := w.entries.get(name)
	return !e.delivered && !w.hasOverridden(name, c, func(e entry, r *xds.Resource) bool { return !w.subscribes(r.Name) || e.answered(r.Version) })
}
