package xds

import (
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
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
			setWindows(h, gatewayStreamWindow, trafficConnectionWindow)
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
