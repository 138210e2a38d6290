package gatewayapi

import (
	"slices"

	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
)

// Permits reports whether a Gateway API object may refer to a Secret or a Service.
func Permits(grants []*gwv1.ReferenceGrant, from, to spec.Key) bool {
	return from.Namespace == to.Namespace || slices.ContainsFunc(grants, func(g *gwv1.ReferenceGrant) bool {
		return g.Namespace == to.Namespace &&
			slices.Contains(g.Spec.From, gwv1.ReferenceGrantFrom{Group: gwv1.GroupName, Kind: gwv1.Kind(from.Kind), Namespace: gwv1.Namespace(from.Namespace)}) &&
			slices.ContainsFunc(g.Spec.To, func(t gwv1.ReferenceGrantTo) bool {
				return t.Group == "" && string(t.Kind) == to.Kind && (t.Name == nil || string(*t.Name) == to.Name)
			})
	})
}
