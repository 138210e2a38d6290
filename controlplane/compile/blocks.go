package compile

import (
	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// Blocks returns the BlockSet of a workload's configuration without compiling the rest. If instances is not nil, the
// result includes the blocked addresses that RefusePlaintext adds.
func Blocks(ix *policy.Index, ref spec.Ref, instances func() []policy.Instance) xds.BlockSet {
	enforced := ix.Inbound(ref)
	if enforced == nil {
		return nil
	}
	c := &compiler{ix: ix, trust: ix.Trust()}
	port := func(name string, p *policy.InboundPort) xds.Inbound {
		return xds.Inbound{Name: name, Blocks: c.blocks(p.Blocks), TunnelBlocks: c.blocks(p.TunnelBlocks), Plaintext: plaintext(p.Plaintext)}
	}
	ingress, egress := &xds.GatewayIngress{}, &xds.GatewayEgress{}
	out := &xds.Config{Gateway: &xds.Gateway{Ingress: ingress, Egress: egress}}
	for i := range enforced.Ports {
		out.Inbound = append(out.Inbound, port(enforced.Ports[i].Name, &enforced.Ports[i]))
	}
	if enforced.Ingress != nil {
		for _, t := range enforced.Ingress.Targets {
			ingress.Targets = append(ingress.Targets, xds.Target{Access: port(xds.TargetPort(t.Service.String()), &t.Access)})
		}
	}
	if enforced.Forwarding != nil {
		for _, s := range enforced.Forwarding.Services {
			egress.Services = append(egress.Services, xds.ForwardedService{Egress: xds.Egress{Service: s.Service.String(), Blocks: c.blocks(s.Blocks)}})
		}
	}
	if instances != nil {
		RefusePlaintext(out, ix, ref, instances)
	}
	return out.BlockSet()
}
