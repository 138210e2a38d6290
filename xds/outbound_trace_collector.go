package xds

import (
	"fmt"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	codecv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/upstream_codec/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// notSampled is the trace context of every export. It stops a proxy in front of the collector from creating spans for
// the exports, which would cause further exports.
const notSampled = "00-00000000000000000000000000000001-0000000000000001-00"

// tracingClusters builds the clusters that carry spans to the collector.
func (b *builder) tracingClusters() {
	t := b.c.Tracing
	if t == nil {
		return
	}
	entry := staticCluster(TracingCluster) // has no endpoints, so it drops all spans
	if t.Cluster != "" {
		entry = b.sameAs(TracingCluster, t.Cluster)
		b.add(t.Cluster, b.collectorCluster(t))
	}
	entry.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.HttpFilters = []*hcmv3.HttpFilter{
			b.httpFilter("envoy.filters.http.lua", t.addressExports()),
			b.httpFilter("envoy.filters.http.upstream_codec", &codecv3.UpstreamCodec{}),
		}
	})
	b.add(TracingCluster, entry)
}

// addressExports returns an upstream filter that sets the host and the path of each export. The tracer could set them
// too, but the tracer is part of every listener. The filter is written in Lua, because Envoy's header mutations
// cannot change these headers.
func (t *Tracing) addressExports() *luav3.Lua {
	script := "function envoy_on_request(request)\n"
	for _, h := range [][2]string{{":authority", t.authority()}, {":path", t.Path}, {"traceparent", notSampled}} {
		if h[1] != "" {
			script += fmt.Sprintf("  request:headers():replace(%q, %q)\n", h[0], h[1])
		}
	}
	return &luav3.Lua{DefaultSourceCode: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: script + "end\n"}}}
}

// collectorCluster returns the cluster that connects to the collector. A collector in the mesh also has an ordinary
// cluster, but that cluster's limits would let a slow collector use up the proxy's memory.
//
// The cluster has no health checks and gets its addresses from the servers, so Envoy never waits for the collector
// or for DNS before it activates a configuration.
func (b *builder) collectorCluster(t *Tracing) *clusterv3.Cluster {
	var c *clusterv3.Cluster
	useHTTP2 := t.Protocol == GRPC
	if t.To == nil {
		c = b.externalCluster(t.Cluster, externalServer{host: t.Host, port: t.Port, ca: t.CA, plaintext: !t.TLS, protocol: t.Protocol})
	} else {
		c = b.destinationCluster(t.To)
		c.Name, c.HealthChecks, c.TransportSocketMatches = t.Cluster, nil, nil
		b.allowPlainPods(c, t.To)
		b.allowTunnels(c, t.To)
		useHTTP2 = useHTTP2 || t.To.Protocol.IsHTTP()
	}
	protocol, idle := http1(), externalIdleTimeout
	if useHTTP2 {
		protocol, idle = http2(nil), idleTimeout
	}
	c.TypedExtensionProtocolOptions = b.httpOptions(protocol, closeIdleAfter(idle), func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.CommonHttpProtocolOptions.MaxStreamDuration = durationpb.New(exportTimeout) // the gRPC exporter has no timeout of its own
		o.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(exportConnectionAge)
	})
	c.OutlierDetection = outlierDetection()
	c.CircuitBreakers = circuitBreakers(HTTP, maxExports)
	c.CircuitBreakers.Thresholds[0].MaxPendingRequests = wrapperspb.UInt32(maxExports)
	return c
}
