package compile

import (
	"slices"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// ingress translates the policy of a gateway's listeners, which may be nil. It leaves out everything that depends on the
// cluster's state: the certificates that are ready, and the ACME account.
func ingress(in *policy.Ingress) *xds.GatewayIngress {
	if in == nil {
		return nil
	}
	out := &xds.GatewayIngress{HTTPPort: in.HTTPPort, AllAddresses: in.AllAddresses, LoadBalancers: in.LoadBalancers, Boundaries: in.Boundaries}
	for _, p := range in.Ports {
		out.Ports = append(out.Ports, xds.PublicPort(p))
	}
	for _, c := range in.Certificates {
		out.Certificates = append(out.Certificates, xds.PublicCertificate{Name: c.Name(), Port: c.Port, Hosts: c.Hosts})
	}
	for _, s := range in.Served() {
		out.Sites = append(out.Sites, site(&s))
	}
	for _, t := range in.Tunnels {
		out.Tunnels = append(out.Tunnels, xds.Tunnel{Service: t.Service.String(), Port: t.Port, Anonymous: t.Anonymous})
	}
	if in.LoginProvider != "" {
		out.Login = &xds.GatewayLogin{Provider: in.LoginProvider, PublicHost: xds.PublicHost(in.LoginHost)}
		out.RevealPortNames = in.RevealPortNames
	}
	return out
}

func site(s *policy.Site) xds.Site {
	out := xds.Site{Route: s.Route.String(), RequestsPerMinute: s.RequestsPerMinute, CORS: (*xds.CORS)(s.CORS), APIHosts: s.APIHosts, Forwarded: s.Forwarded}
	for _, h := range s.Hosts {
		out.Hosts = append(out.Hosts, xds.PublicHost(h))
	}
	for i := range s.Rules {
		r := &s.Rules[i]
		rule := xds.SiteRule{
			Paths: paths(r.Paths), Methods: r.Methods, Headers: headers(r.Headers), Redirect: (*xds.Redirect)(r.Redirect),
			RequestHeaders: xds.HeaderChanges(r.RequestHeaders), ResponseHeaders: xds.HeaderChanges(r.ResponseHeaders),
			RequestsPerMinute: r.RequestsPerMinute, MaxBodyBytes: r.MaxBodyBytes,
			Query: headers(r.Query), Rewrite: (*xds.Rewrite)(r.Rewrite), Timeout: r.Timeout, Retry: (*xds.Retry)(r.Retry),
		}
		rule.Backends, rule.Idle, rule.Statuses = backends(r.Backends), backends(r.Idle), r.Statuses
		rule.Merged, rule.Challenge = mergedRule(r.Merged), r.Challenge
		out.Rules = append(out.Rules, rule)
	}
	for _, member := range s.Routes {
		r := site(&policy.Site{Route: member.Route, Rules: member.Rules, RequestsPerMinute: member.RequestsPerMinute, CORS: member.CORS})
		out.Routes = append(out.Routes, xds.SiteRoute{Route: r.Route, Rules: r.Rules, RequestsPerMinute: r.RequestsPerMinute, CORS: r.CORS})
	}
	return out
}

// mergedRule translates m, which may be nil.
func mergedRule(m *policy.MergedRule) *xds.MergedRule {
	if m == nil {
		return nil
	}
	out := &xds.MergedRule{Route: m.Route, Rule: m.Rule, Partial: m.Partial, WithinClean: m.WithinClean, Preflight: m.Preflight}
	if m.Within != nil {
		out.Within = &paths([]policy.Path{*m.Within})[0]
	}
	return out
}

func (c *compiler) gatewayAccesses(list []policy.Entrance) []xds.Entrance {
	var out []xds.Entrance
	for _, e := range list {
		out = append(out, xds.Entrance{
			Gateway: e.Gateway.String(), IDs: c.gatewayIDs(e.Gateway), Hosts: e.Hosts, IdleHosts: e.IdleHosts, LoginProvider: e.LoginProvider,
			AnyPathHosts: e.AnyPathHosts, Anonymous: e.Anonymous, PlainHosts: e.PlainHosts, AnyPathPlainHosts: e.AnyPathPlainHosts, Namespace: e.Namespace,
			Wildcards: e.Wildcards,
		})
	}
	return out
}

func (c *compiler) gatewayIDs(gateway spec.Ref) []string {
	return c.callers(policy.Callers{Gateways: []spec.Ref{gateway}}).IDs
}

// withGatewayAccess returns proposed rules without the gateways that are not yet Entrances of a port. Those gateways cannot
// connect, and a proposal must not change what the port accepts.
func withGatewayAccess(rules []policy.Rule, entrances []policy.Entrance) []policy.Rule {
	out := slices.Clone(rules)
	for i := range out {
		out[i].Callers.Gateways = slices.DeleteFunc(slices.Clone(out[i].Callers.Gateways), func(ref spec.Ref) bool {
			return !slices.ContainsFunc(entrances, func(e policy.Entrance) bool { return e.Gateway == ref })
		})
	}
	return out
}
