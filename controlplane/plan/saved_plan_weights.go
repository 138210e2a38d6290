package plan

import (
	"slices"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// A release pipeline changes weights every few minutes, which must not invalidate every saved plan in the mesh.

// Digests holds the counterparts of Saved.Base and Saved.Result for a spec without its irrelevant weights.
type Digests struct {
	Base   string `json:"base"`
	Result string `json:"result"`
}

// withoutWeights returns the change on a stored spec without the weights that cannot matter to it. The second result is false
// if no route has such weights.
//
// The weights of a route matter if the apply overwrites or removes the route. In an EdgeRoute, it also matters which services
// receive any requests at all, because that determines the public URLs in a plan.
func (c Change) withoutWeights() (_ Change, found bool) {
	namespaces, written := c.Namespaces(), byKey(c.Written)
	c.Stored = slices.Clone(c.Stored)
	for i, d := range c.Stored {
		if d.GetEdgeRoute() == nil && d.GetServiceRoute() == nil || written[d.Key()] != nil || !c.Merge && namespaces[d.Key().Namespace] {
			continue
		}
		d = &spec.Document{Document: proto.CloneOf(d.Document)}
		for _, rule := range d.GetServiceRoute().GetRules() {
			for _, b := range rule.GetTo() {
				b.Weight = nil
			}
		}
		for _, rule := range d.GetEdgeRoute().GetRules() {
			keepOnlyIdle(rule.GetTo())
		}
		c.Stored[i], found = d, true
	}
	return c, found
}

// keepOnlyIdle removes the weights of the backends whose port receives requests in any of its subsets.
func keepOnlyIdle(backends []*ztv1.RouteBackend) {
	for _, b := range backends {
		if slices.ContainsFunc(backends, func(o *ztv1.RouteBackend) bool {
			return o.GetService() == b.GetService() && o.GetPort() == b.GetPort() && spec.BackendWeight(o) > 0
		}) {
			b.Weight = nil
		}
	}
}
