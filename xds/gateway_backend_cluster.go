package xds

import (
	"maps"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// backendCluster builds the cluster through which a gateway reaches the only destination of a part.
func (b *builder) backendCluster() {
	d := &b.c.Destinations[0]
	c := b.gatewayAccessCluster(d)
	b.allowTunnels(c, d)
	b.add(d.Cluster(), c)
	if d.Protocol == TCP {
		b.addInstancesCluster(*d)
	}
}

// retryBudgets returns the RetryBudget of each port that a rule with retries leads to, by the result of ClusterName.
func (in *GatewayIngress) retryBudgets() map[string]uint32 {
	budgets := map[string]uint32{}
	for i := range in.Sites {
		for j := range in.Sites[i].Rules {
			if rule := &in.Sites[i].Rules[j]; rule.Retry != nil {
				for _, to := range slices.Concat(rule.Backends, rule.Idle) {
					name := ClusterName(to.Service, to.Port)
					budgets[name] = lowestBudget(budgets[name], rule.Retry)
				}
			}
		}
	}
	return budgets
}

// budgetedDestinations returns a gateway's destinations with their retry budgets.
func (in *GatewayIngress) budgetedDestinations(list []Destination) []Destination {
	if budgets := in.retryBudgets(); len(budgets) > 0 {
		list = slices.Clone(list)
		for i := range list {
			list[i].RetryBudget = budgets[ClusterName(list[i].Service, list[i].Port)]
		}
	}
	return list
}

// budgetedTargets returns the Targets with their retry budgets. The receiver may be nil.
func (in *GatewayIngress) budgetedTargets() []Target {
	if in == nil || len(in.Targets) == 0 {
		return nil
	}
	budgets, list := in.retryBudgets(), slices.Clone(in.Targets)
	for i := range list {
		list[i].retryBudget = budgets[ClusterName(list[i].Service, ExternalPort)]
	}
	return list
}

// destination returns the destination of a cluster in a canonical configuration, or nil if no grant allows calling it.
func (c *Config) destination(cluster string) *Destination {
	i, ok := slices.BinarySearchFunc(c.Destinations, cluster, func(d Destination, name string) int {
		return strings.Compare(d.Cluster(), name)
	})
	if !ok {
		return nil
	}
	return &c.Destinations[i]
}

// gatewayAccessCluster returns the cluster with which a gateway calls a destination.
func (b *builder) gatewayAccessCluster(d *Destination) *clusterv3.Cluster {
	c := b.destinationCluster(d)
	if !d.Protocol.IsHTTP() {
		b.carryTunnels(c, d)
		b.nameHealthChecks(c)
		return c
	}
	c.PerConnectionBufferLimitBytes = wrapperspb.UInt32(publicBufferLimit) // Envoy passes this much at once to a client's buffer
	b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) {
		if h := o.GetExplicitHttpConfig().GetHttp2ProtocolOptions(); h != nil { // a port with PerConnection may use HTTP/1.1
			// Every gateway gets the small window, because many of its clients are slow.
			setWindows(h, peerStreamWindow, trafficConnectionWindow)
			if b.host.OptimizesEdge { // most of the bytes are tokens, which shrink little and take both proxies long to code
				h.EnableHuffmanEncoding = wrapperspb.Bool(false)
			}
		}
	})
	tls := &tlsv3.UpstreamTlsContext{}
	if err := c.TransportSocket.GetTypedConfig().UnmarshalTo(tls); err != nil {
		b.errs = append(b.errs, err)
	}
	tls.Sni = EntranceServerName(d.Host)
	if b.serverName(d) != d.Host {
		tls.Sni = countingCaller + tls.Sni
	}
	c.TransportSocket = b.tlsSocket(tls)
	b.nameHealthChecks(c)
	return c
}

// EntranceServerName returns the SNI with which a gateway must connect to an HTTP port of the given host.
func EntranceServerName(host string) string { return gatewayAccessLabel + host }

// gatewayMarker returns the header that a gateway must add to every request that it forwards.
func (b *builder) gatewayMarker() *corev3.HeaderValueOption {
	return setHeader(gatewayAccessHeader, b.c.Workload)
}

// A backend that has only some of a service's instances needs its own cluster and splits.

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
	shares, first := rule.shares(Backend.Cluster), rule.Backends[0]
	for _, r := range b.backendRoutes(rule, first, filters) {
		b.admit(r, first.Service, first.Port, first.Anonymous)
		out = append(out, split(r, d, shares, rule.splitTotal())...)
	}
	return out
}
