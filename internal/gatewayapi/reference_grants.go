package gatewayapi

import (
	"cmp"
	"slices"

	gwv1 "sigs.k8s.io/gateway-api/apis/v1"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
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

// permits is like Permits, but assumes the consent of a namespace whose objects are unknown.
func (t *translator) permits(from, to spec.Key) bool {
	if Permits(t.ReferenceGrants, from, to) {
		return true
	}
	unknown := t.isUnknown(spec.Key{Kind: kindReferenceGrant, Namespace: to.Namespace})
	if unknown {
		t.assume(from, "a ReferenceGrant is assumed to permit the reference to %s", to)
	}
	return unknown
}

func notPermitted(from, to spec.Key) *fault {
	return faultf(gwv1.RouteReasonRefNotPermitted, "%s is in another namespace; ask its owners for a ReferenceGrant from the kind %s in namespace %s",
		to, from.Kind, from.Namespace)
}

// withoutRevoked returns a copy of a stored document without the references that are no longer permitted. An object
// therefore cannot keep its access to another namespace by becoming invalid.
func (t *translator) withoutRevoked(stored *spec.Document) *spec.Document {
	d, source := clone(stored), unitOf(stored).Source
	if s := d.GetCredential().GetSource().GetKubernetes(); s != nil {
		secret := spec.Key{Kind: kindSecret, Namespace: cmp.Or(s.GetNamespace(), source.Namespace), Name: s.GetSecret()}
		if !t.permits(source, secret) || !t.isListed(source.Namespace) || !t.isListed(secret.Namespace) {
			d.GetCredential().Source = nil
		}
	}
	for _, rule := range d.GetEdgeRoute().GetRules() {
		for i, b := range rule.GetTo() {
			if service, ok := kubernetesServiceOf(b); ok && !t.permits(source, spec.Key{Kind: kindService, Namespace: service.Namespace, Name: service.Name}) {
				rule.To[i] = &ztv1.RouteBackend{Status: statusInvalid, Weight: b.Weight}
			}
		}
		rule.To = mergeBackends(rule.GetTo())
	}
	return d
}
