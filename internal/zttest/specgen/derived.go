package specgen

import (
	"slices"
	"strings"

	"google.golang.org/protobuf/proto"

	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// withGatewayAPI returns a copy of a spec in which some gateways and routes are derived, and some grants select gateways with a
// wildcard. The derived routes may move to another namespace than their backends. A valid spec stays valid.
func (m *maker) withGatewayAPI(docs []*spec.Document) []*spec.Document {
	out := slices.Clone(docs)
	for i, old := range docs {
		if old.GetEdgeGateway() == nil && old.GetEdgeRoute() == nil && old.GetGrant().GetFrom().GetGateways() == nil || !m.rarely(3) {
			continue
		}
		d, problems := &spec.Document{Document: proto.CloneOf(old.Document)}, len(spec.Check(out, TrustDomain))
		m.derive(d)
		if out[i] = d; len(spec.Check(out, TrustDomain)) > problems {
			out[i] = old
		}
	}
	return out
}

func (m *maker) derive(d *spec.Document) {
	ref := d.Ref()
	switch g := d.GetGrant(); {
	case g != nil && g.OnRequest == nil:
		namespace, _, _ := strings.Cut(g.From.Gateways[0], "/")
		g.From.Gateways[0] = namespace + "/*"
	case d.GetEdgeGateway().GetListeners() != nil && d.GetEdgeGateway().GetLogin() == nil:
		d.Metadata.DerivedFrom = &ztv1.DerivedFrom{Kind: "Gateway", Namespace: ref.Namespace, Name: ref.Name}
	case d.GetEdgeRoute() != nil:
		d.Metadata.Namespace = m.pick(namespaces)
		d.Metadata.DerivedFrom = &ztv1.DerivedFrom{Kind: "HTTPRoute", Namespace: d.Metadata.Namespace, Name: ref.Name}
		for _, rule := range d.GetEdgeRoute().GetRules() {
			for _, b := range rule.To {
				if service, err := spec.ParseRef(b.Service, ref.Namespace); err == nil {
					b.Service = service.String()
				}
			}
		}
	}
}
