package specgen

import (
	"github.com/ztmesh/ztmesh/controlplane/spec"
	ztv1 "github.com/ztmesh/ztmesh/proto/zt/v1alpha1"
)

// gateway returns the name of the only egress gateway in random specs.
func gateway() spec.Ref { return spec.Ref{Namespace: namespaces[0], Name: "out"} }

// addGateway adds the EdgeGateway, and notes the namespaces whose services may use it.
func (m *maker) addGateway() {
	g := &ztv1.EdgeGateway{Egress: &ztv1.GatewayEgress{}}
	switch {
	case m.oneIn(2):
		g.Egress.Namespaces = []string{"*"}
	case m.oneIn(2):
		g.Egress.Namespaces = m.some(namespaces)
	}
	if m.oneIn(3) {
		g.Egress.Port = 8443
	}
	if m.oneIn(4) {
		g.Egress.Destinations = []*ztv1.GatewayDestination{wideDestination()}
		g.AddressCidrs = []string{"10.0.0.0/8"}
		g.Attest = &ztv1.Attest{Aws: []*ztv1.AWSEvidence{{Accounts: []string{"999988887777"}}}}
	}
	m.gateway = g.Egress
	m.add(spec.KindEdgeGateway, gateway(), &ztv1.Document{Spec: &ztv1.Document_EdgeGateway{EdgeGateway: g}})
}

// via sometimes sends an external service of a namespace through the gateway, if the gateway admits the namespace.
func (m *maker) via(namespace string, e *ztv1.External) {
	if spec.GatewayAdmits(gateway(), m.gateway, namespace) && m.oneIn(2) {
		e.Via = gateway().String()
	}
}

// addUnservedRoute adds an EdgeRoute for a host that no listener matches. Such a route must have no effect.
func (m *maker) addUnservedRoute() {
	r := &ztv1.EdgeRoute{
		Gateways: []string{gateway().String()}, Hosts: []string{"www.corp.example"},
		Rules: []*ztv1.RouteRule{{To: []*ztv1.RouteBackend{{Service: m.pick(names)}}}},
	}
	m.add(spec.KindEdgeRoute, m.ref(names), &ztv1.Document{Spec: &ztv1.Document_EdgeRoute{EdgeRoute: r}})
}
