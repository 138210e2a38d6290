package xds

import (
	"maps"
	"reflect"
	"slices"
)

// This file adds Blocks to the calls that a proxy makes: its workload's calls to external services, and the tunnels of a network
// gateway. These Blocks change resources of all types, so the overlay is the difference between two builds.

// egressKey returns the key of an external service in a BlockSet.
func egressKey(service string) string { return "out/" + service }

// addEgressBlocks adds the Blocks that deny the workload's calls to external services. It omits their other callers.
func (c *Config) addEgressBlocks(add func(*Inbound)) {
	for i := range c.Egress {
		var denying []Block
		for n, k := range c.Egress[i].Blocks {
			if c.blocksCaller(c.Egress[i].Blocks[n:n+1], c.ID) {
				denying = append(denying, Block{Name: k.Name})
			}
		}
		if denying != nil {
			add(&Inbound{Name: egressKey(c.Egress[i].Service), Blocks: denying})
		}
	}
}

// RelayBlocks returns the BlockSet that keeps some callers from opening tunnels through a network gateway. No result of
// Config.BlockSet has such Blocks, because the gateway's configuration simply omits the blocked callers.
func RelayBlocks(blocks []Block) BlockSet {
	if len(blocks) == 0 {
		return nil
	}
	return BlockSet{relayTargets: {calls: canonicalBlocks(blocks)}}
}

// withCallBlocks returns a copy of c with further Blocks for the proxy's own calls, or nil if they change nothing.
func (c *Config) withCallBlocks(blocks BlockSet) *Config {
	out, changed := *c, false
	out.Egress = slices.Clone(c.Egress)
	for i := range out.Egress {
		if e := &out.Egress[i]; len(blocks[egressKey(e.Service)].calls) > 0 {
			was, _ := e.blockedBy(c)
			e.Blocks = mergeBlocks(e.Blocks, blocks[egressKey(e.Service)].calls)
			is, _ := e.blockedBy(c)
			changed = changed || is != was
		}
	}
	if more := blocks[relayTargets].calls; c.Relay() != nil && len(more) > 0 {
		relay := *c.Relay()
		relay.Callers = slices.DeleteFunc(slices.Clone(relay.Callers), func(id string) bool { return c.blocksCaller(more, id) })
		if _, all := (&Inbound{Blocks: more}).blockedForAll(); all {
			relay.Targets = nil
		}
		out.Gateway, changed = &Gateway{Relay: &relay}, changed || len(relay.Callers) < len(c.Relay().Callers)
	}
	if !changed {
		return nil
	}
	return &out
}

// Overlay is like NewOverlay for p's configuration, but also applies the Blocks of the proxy's own calls.
func (p *Prepared) Overlay(blocks BlockSet) (*Overlay, error) {
	o, err := NewOverlay(p.config, p.host, blocks)
	c := p.config.withCallBlocks(blocks)
	if err != nil || c == nil {
		return o, err
	}
	next, err := p.Rebuild(c)
	if err != nil {
		return nil, err
	}
	o.calls = Resources{}
	note := func(typeURL, name string, r *Resource) {
		if o.calls[typeURL] == nil {
			o.calls[typeURL] = map[string]*Resource{}
		}
		o.calls[typeURL][name] = r
	}
	for _, typeURL := range sharedTypes {
		before, after := p.shared[typeURL], next.shared[typeURL]
		if reflect.ValueOf(before).UnsafePointer() == reflect.ValueOf(after).UnsafePointer() {
			continue
		}
		for name := range before {
			if after[name] == nil {
				note(typeURL, name, nil)
			}
		}
		for name, r := range after {
			if old := before[name]; old == nil || !sameVersion(old, r) {
				note(typeURL, name, r)
			}
		}
	}
	kept := make(map[string]bool, len(next.listeners))
	for _, l := range next.listeners {
		kept[l.Name] = true
	}
	for _, l := range p.listeners { // a Block may remove a listener, but never changes one, because that would drain it
		if !kept[l.Name] {
			note(ListenerType, l.Name, nil)
		}
	}
	return o, nil
}

// withCalls returns resources with the overlay's changes for the proxy's own calls.
func (o *Overlay) withCalls(base *Resources) *Resources {
	if o == nil || len(o.calls) == 0 {
		return base
	}
	out := maps.Clone(*base)
	for typeURL, changes := range o.calls {
		byName := make(map[string]*Resource, len(out[typeURL]))
		maps.Copy(byName, out[typeURL])
		maps.Copy(byName, changes)
		maps.DeleteFunc(byName, func(_ string, r *Resource) bool { return r == nil })
		out[typeURL] = byName
	}
	return &out
}

// BlocksCalls reports whether the named resource can enforce a Block on a proxy's own calls.
func BlocksCalls(name string) bool {
	switch name {
	case EgressBlocks, verdictName, firstStageName, OutboundHTTP, tunnelsName, relayTargets:
		return true
	}
	return false
}
