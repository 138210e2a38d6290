package xds

import (
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// entranceCluster returns the cluster with which a gateway calls a destination.
func (b *builder) entranceCluster(d *Destination) *clusterv3.Cluster {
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
func EntranceServerName(host string) string { return entranceLabel + host }

// gatewayMarker returns the header that a gateway must add to every request that it forwards.
func (b *builder) gatewayMarker() *corev3.HeaderValueOption {
	return setHeader(entranceHeader, b.c.Workload)
}
