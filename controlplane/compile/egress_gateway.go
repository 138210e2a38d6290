package compile

import (
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// gatewayRoute returns the way to an external service's gateway, or nil if callers connect directly.
func (c *compiler) gatewayRoute(e *policy.External) *xds.GatewayRoute {
	if e.Via == (spec.Ref{}) {
		return nil
	}
	return &xds.GatewayRoute{Name: e.Via.String(), ID: policy.ID(c.ix.TrustDomain(), e.Via), Problem: e.ViaProblem}
}

// gateway returns the configuration of a gateway's roles, or nil for an ordinary workload.
func (c *compiler) gateway(enforced *policy.Inbound) *xds.Gateway {
	if n := c.ix.NetworkOfGateway(c.w.Ref); n != nil {
		return &xds.Gateway{Relay: &xds.Relay{Port: n.Gateway.Port}} // see AddRelayCallers
	}
	if enforced.Forwarding == nil && enforced.Ingress == nil && !c.ix.IsGateway(c.w.Ref) { // a derived gateway may have no role
		return nil
	}
	out := &xds.Gateway{Egress: c.forwarding(enforced.Forwarding), Ingress: ingress(enforced.Ingress)}
	if out.Ingress != nil {
		out.Ingress.Targets = c.targets(enforced.Ingress.Targets)
	}
	return out
}

// forwarding translates the policy of an egress gateway, which may be nil.
func (c *compiler) forwarding(f *policy.Forwarding) *xds.GatewayEgress {
	if f == nil {
		return nil
	}
	proposed := map[spec.Ref][]policy.Rule{}
	if c.proposed != nil {
		for _, s := range f.Services {
			proposed[s.Service] = c.proposed.ShadowRulesOf(s.Service)
		}
	}
	out := &xds.GatewayEgress{Port: f.Port}
	for i := range f.Services {
		s := &f.Services[i]
		to := xds.ForwardedService{
			Egress:      egressOf(&s.External),
			RequestGate: gate(c.w.Ref, policy.GatewayPort(s.Service, false), s.Requesters),
			TunnelGate:  gate(c.w.Ref, policy.GatewayPort(s.Service, true), s.Connectors),
		}
		to.Rules, to.Blocks = c.rules(s.Rules), c.blocks(s.Blocks)
		to.Credential, to.ClientCertificate = c.credential(s.External), c.clientCertificate(s.External)
		for j := range s.Excluded {
			to.Excluded = append(to.Excluded, egressOf(&s.Excluded[j]))
		}
		for _, r := range s.ConnectionRules {
			to.TunnelRules = append(to.TunnelRules, xds.Rule{Grant: r.Grant.String(), Callers: c.callers(r.Callers)})
		}
		if would, ok := proposed[s.Service]; to.Protocol.IsHTTP() && ok {
			to.Shadow = shadow(to.Rules, supportedBy(to.Protocol, c.rules(would)))
		} else if s.ShadowRules != nil {
			to.Shadow = shadow(to.Rules, c.rules(s.ShadowRules))
		}
		out.Services = append(out.Services, to)
	}
	return out
}
