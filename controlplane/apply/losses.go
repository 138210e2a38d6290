package apply

import (
	"cmp"
	"maps"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
	"github.com/ztmesh/ztmesh/store/state"
)

// The losses method returns the running instances that a plan harms. An instance is harmed if its workload is
// removed or if it loses access to a service.
func (a *Applier) losses(stop policy.Stop, st *state.State, p *plan) []*ztv1.Loss {
	var out []*ztv1.Loss
	removed := map[string]bool{}
	for _, k := range p.deletes {
		if !spec.HasInstances(k.Kind) {
			continue
		}
		ref := spec.Ref{Namespace: k.Namespace, Name: k.Name}.String()
		removed[ref] = true
		if n := a.running(st, ref); n > 0 {
			out = append(out, &ztv1.Loss{Workload: ref, Instances: n, Removed: true})
		}
	}
	now := a.cfg.Now()
	old, next := withoutExpired(p.old, now).Index, withoutExpired(p.next, now).Index
	for _, ref := range p.reconfigured {
		workload := ref.String()
		n := a.running(st, workload)
		if n == 0 || removed[workload] || stop.Stopped() {
			continue
		}
		kept := callees(next, ref)
		lost := callees(old, ref)
		maps.DeleteFunc(lost, func(service string, _ bool) bool { return kept[service] })
		if len(lost) > 0 {
			out = append(out, &ztv1.Loss{Workload: workload, Instances: n, Services: slices.Sorted(maps.Keys(lost))})
		}
	}
	slices.SortFunc(out, func(x, y *ztv1.Loss) int { return cmp.Compare(x.Workload, y.Workload) })
	return out
}

// running counts the connected instances of a workload.
func (a *Applier) running(st *state.State, workload string) (n uint32) {
	for i := range st.InstancesOf(workload) {
		if a.cfg.Connected(i.Id) {
			n++
		}
	}
	return n
}

// callees returns the services that a workload may call.
func callees(ix *policy.Index, caller spec.Ref) map[string]bool {
	out := map[string]bool{}
	for _, d := range ix.Destinations(caller) {
		out[d.Service.String()] = true
	}
	for _, e := range ix.Externals(caller) {
		out[e.Service.String()] = true
	}
	return out
}
