package why

import (
	"cmp"
	"fmt"
	"maps"
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// This file follows a call to the backends that a route selects for it.

// backend is the part of a service that a route selects. The zero value stands for the whole service.
type backend struct {
	member          spec.Ref // one of the service's workloads, or zero for all of them
	subset, without string   // see xds.Backend
	rule            string   // says which rule of a ServiceRoute leads here
	responds        bool     // the caller's proxy responds with a status
	moved           bool     // the backend has no ready instance, but another one of its rule has
}

const statusHint = "to forward these requests, replace the status with a service in the rule; for a Gateway API route, check its backendRefs"

// ruleText returns a text such as `rule 2 ("search") of EdgeRoute shop/web`. The name may be empty.
func ruleText(kind string, route spec.Ref, position int, name string) string {
	if name != "" {
		name = fmt.Sprintf(" (%q)", name)
	}
	return fmt.Sprintf("rule %d%s of %s %s", position+1, name, kind, route)
}

func statusText(rule string, percent float64, status uint32) string {
	return fmt.Sprintf("%s responds to %.4g%% of these requests with status %d", rule, percent, status)
}

// among returns the instances that a backend selects.
func (b backend) among(all []*Instance) []*Instance {
	if b.subset != "" {
		return slices.DeleteFunc(slices.Clone(all), func(i *Instance) bool { return !i.inSubset(b.subset) })
	}
	return slices.DeleteFunc(slices.Clone(all), b.excludes)
}

// excludes reports whether an instance receives a backend's requests only if no other instance is ready.
func (b backend) excludes(i *Instance) bool {
	return slices.ContainsFunc(strings.Split(b.without, ","), i.inSubset)
}

// inSubset is like state.InSubset. This package does not depend on the store.
func (i *Instance) inSubset(name string) bool {
	pod := i.Record.GetPod()
	return name != "" && (i.Record.GetSubset() == name || slices.Contains(pod.GetSubsets(), name) || slices.Contains(pod.GetServices(), name))
}

// selectInstances limits the callees to the instances of the path's backend.
func (w *trace) selectInstances() {
	if w.backend.subset == "" && w.backend.without == "" {
		return
	}
	var selected []calledWorkload
	for _, c := range w.callees {
		if c.instances = w.backend.among(c.instances); len(c.instances) > 0 {
			selected = append(selected, c)
		}
	}
	if w.backend.subset != "" || slices.ContainsFunc(selected, calledWorkload.isReady) {
		w.callees = selected
	}
}

// isMoved reports whether a backend has no ready instance, while another one of the rule's backends has.
func (w *trace) isMoved(to xds.Backend, rule []xds.Backend) bool {
	isReady := func(to xds.Backend) bool {
		service, _ := spec.ParseRef(to.Service, "") // valid, because it comes from the index
		_, external := w.Index.External(service)
		return to.Weight > 0 && (external || slices.ContainsFunc(w.Index.Resolve(service), func(member spec.Ref) bool {
			return slices.ContainsFunc(backend{subset: to.Subset, without: to.Without}.among(w.instancesOf(member)), func(i *Instance) bool {
				return !i.Withdrawn && !slices.Contains(i.NotListening, to.Port)
			})
		}))
	}
	return !isReady(to) && slices.ContainsFunc(rule, isReady)
}

// isIdle reports whether the rule's other backends receive the requests for the path's backend.
func (w *trace) isIdle() bool { return w.backend.moved && w.plainPods == 0 }

// checkSubset reports whether the path's backend can have instances that receive its requests.
func (w *trace) checkSubset() bool {
	if w.isIdle() {
		w.add("callee", note, "", "%s%s has no ready instance, so the rule's other backends receive its requests",
			prefixed("the subset ", w.backend.subset, " of "), cmp.Or(w.backend.member, w.service))
		return false
	}
	if w.backend.subset == "" || len(w.callees) > 0 || w.plainPods > 0 {
		return true
	}
	hint := fmt.Sprintf(`start an agent with "--subset %s", let a Kubernetes Service of that name select the pods, or give the backend the weight 0`, w.backend.subset)
	w.add("callee", wrong, hint, "%s has no instance in the subset %s, so the requests for that backend fail with status 503",
		cmp.Or(w.backend.member, w.service), w.backend.subset).Code = codeNoInstance
	return false
}

// pathsThroughRoutes replaces each path of a call to a name in the mesh with the paths to the backends of its ServiceRoute.
func (w *trace) pathsThroughRoutes(paths []path, from *Instance) (out []path) {
	for _, p := range paths {
		at := slices.IndexFunc(w.config.Destinations, func(d xds.Destination) bool {
			return len(d.Routes) > 0 && d.Routes[0].KubernetesService == "" && d.Service == p.service.String() && d.Port == p.portName
		})
		if at < 0 || p.inKubernetes || p.selects || p.route.state == wrong || p.transport != explicit && p.transport != intercepted {
			out = append(out, p)
		} else {
			out = append(out, w.pathsToBackends([]path{p}, from, &w.config.Destinations[at].Routes[0], "")...)
		}
	}
	return out
}

// pathsToBackends returns the paths to the backends of the rule that a request matches. The first parameter has the paths that
// the request would take without the route. The last one names the dialed Kubernetes Service, if there is one.
func (w *trace) pathsToBackends(unrouted []path, from *Instance, route *xds.ServiceRoute, dialed string) (out []path) {
	general := unrouted[0]
	general.service, _ = spec.ParseRef(route.Service, "") // valid, because it comes from the index
	general.selects, general.only = false, nil
	r, err := w.requestOf(general, from)
	call := w.Index.MatchRoute(r, dialed)
	if err != nil || call == nil || !w.target.isHTTP() { // checkPolicy reports the error
		return unrouted
	}
	rule, subject := route.Rules[len(route.Rules)-1], fmt.Sprintf("no rule of ServiceRoute %s matches, so the proxy", call.Route.Ref)
	if call.Rule >= 0 {
		rule, subject = route.Rules[call.Rule], ruleText(spec.KindServiceRoute, call.Route.Ref, call.Rule, call.RuleName)
	}
	total := 0.0
	for _, to := range rule.Backends {
		total += float64(to.Weight)
	}
	for _, weight := range rule.Statuses {
		total += float64(weight)
	}
	for _, status := range slices.Sorted(maps.Keys(rule.Statuses)) {
		p := general
		p.backend = backend{rule: statusText(subject, 100*float64(rule.Statuses[status])/total, status), responds: true}
		out = append(out, p)
	}
	for _, to := range rule.Backends {
		if to.Weight == 0 {
			continue
		}
		b, paths := backend{subset: to.Subset, without: to.Without, moved: w.isMoved(to, rule.Backends)}, []path{general}
		b.rule = fmt.Sprintf("%s sends %.4g%% of these requests to %s%s", subject, 100*float64(to.Weight)/total, prefixed("the subset ", to.Subset, " of "), to.Service)
		if route.Narrows(to) {
			paths = withoutExcluded(unrouted, b)
		} else if to.Service != route.Service {
			b.member, _ = spec.ParseRef(to.Service, "") // valid, because it comes from the index
		}
		for _, p := range paths {
			if p.backend, p.cluster = b, cmp.Or(route.Cluster(to), p.cluster); p.route.state == wrong && !route.Narrows(to) {
				p = p.says(ok, "", "the call is intercepted") // the backend does not need the pods of the dialed Service
			}
			out = append(out, p)
		}
	}
	return out
}

// withoutExcluded removes the paths to the pods that a backend excludes, unless no other path remains.
func withoutExcluded(paths []path, b backend) []path {
	if rest := slices.DeleteFunc(slices.Clone(paths), func(p path) bool { return slices.ContainsFunc(p.only, b.excludes) }); len(rest) > 0 {
		return rest
	}
	return paths
}
