// Package splits relates the backends of routes to the instances that run. It finds the subsets of an instance, and the
// backends that receive requests but have no instance to serve them.
package splits

import (
	"cmp"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	logv1 "github.com/ztmesh/ztmesh/proto/zt/log/v1"
	"github.com/ztmesh/ztmesh/store/state"
)

// Named returns the subsets of an instance that routes name, sorted.
func Named(ix *policy.Index, in *logv1.Instance) []string {
	if in.GetSubset() == "" && len(in.GetPod().GetServices())+len(in.GetPod().GetSubsets()) == 0 {
		return nil
	}
	workload, _ := spec.ParseRef(in.GetWorkload(), "") // the API enrolls only valid workload names
	return slices.DeleteFunc(ix.NamedSubsets(workload), func(name string) bool { return !state.InSubset(in, name) })
}

// Label returns the subset under which an instance's traffic is counted, or "" if no route names any of its subsets.
//
// The instance's proxy cannot tell which backend a caller has chosen, so a pod that is in several subsets gets the one with
// the fewest instances. Between releases, a rollout tool points all of its Kubernetes Services at the same pods. Among
// equals, a subset with a positive weight therefore wins, and then the first name.
func Label(ix *policy.Index, in *logv1.Instance, instances Instances) string {
	names := Named(ix, in)
	if len(names) <= 1 {
		return cmp.Or(names...)
	}
	workload, _ := spec.ParseRef(in.GetWorkload(), "") // Named has parsed it
	sizes, active := map[string]int{}, map[string]int{}
	for other := range instances(workload) {
		for _, name := range names {
			if state.InSubset(other, name) {
				sizes[name]++
			}
		}
	}
	for _, route := range ix.SplitsOf(workload) {
		for _, rule := range route.Rules {
			for _, b := range rule.Backends {
				if b.Weight > 0 {
					active[b.Subset] = 1
				}
			}
		}
	}
	return slices.MinFunc(names, func(a, b string) int { return cmp.Or(sizes[a]-sizes[b], active[b]-active[a]) })
}
