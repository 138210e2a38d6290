package compile

import (
	"net/netip"
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// destinations translates the destinations of a caller. The zero caller stands for the workloads that have accepted no further
// addresses themselves.
func (c *compiler) destinations(caller spec.Ref, reached []policy.Destination, otherNames [][]string) []xds.Destination {
	if len(reached) == 0 {
		return nil
	}
	out := make([]xds.Destination, 0, len(reached))
	for i := range reached {
		d := &reached[i]
		to := xds.Destination{
			Service: d.Service.String(), Port: d.Port.Name, ID: d.ID, Protocol: xds.Protocol(d.Port.Protocol),
			Host: d.Hosts[0], PortNumber: d.Port.Number, Upgrades: upgrades(d.Port), ServerFirst: d.Port.ServerFirst,
			BesideTCP: d.BesideTCP, Ungranted: d.Ungranted, PerConnection: d.Port.PerConnection, Affinity: xds.Affinity(d.Port.Affinity), Limits: xds.Limits(d.Port.Limits),
			Forwarded: d.Port.PerConnection && c.ix.RoutesByAddress(), Temporary: d.Temporary,
			Routes: serviceRoutes(c.ix.TrustDomain(), d.Port.Name, d.Routes),
		}
		if d.ID != "" {
			accepted := c.ix.AcceptedAddresses(caller, d.Service)
			to.Further, to.Floating = len(accepted) > 0, slices.ContainsFunc(accepted, netip.Prefix.IsSingleIP)
		}
		if d.ServiceHost != "" { // the port has no other name of its own
			to.ServiceNames = append([]string{d.ServiceHost}, otherNames[i]...)
		} else if names := slices.Concat(d.Hosts[1:], otherNames[i]); len(names) > 0 {
			to.Aliases = names
		}
		for _, m := range d.Members {
			to.IDs = append(to.IDs, policy.ID(c.ix.TrustDomain(), m))
		}
		out = append(out, to)
	}
	return out
}

// tcpCalls returns the workload's outbound TCP calls that a grant allows. Calls without a grant get no
// listener, so the application's connection is refused immediately.
func (c *compiler) tcpCalls() []xds.TCPCall {
	var out []xds.TCPCall
	for _, call := range c.ix.Calls(c.w.Ref) {
		out = append(out, xds.TCPCall{LocalPort: call.LocalPort, Service: call.Service.String(), Port: call.Port})
	}
	return out
}

// egress returns the external services that an enforced grant allows the workload to call. The workload's own
// proxy authorizes these calls.
func (c *compiler) egress(reached []policy.External) []xds.Egress {
	if len(reached) == 0 {
		return nil
	}
	proposed := map[spec.Ref]policy.External{}
	if c.proposed != nil {
		for _, e := range c.proposed.ShadowExternals(c.w.Ref) {
			proposed[e.Service] = e
		}
	}
	out := make([]xds.Egress, 0, len(reached))
	for _, e := range reached {
		to := egressOf(&e)
		to.Rules, to.Blocks = c.own(e.Rules), c.blocks(e.Blocks)
		to.TerminateTLS = !e.ExplicitOnly && c.ix.TerminatesTLS(c.w.Ref, e.Service)
		to.Credential, to.ClientCertificate, to.Gateway = c.credential(e), c.clientCertificate(e), c.gatewayRoute(&e)
		if to.Protocol.IsHTTP() && (c.proposed != nil || e.ShadowRules != nil) {
			would := e
			if c.proposed != nil {
				would = proposed[e.Service] // even if the proposal changes the protocol, calls still use the current protocol
			}
			to.Shadow = shadow(to.Rules, supportedBy(to.Protocol, c.own(withShadow(would.Rules, would.ShadowRules))))
		}
		out = append(out, to)
	}
	return out
}

// supportedBy removes the proposed rules for WebSockets if the current protocol of an external service has no upgrades.
func supportedBy(protocol xds.Protocol, proposed []xds.Rule) []xds.Rule {
	return slices.DeleteFunc(proposed, func(r xds.Rule) bool { return r.Upgrades != nil && protocol != xds.HTTP })
}

// egressOf translates an external service, except for its rules, Blocks, credential and gateway.
func egressOf(e *policy.External) xds.Egress {
	to := xds.Egress{
		Service: e.Service.String(), Hosts: e.Hosts, Addresses: prefixes(e.Addresses), AllowedAddresses: prefixes(e.AllowedAddresses),
		Port: e.Port, PortRanges: e.PortRanges, Protocol: xds.Protocol(e.Protocol), ServerFirst: e.ServerFirst, CA: e.CA, Plaintext: e.Plaintext, Passthrough: e.Passthrough,
		ExplicitOnly: e.ExplicitOnly, EncodedSlashes: e.EncodedSlashes, ProtectedHeaders: e.ProtectedHeaders, Limits: xds.Limits(e.Limits),
	}
	if len(e.Ports) > 1 {
		to.Ports = e.Ports
	}
	if e.ConnectionGrant != (spec.Ref{}) {
		to.ConnectionGrant = e.ConnectionGrant.String()
	}
	return to
}

// ungrantedEgress returns the external services that the workload's proxy recognizes only in order to deny them.
func (c *compiler) ungrantedEgress(reached []policy.External) []xds.Egress {
	var out []xds.Egress
	for _, e := range c.ix.UngrantedExternals(c.w.Ref, reached) {
		out = append(out, egressOf(&e))
	}
	return out
}

// The own method compiles the rules for an external service. In the result, the only caller is the workload
// that is being compiled.
func (c *compiler) own(list []policy.Rule) []xds.Rule {
	rules := c.rules(list)
	for i := range rules {
		rules[i].Callers = xds.Callers{IDs: []string{c.w.ID}}
	}
	return rules
}
