package main

import (
	"bytes"
	"slices"
	"strings"
	"time"

	discoveryv3 "github.com/envoyproxy/go-control-plane/envoy/service/discovery/v3"
	runtimev3 "github.com/envoyproxy/go-control-plane/envoy/service/runtime/v3"

	"github.com/ztmesh/ztmesh/xds"
)

// An awaitedBlock is a Block that the simulated proxies look for in their resources.
type awaitedBlock struct {
	Name   string `json:"name"`   // must not be a part of any other Block's name
	Caller string `json:"caller"` // the SPIFFE ID
}

// carriesBlocks reports whether a resource is the runtime layer or a filter for Blocks (see xds.BlockName).
func carriesBlocks(t resourceType, name string) bool {
	return t == runtimeType || t == extensionType && strings.Contains(name, "block")
}

// enforcedBy reports whether a resource closes the caller's gate at a workload, or is a filter that names the Block.
func (b *awaitedBlock) enforcedBy(workload string, t resourceType, r *discoveryv3.Resource) bool {
	if t != runtimeType {
		return carriesBlocks(t, r.Name) && bytes.Contains(r.Resource.GetValue(), []byte(b.Name))
	}
	var runtime runtimev3.Runtime
	if r.Resource.UnmarshalTo(&runtime) != nil {
		return false
	}
	open, set := runtime.Layer.GetFields()[xds.GateKey(workload, "http", b.Caller)]
	return set && open.GetNumberValue() == 0
}

// isUpdate reports whether a resource is one that no Block changes.
func isUpdate(t resourceType, name string) bool {
	return t != runtimeType && t != secretType && (t != extensionType || strings.HasPrefix(name, "gate/")) // see xds.GateName
}

// noteBlock records whether a response that the proxy has just handled enforces the awaited Block, or belongs to another update.
func (p *proxy) noteBlock(t resourceType, resources []*discoveryv3.Resource) {
	p.mu.Lock()
	defer p.mu.Unlock()
	if p.block == nil {
		return
	}
	if slices.ContainsFunc(resources, func(r *discoveryv3.Resource) bool { return isUpdate(t, r.Name) }) {
		p.received.Updated = time.Now()
	}
	first := &p.received.Filtered
	if t == runtimeType {
		first = &p.received.Closed
	}
	if first.IsZero() && slices.ContainsFunc(resources, func(r *discoveryv3.Resource) bool { return p.block.enforcedBy(p.Workload, t, r) }) {
		*first = time.Now()
	}
}

// enforced returns the time at which a proxy has ACKed both parts of the awaited Block, or false if it lacks the filter. The gate
// is optional, because it reopens after a minute, and a slower server may therefore never send it closed.
func (c counters) enforced() (time.Time, bool) {
	if c.Closed.After(c.Filtered) {
		return c.Closed, !c.Filtered.IsZero()
	}
	return c.Filtered, !c.Filtered.IsZero()
}
