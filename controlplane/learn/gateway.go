package learn

import (
	"slices"
	"strings"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/controlplane/traffic"
)

// Approvals are temporary, so a Judge evaluates a request against the grant with onRequest instead of its approved copy.
// The approval is then an assumption, like a condition that was not recorded.
const aboutApproval = "whether its access was approved"

// approved reports whether the record of r may name an approved copy, which usually has left the spec since.
func (j *Judge) approved(r traffic.Request) bool {
	d := j.grants[r.Grant]
	return r.Grant != (spec.Ref{}) && (d == nil || d.IsApproval())
}

// publicHost returns the gateway of a request that arrived through a route, or false if its Host is not a public host.
func (j *Judge) publicHost(r *traffic.Request) (gateway spec.Ref, ok bool) {
	gateway, ok = j.ix.GatewayCaller(r.Caller)
	return gateway, ok && !r.TCP && r.Host != "" && !strings.Contains(r.Host, spec.HostSuffix)
}

// unrouted reports whether the gateway of a request no longer serves the request's public host.
func (j *Judge) unrouted(r *traffic.Request) bool {
	gateway, public := j.publicHost(r)
	return public && !j.ix.ServesHost(gateway, r.Host)
}

// rulesWithGateways returns all rules of a port that has Entrances, sorted by grant.
func (j *Judge) rulesWithGateways(at spec.Ref, p *policy.InboundPort) []policy.Rule {
	if j.entered[p] == nil {
		rules := slices.Concat(p.Rules, p.TunnelRules, j.ix.RequestableRules(at, p.Name))
		slices.SortStableFunc(rules, func(a, b policy.Rule) int { return a.Grant.Compare(b.Grant) })
		j.entered[p] = rules
	}
	return j.entered[p]
}

// targetInbound returns the policy that a gateway enforces for an external service, or nil if it does not reach the service.
func targetInbound(ix *policy.Index, gateway, service spec.Ref) *policy.Inbound {
	t, ok := ix.Target(gateway, service)
	if !ok {
		return nil
	}
	return &policy.Inbound{Providers: t.Providers, Ports: []policy.InboundPort{t.Access}}
}

// guardedPort is like port, but also returns the policy that the gateway of a request enforces for an external service.
func (j *Judge) guardedPort(at spec.Ref, r *traffic.Request) (*policy.Inbound, *policy.InboundPort) {
	gateway, entered := j.ix.GatewayCaller(r.Caller)
	if _, external := j.ix.External(at); !entered || !external {
		return j.port(at, r.Port)
	}
	key := [2]spec.Ref{gateway, at}
	in, known := j.targets[key]
	if !known {
		in = targetInbound(j.ix, gateway, at)
		j.targets[key] = in
	}
	if in == nil {
		return nil, nil
	}
	return in, &in.Ports[0]
}

// skipGateway reports whether an ungranted request arrived through a gateway, and notes that it gets no grant. Anyone
// can send such a request, so it says nothing about who needs access.
func (l *Learner) skipGateway(r traffic.Request) bool {
	gateway, ok := l.judge.ix.GatewayCaller(r.Caller)
	if ok {
		l.entering[spec.Ref{Namespace: r.Service.Namespace, Name: gateway.Name + "-to-" + r.Service.Name}] = true
	}
	return ok
}

const whyNoGatewayGrant = "anyone can send requests to a gateway, so they do not show who needs access; " +
	"write a grant with from.gateways, or run \"ztctl explain\" with a decision ID to get one for that user"

// keepsGatewayAccess reports whether a change leaves a port's tunnels, logins and public hosts as they are. Shadow policies
// cover none of these.
func keepsGatewayAccess(was, is policy.InboundPort) bool {
	changed := func(old policy.Entrance) bool {
		e, stays := find(is.Entrances, func(e policy.Entrance) bool { return e.Gateway == old.Gateway && e.Connects })
		keepsHosts := hasAll(e.Hosts, old.Hosts) && hasAll(slices.Concat(e.Hosts, e.IdleHosts), old.IdleHosts) &&
			hasAll(e.AnyPathHosts, old.AnyPathHosts) && hasAll(e.PlainHosts, old.PlainHosts) && hasAll(e.AnyPathPlainHosts, old.AnyPathPlainHosts)
		return old.Connects && stays && (e.LoginProvider != old.LoginProvider || !keepsHosts)
	}
	return hasAll(is.TunnelRules, was.TunnelRules) && hasAll(was.TunnelBlocks, is.TunnelBlocks) && !slices.ContainsFunc(was.Entrances, changed)
}
