package apply

import (
	"fmt"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/internal/splits"
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/view"
	"github.com/ztmesh/ztmesh/store/state"
)

// routeWarnings compares routes with the instances and Kubernetes Services that exist. It warns about the routes in the files,
// and about any route whose requests the change sends to an empty backend. It skips the objects of a Kubernetes cluster, whose
// status would keep a warning after the pods have started.
func (a *Applier) routeWarnings(st *state.State, old, next *view.View, f parsedFiles) spec.Problems {
	if a.cfg.Proxy == nil || f.cluster != "" {
		return nil
	}
	c := splits.Change{Old: old.Index, Next: next.Index, Instances: splits.InState(st, a.cfg.Proxy), Services: splits.IndexServices(st.KubernetesServices())}
	var warnings []policy.Warning
	for namespace := range f.namespaces {
		routes := next.Index.Splits(namespace)
		found, bypassed := splits.FindEmpty(next.Index, routes, c.Instances, c.Services), splits.FindBypassed(next.Index, routes, c.Services)
		if found == nil && bypassed == nil {
			continue
		}
		before, written := old.Index.Splits(namespace), f.byKey()
		warnings = append(warnings, slices.DeleteFunc(bypassed, func(w policy.Warning) bool { return written[w.Key] == nil })...)
		for _, e := range found {
			if c.Route == nil || c.Route.Key != e.Route {
				c.Route = routes[slices.IndexFunc(routes, func(r *policy.Split) bool { return r.Key == e.Route })]
				c.Replaced = replacedRoutes(old, next, before, c.Route)
			}
			code, rule := spec.WarnEmptyBackend, e.Rule
			switch losing := c.LosingRule(e); {
			case losing >= 0 && e.Route.Kind == spec.KindEdgeRoute && e.Backend.Subset == "":
				code, rule = spec.CodeEdgeRouteFails, losing
			case losing >= 0:
				code, rule = spec.CodeRequestsFail, losing
			case written[e.Route] == nil, old.Index.Resolve(e.Backend.Service) == nil: // a new workload cannot have instances yet
				continue
			}
			warnings = append(warnings, policy.Warning{Code: code, Key: e.Route, Path: fmt.Sprintf("spec.rules[%d].to", rule), Message: e.Message(rule), Hint: e.Hint})
		}
	}
	return f.locate(next, warnings)
}

// replacedRoutes returns the routes that handled a route's requests before a change. That is the route's earlier version if it
// has one. Otherwise, they are the removed routes of the same service, or the EdgeRoutes that have one of its hosts.
func replacedRoutes(old, next *view.View, before []*policy.Split, route *policy.Split) []*policy.Split {
	if i := slices.IndexFunc(before, func(r *policy.Split) bool { return r.Key == route.Key && r.Service == route.Service }); i >= 0 {
		return before[i : i+1]
	}
	d, _ := next.Document(route.Key)
	return slices.DeleteFunc(slices.Clone(before), func(r *policy.Split) bool {
		if _, remains := next.Document(r.Key); route.Key.Kind == spec.KindServiceRoute {
			return remains || r.Service != route.Service
		}
		was, _ := old.Document(r.Key)
		return !slices.ContainsFunc(was.GetEdgeRoute().GetHosts(), func(host string) bool { return slices.Contains(d.GetEdgeRoute().GetHosts(), host) })
	})
}
