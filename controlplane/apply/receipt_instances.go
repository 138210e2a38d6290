package apply

import (
	"slices"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// A Block on an instance changes more than the configurations of its callees. Its callers lose an endpoint, and its own proxy
// gets a configuration that differs from its workload's.

// dialersOfChanged returns the workloads whose endpoints differ between two indexes because of a Block on an instance.
func dialersOfChanged(old, next *policy.Index) map[spec.Ref]bool {
	out, seen := map[spec.Ref]bool{}, map[spec.Ref]bool{}
	for _, i := range next.ChangedInstances(old) {
		if !seen[i.Workload] {
			seen[i.Workload] = true
			for _, ref := range next.Dialers(i.Workload) {
				out[ref] = true
			}
		}
	}
	return out
}

// withInstanceBlocks adds those proxies to the instances whose configuration differs between two indexes.
func withInstanceBlocks(affected []*ztv1.InstanceRef, st *state.State, old, next *policy.Index) []*ztv1.InstanceRef {
	changed := next.ChangedInstances(old)
	if changed == nil {
		return affected
	}
	listed := map[string]bool{}
	for _, i := range affected {
		listed[i.Instance] = true
	}
	add := func(id, workload string) {
		if !listed[id] {
			listed[id], affected = true, append(affected, &ztv1.InstanceRef{Instance: id, Workload: workload})
		}
	}
	for _, b := range changed {
		if i, enrolled := st.Instance(b.ID); enrolled && i.Workload == b.Workload.String() {
			add(i.Id, i.Workload)
		}
	}
	var dialers []spec.Ref
	for ref := range dialersOfChanged(old, next) {
		dialers = append(dialers, ref)
	}
	slices.SortFunc(dialers, spec.Ref.Compare)
	for _, i := range instancesOf(st, dialers) {
		add(i.Instance, i.Workload)
	}
	return affected
}

// addInstanceBlocks adds the effect of Blocks on instances. A rewritten Block counts as new, so that a change of its reason or
// its end does not yield a receipt that hides where it fails.
func (e *Effect) addInstanceBlocks(st *state.State, old, next *view.View, changed []spec.Key) {
	e.Affected = withInstanceBlocks(e.Affected, st, old.Index, next.Index)
	written := slices.DeleteFunc(slices.Clone(changed), func(k spec.Key) bool {
		d, ok := next.Document(k)
		return !ok || len(d.GetBlock().GetInstances()) == 0
	})
	if len(written) == 0 {
		return
	}
	without := next.With(nil, written).Index
	callees := slices.DeleteFunc(next.Index.TouchedByBlocks(without, written, hasInstances(st)), func(ref spec.Ref) bool {
		workload := ref.String()
		return slices.ContainsFunc(e.Affected, func(i *ztv1.InstanceRef) bool { return i.Workload == workload })
	})
	e.Affected = withInstanceBlocks(append(e.Affected, instancesOf(st, callees)...), st, without, next.Index)
	e.BlockedInstances = next.Index.ChangedInstances(without)
}

// Denies reports whether the proxies of a workload must deny the calls of one of the BlockedInstances.
func (e *Effect) Denies(workload string, blocked policy.BlockedInstance) bool {
	ref, _ := spec.ParseRef(workload, "") // an invalid name has no ports
	s := e.scope
	s.mu.Lock()
	defer s.mu.Unlock()
	if _, known := s.denied[ref]; !known {
		s.denied[ref] = s.at.DeniedInstances(ref)
	}
	return slices.Contains(s.denied[ref], blocked)
}

// Blocks reports whether an instance is blocked at the revision. It may then be in an attacker's hands, and must not be able to
// hold up any receipt.
func (e *Effect) Blocks(i *logv1.Instance) bool {
	if e.scope == nil {
		return false
	}
	_, blocked := e.scope.at.InstanceBlock(i.GetWorkload(), i.GetId(), time.Time{})
	return blocked
}
