package xds

import (
	"slices"

	"github.com/ztmesh/ztmesh/identity/names"
)

// entrances checks a port's gateways, and the rules and Blocks of its tunnels.
func (v *validation) entrances(in *Inbound) {
	v.distinct(len(in.Entrances), func(i int) string { return in.Entrances[i].Gateway })
	for _, e := range in.Entrances {
		v.checkText(isRef(e.Gateway), "gateway %q must have the form namespace/name", e.Gateway)
		v.checkText(len(e.IDs) > 0, "gateway %s: at least one identity is required", e.Gateway)
		for _, id := range e.IDs {
			v.checkText(v.isKnownID(id), "gateway %s: %q is not in a known trust domain", e.Gateway, id)
		}
		for _, h := range slices.Concat(e.Hosts, e.IdleHosts) {
			v.checkText(names.Host(h), "gateway %s: host %q is not a valid DNS name", e.Gateway, h)
		}
		v.checkText(e.LoginProvider == "" || v.providerNames[e.LoginProvider], "gateway %s: provider %q is not configured", e.Gateway, e.LoginProvider)
	}
	v.check(in.Protocol == TCP || len(in.TunnelRules)+len(in.TunnelBlocks) == 0, "only a TCP port supports tunnels")
	v.tunnelRules(in.TunnelRules, in)
	v.distinct(len(in.TunnelBlocks), func(i int) string { return in.TunnelBlocks[i].Name })
	for i := range in.TunnelBlocks {
		v.block(&in.TunnelBlocks[i], HTTP) // a tunnel has a user, like an HTTP request
	}
}

func (v *validation) tunnelRules(rules []Rule, in *Inbound) {
	for i := range rules {
		r := &rules[i]
		v.rule(r)
		v.checkText(len(in.gatewayRules(rules[i:i+1])) > 0, "grant %s: a rule for tunnels must name one of the port's gateways", r.Grant)
		v.checkText(r.Methods == nil && r.Paths == nil && r.Upgrades == nil && r.Except == nil && r.Headers == nil && r.CEL == "" && !r.Preflight,
			"grant %s: a tunnel does not support methods, paths, upgrades, headers or cel", r.Grant)
	}
}
