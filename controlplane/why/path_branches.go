package why

import (
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// maxBranches is the maximum number of branches that are followed for one call.
const maxBranches = 8

// branch is a path together with the caller's instances that take it.
type branch struct {
	path
	callers []*Instance
}

// branches groups the paths of the calling instances, so that equal paths are checked only once. It finds the paths of
// at most maxAsked instances. The remaining instances join every branch, so that their proxies are still checked.
func (w *trace) branches() (out []branch) {
	// A destination holds everything in a path that the policy's decision depends on.
	type destination struct {
		transport       transport
		service         spec.Ref
		port, authority string
		backend         backend
	}
	type key struct {
		destination
		verdict   string
		route     finding
		plainPods int
	}
	type member struct {
		branch   int
		instance string
	}
	index, listed := map[key]int{}, map[member]bool{}
	callers := w.callingInstances()
	followed := callers[:min(len(callers), maxAsked)]
	for _, from := range followed {
		verdicts := map[destination]string{}
		for _, p := range w.pathsThroughRoutes(w.pathsFrom(from), from) {
			dest := destination{p.transport, p.service, p.portName, p.authority, p.backend}
			if _, decided := verdicts[dest]; !decided && p.service != (spec.Ref{}) {
				d, _ := w.decide(w.Index, p, from) // checkPolicy reports the error
				verdicts[dest] = d.Reason
			}
			if !p.selects {
				p.plainPods = w.plainPodsOfService(p, from)
			}
			k := key{dest, verdicts[dest], p.route, p.plainPods}
			at, seen := index[k]
			if !seen {
				at, index[k] = len(out), len(out)
				out = append(out, branch{path: p})
				out[at].only = nil
			}
			b := &out[at]
			for _, i := range p.only {
				if m := (member{at, i.Instance}); !listed[m] {
					listed[m], b.only = true, append(b.only, i)
				}
			}
			if from != nil && from.Instance != "" && !slices.Contains(b.callers, from) {
				b.callers = append(b.callers, from)
			}
		}
	}
	if len(followed) < len(callers) {
		w.add("route", unknown, "select one instance with --source", "checked the routes of only %d of the %d instances of %s", len(followed), len(callers), w.caller)
		for i := range out {
			out[i].callers = append(out[i].callers, callers[len(followed):]...)
		}
	}
	return out
}

// callingInstances returns the instances whose calls are diagnosed. The source address of the call may select some of
// them. The result is one nil element for a caller that is not a workload of this mesh, and one typical instance
// without an ID for a workload that has no instances.
func (w *trace) callingInstances() []*Instance {
	if w.caller == (spec.Ref{}) {
		return []*Instance{nil}
	}
	all := w.instancesOf(w.caller)
	if len(all) == 0 {
		return []*Instance{{Proxy: &ztv1.Proxy{Intercepts: w.target.service == "", Pod: w.Network.Cluster}}}
	}
	source, _ := netip.ParseAddr(w.Test.GetSource()) // the policy check reports an invalid address
	all = preferring(all, func(i *Instance) bool { return i.has(source) })
	if all = preferring(all, func(i *Instance) bool { return !i.Withdrawn }); !all[0].Withdrawn {
		return all
	}
	return preferring(all, func(i *Instance) bool { return i.Connected }) // a pod that is not ready can still make calls
}

// preferring returns the instances that satisfy a condition, or all instances if none does.
func preferring(all []*Instance, wanted func(*Instance) bool) []*Instance {
	if some := slices.DeleteFunc(slices.Clone(all), func(i *Instance) bool { return !wanted(i) }); len(some) > 0 {
		return some
	}
	return all
}

// mergeAll checks each branch with the given function and merges the results. A problem of a branch counts as partial
// if another branch works.
func (w *trace) mergeAll(branches []branch, follow func(*trace) error) error {
	if len(branches) > maxBranches {
		w.add("route", unknown, "select one instance with --source", "checked only %d of the %d routes that the calls take", maxBranches, len(branches))
		branches = branches[:maxBranches]
	}
	someWork, shared := false, len(w.answer.Checks)
	for _, b := range branches {
		one := *w
		one.branch, one.answer = b, &ztv1.WhyResponse{}
		if err := follow(&one); err != nil {
			return err
		}
		someWork = someWork || !slices.ContainsFunc(one.answer.Checks, func(c *ztv1.WayCheck) bool { return c.State == wrong })
		for _, c := range one.answer.Checks {
			if slices.ContainsFunc(w.answer.Checks, func(had *ztv1.WayCheck) bool { return had.Message == c.Message }) {
				continue
			}
			differs := slices.ContainsFunc(branches, func(other branch) bool { return !slices.Equal(other.callers, b.callers) })
			if differs && c.State != ok && len(b.callers) > 0 && (c.Part == "route" || c.Part == "policy" || c.Part == "names") {
				c.Message = "for the calls from " + b.callers[0].Address + ": " + c.Message
			}
			w.answer.Checks = append(w.answer.Checks, c)
		}
		for _, p := range one.answer.Proxies {
			listed := slices.ContainsFunc(w.answer.Proxies, func(had *ztv1.WayProxy) bool { return had.Instance == p.Instance && had.Side == p.Side })
			if !listed && len(w.answer.Proxies) < maxProxies {
				w.answer.Proxies = append(w.answer.Proxies, p)
			}
		}
	}
	for _, c := range w.answer.Checks[shared:] {
		if someWork && c.State == wrong {
			c.State = partly
		}
	}
	return nil
}
