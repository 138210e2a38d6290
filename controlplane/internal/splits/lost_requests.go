package splits

import (
	"reflect"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Change compares a route with the routes that handled its requests before a change.
type Change struct {
	Old, Next *policy.Index
	Route     *policy.Split   // in Next
	Replaced  []*policy.Split // in Old; empty for a route whose requests had no route
	Instances Instances
	Services  Services
}

// LosingRule returns the first rule that sends requests to an empty backend, and of whose requests a ready instance serves
// fewer than before the change. It returns -1 if there is no such rule.
func (c Change) LosingRule(e *Empty) int {
	const tolerance = 1e-9 // shares are sums of quotients
	next := newFinder(c.Next, c.Route, c.Instances, c.Services)
	for i, rule := range c.Route.Rules {
		if e.Shares[i] > 0 && !e.Moved && next.served(i)+tolerance < c.servedBefore(rule) {
			return i
		}
	}
	return -1
}

// servedBefore returns the share of a rule's requests that had a ready instance. If no replaced rule has the same conditions,
// the requests may come from any rule with an overlapping path, up to the first one that matches all of them.
func (c Change) servedBefore(rule policy.RouteRule) float64 {
	if len(c.Replaced) == 0 && c.Route.Key.Kind == spec.KindServiceRoute &&
		newFinder(c.Old, c.Route, c.Instances, c.Services).isReady(policy.RouteBackend{Service: c.Route.Service}) {
		return 1
	}
	conditions := func(r policy.RouteRule) []any { return []any{r.Paths, r.Methods, r.Headers, r.Query} }
	best := 0.0
	for _, route := range c.Replaced {
		same := slices.IndexFunc(route.Rules, func(r policy.RouteRule) bool { return reflect.DeepEqual(conditions(r), conditions(rule)) })
		for i, earlier := range route.Rules {
			if i == same || same < 0 && sharePath(earlier, rule) {
				best = max(best, newFinder(c.Old, route, c.Instances, c.Services).served(i))
				if covers(earlier, rule) {
					break
				}
			}
		}
	}
	return best
}

func pathsOf(r policy.RouteRule) []policy.Path {
	if len(r.Paths) == 0 {
		return []policy.Path{{Pattern: "/", Kind: policy.Rest}}
	}
	return r.Paths
}

func sharePath(a, b policy.RouteRule) bool {
	return slices.ContainsFunc(pathsOf(a), func(p policy.Path) bool { return slices.ContainsFunc(pathsOf(b), p.Intersects) })
}

// covers reports whether a rule matches every request of another rule. It misses the cases that need several paths to cover one.
func covers(wide, narrow policy.RouteRule) bool {
	for _, p := range pathsOf(narrow) {
		if !slices.ContainsFunc(pathsOf(wide), func(w policy.Path) bool {
			return w == p || (w.Kind == policy.Rest || p.Kind == policy.Exact) && w.Matches(p.Pattern)
		}) {
			return false
		}
	}
	return (len(wide.Methods) == 0 || len(narrow.Methods) > 0 && hasAll(wide.Methods, narrow.Methods)) &&
		hasAll(narrow.Headers, wide.Headers) && hasAll(narrow.Query, wide.Query)
}

func hasAll[T any](list, wanted []T) bool {
	return !slices.ContainsFunc(wanted, func(w T) bool {
		return !slices.ContainsFunc(list, func(v T) bool { return reflect.DeepEqual(v, w) })
	})
}

// served returns the share of a rule's requests that go to a ready instance or to an external service, or that have moved.
func (f finder) served(rule int) (share float64) {
	for _, b := range f.route.Rules[rule].Backends {
		if _, external := f.ix.External(b.Service); b.Weight > 0 && (external || f.isReady(b) || f.moves(f.route.Rules[rule], b)) {
			share += f.route.Share(rule, b)
		}
	}
	return share
}
