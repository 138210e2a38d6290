package gatewayapi

import (
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// skippedRoutes returns a false condition if public requests skip the route of a Service, and the parent belongs to either
// route. Otherwise, it returns none.
func (p *Parent) skippedRoutes(ix *policy.Index) []metav1.Condition {
	var all []policy.SkippedRoute
	for _, d := range p.documents {
		all = append(all, ix.SkippedRoutes(spec.Key{Kind: spec.KindEdgeRoute, Namespace: d.Namespace, Name: d.Name})...)
	}
	for _, c := range p.callees {
		all = append(all, slices.DeleteFunc(ix.SkippedRoutes(spec.Key{Kind: spec.KindService, Namespace: c.Namespace, Name: c.Name}), func(s policy.SkippedRoute) bool {
			route, _ := routeOfRule(&ztv1.RouteRule{Name: s.Rule}, s.Service.Namespace)
			return route != p.route || s.Service.Name != p.Key.Name || s.Port != c.port
		})...)
	}
	if len(all) == 0 {
		return nil
	}
	return []metav1.Condition{condition("ztmesh.dev/ServiceRouteFollowed", faultf("SkippedByGateway", "%s: %s. %s", all[0].Code, all[0].Message, all[0].Hint))}
}
