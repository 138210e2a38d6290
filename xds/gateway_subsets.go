package xds

import (
	"maps"
	"slices"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
)

// This file builds the clusters and the splits for the backends of a gateway that have only some of a service's instances.

// subsetParts returns a part for each such backend, even if its weight is 0, so that changing a weight changes no cluster. The
// first parameter is the Config of the gateway's routes.
func subsetParts(routes *Config, common Config) (all []part) {
	backends := map[string]Backend{}
	for _, s := range routes.Ingress().Sites {
		for i := range s.Rules {
			for _, to := range slices.Concat(s.Rules[i].Backends, s.Rules[i].Idle) {
				if to.Subset != "" || to.Without != "" {
					backends[to.Cluster()] = to
				}
			}
		}
	}
	for _, name := range slices.Sorted(maps.Keys(backends)) {
		to, one := backends[name], common
		d := routes.destination(ClusterName(to.Service, to.Port))
		if d == nil || !d.Protocol.IsHTTP() {
			continue
		}
		one.Destinations = []Destination{*d}
		one.Destinations[0].Subset = to.Subset
		all = append(all, part{name, &one, func(b *builder) {
			d := &b.c.Destinations[0]
			c := b.gatewayAccessCluster(d)
			b.allowTunnels(c, d)
			c.Name = name
			b.add(name, c)
		}})
	}
	return all
}

// sessionDestination returns the destination of a rule that splits the sessions of one port among subsets, or nil for any other
// rule. Caller affinity does not count, because the caller is the gateway.
func (b *builder) sessionDestination(rule *SiteRule) *Destination {
	first := rule.Backends[0]
	listed := slices.Concat(rule.Backends, rule.Idle)
	if !slices.ContainsFunc(listed, func(to Backend) bool { return to.Subset != "" }) ||
		slices.ContainsFunc(listed, func(to Backend) bool { return to.Service != first.Service || to.Port != first.Port }) {
		return nil
	}
	if d := b.c.destination(ClusterName(first.Service, first.Port)); d != nil && d.Affinity.Cookie+d.Affinity.Header != "" {
		return d
	}
	return nil
}

// splitSessions is like ruleActions for a rule that has a sessionDestination.
func (b *builder) splitSessions(rule *SiteRule, d *Destination, filters []*corev3.TypedExtensionConfig) (out []*routev3.Route) {
	var shares []share
	for _, to := range sortedBy(slices.Concat(rule.Backends, rule.Idle), compareBackends) {
		shares = append(shares, share{to, to.Cluster()})
	}
	first := rule.Backends[0]
	for _, r := range b.backendRoutes(rule, first, filters) {
		b.admit(r, first.Service, first.Port, first.Anonymous)
		out = append(out, split(r, d, shares, rule.splitTotal())...)
	}
	return out
}
