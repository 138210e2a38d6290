package compile

import (
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// Blocks returns the Blocks of the calls that a workload receives or forwards, without compiling the rest. If instances is
// not nil, the result includes the blocked addresses that RefusePlaintext adds.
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

// CallBlocks is like Blocks for a workload's calls to external services, and for the tunnels of a network gateway.
func CallBlocks(ix *policy.Index, ref spec.Ref) xds.BlockSet {
	w, ok := ix.Workload(ref)
	if !ok {
		return nil
	}
	c := &compiler{ix: ix, trust: ix.Trust()}
	if ix.NetworkOfGateway(ref) != nil {
		return xds.RelayBlocks(c.relayBlocks(ref))
	}
	out := &xds.Config{TrustDomain: ix.TrustDomain(), Aliases: c.trust.Aliases, ID: w.ID}
	for _, e := range ix.Externals(ref) {
		out.Egress = append(out.Egress, xds.Egress{Service: e.Service.String(), Blocks: c.blocks(e.Blocks)})
	}
	return out.BlockSet()
}

// relayBlocks returns a Block for the callers that AddRelayCallers omits, or for everyone if the gateway itself is blocked.
func (c *compiler) relayBlocks(gateway spec.Ref) []xds.Block {
	if by, blocked := c.ix.BlockOf(gateway, time.Time{}); blocked {
		return []xds.Block{{Name: by.String()}}
	}
	var omitted []spec.Ref
	c.ix.WorkloadsAndGateways(func(w *policy.Workload) bool {
		if _, blocked := c.ix.Blocked(w.Ref); blocked {
			omitted = append(omitted, w.Ref)
		}
		return true
	})
	if omitted == nil {
		return nil
	}
	return []xds.Block{{Callers: new(c.callers(policy.Callers{Workloads: omitted}))}}
}
