package compile

import (
	"fmt"
	"net/netip"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/ztmesh/ztmesh/controlplane/policy"
	"github.com/ztmesh/ztmesh/controlplane/spec"
	"github.com/ztmesh/ztmesh/xds"
)

// inbound adds the policy for the workload's incoming calls to out.
func (c *compiler) inbound(out *xds.Config, enforced *policy.Inbound) {
	proposed := enforced
	if c.proposed != nil {
		if proposed = c.proposed.Inbound(c.w.Ref); proposed == nil {
			proposed = &policy.Inbound{}
		}
	}
	out.Inbound = make([]xds.Inbound, len(enforced.Ports))
	for i := range enforced.Ports {
		c.port(&out.Inbound[i], &enforced.Ports[i], proposed)
	}
	slices.SortFunc(out.Inbound, func(a, b xds.Inbound) int { return strings.Compare(a.Name, b.Name) })
	out.Providers, out.StripHeaders = providers(enforced.Providers, proposed.Providers), enforced.StripHeaders
	if a := enforced.Authorizer; a != nil {
		out.Authorizer = &xds.Authorizer{Target: a.Target, Timeout: a.Timeout, MaxBodyBytes: a.MaxBodyBytes, Headers: a.Headers}
	}
}

func (c *compiler) port(in *xds.Inbound, p *policy.InboundPort, proposed *policy.Inbound) {
	*in = xds.Inbound{
		Name: p.Name, Port: p.Number, Target: p.Target, Protocol: xds.Protocol(p.Protocol),
		Hosts: p.Hosts, ProtectedHeaders: p.ProtectedHeaders,
		Rules:       c.rules(p.Rules),
		Blocks:      c.blocks(p.Blocks),
		Plaintext:   plaintext(p.Plaintext),
		ServerFirst: p.ServerFirst, EncodedSlashes: p.EncodedSlashes, Upgrades: upgrades(&p.Port), HealthPath: p.HealthPath,
		ListedHosts: p.ListedHosts, FixedTarget: p.FixedTarget, PerConnection: p.PerConnection, Limits: xds.Limits(p.Limits),
		Entrances: c.gatewayAccesses(p.Entrances), TunnelRules: c.rules(p.TunnelRules), TunnelBlocks: c.blocks(p.TunnelBlocks), Continuous: p.Continuous,
		TunnelProviders: p.TunnelProviders, RefusesSlashes: p.RefusesSlashes && p.Entrances != nil,
		OAuth2ProxyHeaders: p.OAuth2ProxyHeaders, OAuth2ProxyProvider: p.OAuth2ProxyProvider, GRPC: p.GRPC,
	}
	in.Gate, in.GateSet = c.portGate(p)
	for i := 0; p.ServerFirst && i < len(in.Rules); i++ {
		in.Rules[i].Until = time.Time{} // the handshake cannot check the time, so the servers remove the rule when it expires
	}
	if in.Protocol.IsHTTP() && (c.proposed != nil || p.ShadowRules != nil) {
		in.Shadow = shadow(in.Rules, c.shadowRules(p, proposed))
	}
}

// shadowRules returns the rules that a port would have if all proposed spec changes and shadow-mode grants
// were enforced. It returns nil if a proposed change removes the port or changes its protocol.
// Shadow rules neither open the gate nor create a route, so they never see a caller without an enforced grant for the port.
func (c *compiler) shadowRules(p *policy.InboundPort, proposed *policy.Inbound) []xds.Rule {
	i := slices.IndexFunc(proposed.Ports, func(o policy.InboundPort) bool { return o.Name == p.Name && o.Protocol == p.Protocol })
	if i < 0 {
		return nil
	}
	rules := c.rules(withGatewayAccess(withShadow(proposed.Ports[i].Rules, proposed.Ports[i].ShadowRules), p.Entrances))
	out := rules[:0]
	for _, r := range rules {
		// A proposed spec change may allow a caller from a trust domain that the mesh does not accept yet, or
		// an upgrade that the port does not support yet. Leave such callers and upgrades out of the shadow
		// rules, because the proxy rejects those calls before it evaluates any rule.
		r.Callers.IDs = slices.DeleteFunc(r.Callers.IDs, func(id string) bool { return !c.verifies(id) })
		nobody := len(r.Callers.IDs) == 0 && len(r.Callers.Prefixes) == 0 && !r.Callers.Any
		if !nobody && (r.Upgrades == nil || p.WebSocket) {
			out = append(out, r)
		}
	}
	return out
}

// withShadow returns the rules that would apply if shadow grants were enforced.
func withShadow(rules, shadow []policy.Rule) []policy.Rule {
	if shadow != nil {
		return shadow
	}
	return rules
}

// verifies reports whether the proxies accept certificates from the trust domain of id.
func (c *compiler) verifies(id string) bool {
	of := func(domain string) bool { return strings.HasPrefix(id, "spiffe://"+domain+"/") }
	return of(c.ix.TrustDomain()) || slices.ContainsFunc(c.trust.Aliases, of) || slices.ContainsFunc(c.trust.Federated, of)
}

// shadow returns a shadow policy with the given rules, or nil if they equal the enforced rules.
func shadow(enforced, rules []xds.Rule) *xds.Shadow {
	if len(enforced) == len(rules) && (len(rules) == 0 || reflect.DeepEqual(enforced, rules)) {
		return nil
	}
	return &xds.Shadow{Rules: rules}
}

func gate(ref spec.Ref, port string, callers []string) []xds.GateEntry {
	if len(callers) == 0 {
		return nil
	}
	keys := xds.GateKeys(ref.String(), port, callers)
	entries := make([]xds.GateEntry, len(callers))
	for i, id := range callers {
		entries[i] = xds.GateEntry{ID: id, Key: keys[i]}
	}
	return entries
}

// webSocket is the only supported upgrade protocol.
const webSocket = "websocket"

func upgrades(p *policy.Port) []string {
	if p.WebSocket {
		return []string{webSocket}
	}
	return nil
}

func plaintext(list []policy.Plaintext) []xds.Plaintext {
	var out []xds.Plaintext
	for _, p := range list {
		out = append(out, xds.Plaintext{Exception: p.Exception.String(), CIDRs: prefixes(p.CIDRs), Until: p.Until})
	}
	return out
}

// RefusePlaintext adds to a workload's configuration the source addresses whose plaintext calls are denied.
// These addresses belong to instances that are blocked or have interception enabled. It also adds the
// addresses of proxyless callers, whose TLS connections must not reach the application. The Workload function
// cannot add the addresses itself, because it has no information about instances.
func RefusePlaintext(c *xds.Config, ix *policy.Index, ref spec.Ref, instances func() []policy.Instance) {
	for i := range c.Inbound {
		in := &c.Inbound[i]
		if len(in.Plaintext) == 0 {
			continue
		}
		in.Refusals, in.Proxyless = nil, prefixes(ix.ProxylessCallers(ref, in.Name, instances()))
		for _, r := range ix.PlaintextRefusals(ref, in.Name, slices.Values(instances())) {
			refusal := xds.Refusal{}
			if r.Block != (spec.Ref{}) {
				refusal.Block = r.Block.String()
			}
			for _, a := range r.Addresses {
				refusal.Addresses = append(refusal.Addresses, netip.PrefixFrom(a, a.BitLen()).String())
			}
			for _, a := range r.Tolerated {
				refusal.Tolerated = append(refusal.Tolerated, netip.PrefixFrom(a, a.BitLen()).String())
			}
			in.Refusals = append(in.Refusals, refusal)
		}
	}
}

// maxFurtherAddresses keeps the list of a workload's further addresses within the limits of Envoy's CEL parser.
const maxFurtherAddresses = 1000

// AddFurtherAddresses completes the result of RefusePlaintext with the further addresses of the workload's instances. A
// tolerated caller may call such an address without TLS while its proxy may pass the call through:
//
//   - The address does not apply to the caller.
//   - The address is in the joining list, which may also have the own addresses of instances.
//   - The port is open to all, so the address may have just moved from a host that has not joined.
func AddFurtherAddresses(c *xds.Config, ix *policy.Index, ref spec.Ref, instances func() []policy.Instance, addresses, joining []netip.Addr) {
	addresses = slices.Concat(joining, addresses)
	addresses = addresses[:min(len(addresses), maxFurtherAddresses)]
	var callersAt map[netip.Addr][]spec.Ref
	for i := range c.Inbound {
		in := &c.Inbound[i]
		n := slices.IndexFunc(in.Refusals, func(r xds.Refusal) bool { return len(r.Tolerated) > 0 })
		if n < 0 {
			continue
		}
		if callersAt == nil && len(addresses) > 0 {
			callersAt = ix.InterceptedAt(ref, instances())
		}
		unsettled := map[netip.Addr]bool{}
		for _, a := range addresses {
			unsettled[a] = slices.Contains(joining, a) || ix.OpenToAll(ref, in.Name, a)
		}
		byCallers := map[string][]string{}
		split := splitRefusal(in.Refusals[n], func(source netip.Addr) []string {
			callers := callersAt[source]
			key := fmt.Sprint(callers)
			if _, known := byCallers[key]; !known {
				byCallers[key] = nil
				for _, a := range addresses {
					if unsettled[a] || !slices.ContainsFunc(callers, func(caller spec.Ref) bool { return ix.AddressApplies(caller, ref, a) }) {
						byCallers[key] = append(byCallers[key], netip.PrefixFrom(a, a.BitLen()).String())
					}
				}
			}
			return byCallers[key]
		})
		in.Refusals = slices.Replace(in.Refusals, n, n+1, split...)
	}
}

// splitRefusal returns one Refusal for each distinct list of addresses at which the sources in r.Tolerated are tolerated.
// The first result also has the sources that are tolerated nowhere.
func splitRefusal(r xds.Refusal, toleratedAt func(source netip.Addr) []string) []xds.Refusal {
	out, moved := []xds.Refusal{{}}, map[string]bool{}
	for _, source := range r.Tolerated {
		at := toleratedAt(netip.MustParsePrefix(source).Addr())
		if at == nil {
			continue
		}
		n := slices.IndexFunc(out, func(o xds.Refusal) bool { return o.ToleratedAt == nil || slices.Equal(o.ToleratedAt, at) })
		if n < 0 {
			n, out = len(out), append(out, xds.Refusal{})
		}
		if out[n].Tolerated, out[n].ToleratedAt = append(out[n].Tolerated, source), at; n > 0 {
			out[n].Addresses, moved[source] = append(out[n].Addresses, source), true
		}
	}
	out[0].Addresses = slices.DeleteFunc(r.Addresses, func(source string) bool { return moved[source] })
	return out
}

// providers returns the identity providers whose JWTs the proxies verify. The result includes providers that
// only a proposed spec change uses. Those providers are marked as not enforced, so an invalid JWT from them
// never causes a denial.
func providers(enforced, proposed []policy.Provider) []xds.Provider {
	list := slices.Clone(enforced)
	for _, p := range proposed {
		if !slices.ContainsFunc(enforced, func(o policy.Provider) bool { return o.Name == p.Name }) {
			p.Enforced = false
			list = append(list, p)
		}
	}
	var out []xds.Provider
	for _, p := range list {
		to := xds.Provider{
			Name: p.Name, Issuer: p.Issuer, Audiences: p.Audiences, ClientClaim: p.ClientClaim, InlineKeys: p.InlineKeys, KeysURI: p.KeysURI, CA: p.CA,
			ClockSkew: p.ClockSkew, Enforced: p.Enforced, KeepToken: p.KeepToken, SubjectClaim: p.SubjectClaim,
		}
		for _, h := range p.Headers {
			if h.Path != nil { // a header without a path is removed but never set
				to.Headers = append(to.Headers, xds.ClaimHeader{Header: h.Header, Path: h.Path})
			}
		}
		for _, h := range p.Lists {
			to.Lists = append(to.Lists, xds.ClaimHeader(h))
		}
		out = append(out, to)
	}
	slices.SortFunc(out, func(a, b xds.Provider) int { return strings.Compare(a.Name, b.Name) })
	return out
}

// minGateSet is the smallest number of workloads that a gate holds as a shared set. A proxy receives the same entries
// for either form.
const minGateSet = 32

// portGate returns the entries and the set of a port's gate. Only a Batch uses sets.
func (c *compiler) portGate(p *policy.InboundPort) (entries []xds.GateEntry, set []string) {
	var ids []string
	if c.batch == nil {
		ids = c.ix.Callers(p.Rules)
	} else {
		set, ids = c.ix.SplitCallers(p.Rules, minGateSet)
	}
	if p.Entrances != nil {
		for _, e := range p.Entrances {
			if e.Connects {
				ids = append(ids, c.gatewayIDs(e.Gateway)...)
			}
		}
		slices.Sort(ids)
		ids = slices.Compact(ids)
	}
	return gate(c.w.Ref, p.Name, ids), set
}
