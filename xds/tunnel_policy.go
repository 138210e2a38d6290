package xds

import (
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	"google.golang.org/protobuf/proto"
)

// tunnelsPart returns the part for the ECDS resources of a port's tunnel chain. The common parameter holds the settings
// that all parts share.
//
// Config.Providers describes the workload's HTTP ports. A tunnel instead accepts the bearer tokens of exactly those
// providers that the grants for its own port name, so a grant for one port never changes what another port accepts.
func tunnelsPart(in *Inbound, common Config) part {
	common.Inbound, common.Providers = []Inbound{in.forTunnels()}, slices.Clone(common.Providers)
	for i := range common.Providers {
		p := &common.Providers[i]
		p.Enforced = slices.Contains(in.TunnelProviders, p.Name) ||
			slices.ContainsFunc(in.TunnelRules, func(r Rule) bool { return r.Users != nil && r.Users.Provider == p.Name })
		p.Headers, p.KeepToken = nil, false // the application receives no headers
	}
	return part{"tunnels " + in.Name, &common, func(b *builder) { b.tunnelPolicies(&b.c.Inbound[0]) }}
}

// forTunnels returns a copy of the port that has only the settings that tunnelPolicies reads.
func (in *Inbound) forTunnels() Inbound {
	_, gateways := in.splitGate()
	return Inbound{
		Name: in.Name, Protocol: in.Protocol, Gate: gateways, Entrances: in.Entrances,
		TunnelRules: in.TunnelRules, TunnelBlocks: in.TunnelBlocks, Shadow: in.Shadow,
	}
}

// tunnelPolicies builds the ECDS resources of a port's tunnel chain.
func (b *builder) tunnelPolicies(in *Inbound) {
	if !b.acceptsTunnels(in) {
		return
	}
	_, gateways := in.splitGate()
	b.addExtension(b.tunnelResource(GateName, in), gateFilter(b.gateMatcher(gateways)))
	b.addExtension(b.tunnelResource(TokensName, in), b.tunnelTokens(in))

	shadow := emptyChain()
	if in.Shadow != nil {
		n, m := b.tunnelMatcher(in, in.Shadow.Rules)
		shadow = b.policyChain(n, &httprbacv3.RBAC{ShadowMatcher: asMatcher(m), ShadowRulesStatPrefix: RBACStatPrefix})
	}
	b.addExtension(b.tunnelResource(ShadowName, in), shadow)

	n, m := b.tunnelMatcher(in, in.TunnelRules)
	b.addExtension(b.tunnelResource(PolicyName, in), b.policyChain(n, &httprbacv3.RBAC{Matcher: asMatcher(m), RulesStatPrefix: RBACStatPrefix}))
}

// tunnelTokens returns the filters that verify the user of a tunnel and apply the Blocks, in the same order as on an
// HTTP port. They first restore the method CONNECT, because Envoy logs the start of a tunnel only for that method.
func (b *builder) tunnelTokens(in *Inbound) proto.Message {
	if len(in.Entrances) == 0 {
		return b.denyAllChain()
	}
	blocks := &Inbound{Blocks: slices.Clone(in.TunnelBlocks)}
	for i := range blocks.Blocks {
		blocks.Blocks[i].Issuer = "" // the application receives no headers, so only verified tokens count
	}
	first := []*corev3.TypedExtensionConfig{b.filterConfig("connect", luaFilter(postToConnect))}
	if in.Shadow == nil && !slices.ContainsFunc(b.c.Providers, func(p Provider) bool { return p.Enforced }) {
		first = append(first, b.filterConfig("bearer", removeHeaders("authorization"))) // the port ignores bearer tokens
	}
	return filterChain(slices.Concat(
		first,
		chainedFilters(b.callerBlocks(blocks)),
		b.tokenFilters(in),
		chainedFilters(b.userBlocks(blocks)),
	)...)
}

// chainedFilters returns the filters in a result of filterChain or emptyChain.
func chainedFilters(chain proto.Message) []*corev3.TypedExtensionConfig {
	return chain.(*filterchainv3.FilterChainConfig).GetDefaultFilterChain().GetFilters()
}

// tunnelMatcher compiles the rules for tunnels into a matcher, and returns the matcher's inputs too.
func (b *builder) tunnelMatcher(in *Inbound, rules []Rule) (inputs, *onMatch) {
	n := inputsOf(rules)
	n.path = false
	return n, b.connectionMatcher(in.gatewayRules(rules))
}
