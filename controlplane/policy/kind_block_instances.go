package policy

import (
	"cmp"
	"maps"
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/internal/util/radix"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A Block on instances leaves their workloads' access unchanged, so queries, plans and Assertions find that it denies nobody.
// It matters only where a particular instance is known: in a certificate, at an address, or on the node port.

// BlockedInstance is one instance that a Block selects.
type BlockedInstance struct {
	Workload spec.Ref
	ID       string
}

func (i BlockedInstance) compare(o BlockedInstance) int {
	return cmp.Or(i.Workload.Compare(o.Workload), cmp.Compare(i.ID, o.ID))
}

// blockedInstances returns the sorted instances of a Block document in the given namespace.
func blockedInstances(d *ztv1.Block, namespace string) (out []BlockedInstance) {
	for _, i := range d.GetInstances() {
		if ref, err := spec.ParseRef(i.GetWorkload(), namespace); err == nil && (namespace == spec.MeshNamespace || ref.Namespace == namespace) {
			out = append(out, BlockedInstance{ref, i.GetId()})
		}
	}
	slices.SortFunc(out, BlockedInstance.compare)
	return slices.Compact(out)
}

// workloadsOf returns the workloads of some instances as callers.
func workloadsOf(instances []BlockedInstance) (c Callers) {
	for _, i := range instances {
		c.Workloads = append(c.Workloads, i.Workload)
	}
	c.Workloads = sortedRefs(c.Workloads)
	return c
}

// blocksByInstance returns the Blocks that select each instance, sorted by name.
func blocksByInstance(blocks *radix.Tree[*block]) (out map[BlockedInstance][]*block) {
	walk(blocks, nil, func(b *block) bool {
		for _, i := range b.instances {
			if out == nil {
				out = map[BlockedInstance][]*block{}
			}
			out[i] = append(out[i], b)
		}
		return true
	})
	return out
}

// InstanceBlock returns the first Block that selects an instance at the given time. The workload has the form namespace/name.
// The zero time includes the Blocks that have expired.
func (ix *Index) InstanceBlock(workload, id string, now time.Time) (by spec.Ref, ok bool) {
	if len(ix.byInstance) == 0 {
		return by, false
	}
	ref, _ := spec.ParseRef(workload, "") // an invalid name selects nothing
	for _, b := range ix.byInstance[BlockedInstance{ref, id}] {
		if (Block{Until: b.until}).activeAt(now) {
			return b.ref, true
		}
	}
	return by, false
}

// IsBlockedByMesh reports whether a Block in the namespace "mesh" selects an instance.
func (ix *Index) IsBlockedByMesh(i BlockedInstance) bool {
	return slices.ContainsFunc(ix.byInstance[i], func(b *block) bool { return b.ref.Namespace == spec.MeshNamespace })
}

// BlockedInstances returns the instances that any Block selects, sorted.
func (ix *Index) BlockedInstances() []BlockedInstance {
	return slices.SortedFunc(maps.Keys(ix.byInstance), BlockedInstance.compare)
}

// ChangedInstances returns the instances that different Blocks select in two indexes without expired Blocks, sorted.
func (ix *Index) ChangedInstances(old *Index) (out []BlockedInstance) {
	for _, i := range slices.Concat(old.BlockedInstances(), ix.BlockedInstances()) {
		if !slices.EqualFunc(old.byInstance[i], ix.byInstance[i], func(was, is *block) bool { return was.ref == is.ref }) {
			out = append(out, i)
		}
	}
	slices.SortFunc(out, BlockedInstance.compare)
	return slices.Compact(out)
}

// Dialers returns the workloads and gateways whose proxies may connect to the instances of a workload or gateway, sorted. It
// includes all network gateways, and the callers whose grants are inactive.
func (ix *Index) Dialers(callee spec.Ref) (out []spec.Ref) {
	var granted Callers
	if in := ix.Inbound(callee); in != nil {
		for i := range in.Ports {
			for _, r := range slices.Concat(in.Ports[i].Rules, in.Ports[i].TunnelRules) {
				granted = granted.union(r.Callers)
			}
		}
	}
	for _, s := range ix.GatewayServices(callee) {
		for _, r := range slices.Concat(s.Rules, s.ConnectionRules) {
			granted = granted.union(r.Callers)
		}
	}
	for _, p := range ix.expand(granted) {
		if p.workload != (spec.Ref{}) {
			out = append(out, p.workload)
		}
	}
	for _, n := range ix.Networks() {
		if n.Gateway != nil && n.Gateway.Ref != callee {
			out = append(out, n.Gateway.Ref)
		}
	}
	return sortedRefs(out)
}

// DeniedInstances returns the blocked instances whose calls a workload's proxies must deny, although a grant allows them.
func (ix *Index) DeniedInstances(callee spec.Ref) (out []BlockedInstance) {
	add := func(blocks []Block) {
		for _, b := range blocks {
			out = append(out, b.Instances...)
		}
	}
	if in := ix.Inbound(callee); in != nil {
		for i := range in.Ports {
			add(slices.Concat(in.Ports[i].Blocks, in.Ports[i].TunnelBlocks))
		}
	}
	for _, s := range ix.GatewayServices(callee) {
		add(s.Blocks)
	}
	return out
}
