package xds

import (
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// floatingConnectionAge is how long a connection to an address that may move accepts new requests. Envoy cannot notice
// the move, and the new holder's firewall may silently drop the packets of a connection to the former holder. Open
// requests continue on the old connection. TCP calls need no limit, because they do not share connections.
const floatingConnectionAge = 2 * time.Second

// callFurtherAddresses adapts the cluster for calls to the addresses of d's instances.
func (b *builder) callFurtherAddresses(c *clusterv3.Cluster, d *Destination) {
	if d.Further { // a host on a second network may have no route back to the instance's own address
		c.UpstreamBindConfig = anySourceAddress()
	}
	if d.Floating && d.Protocol.IsHTTP() && !d.PerConnection {
		b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) {
			o.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(floatingConnectionAge)
		})
	}
}
