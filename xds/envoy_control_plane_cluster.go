package xds

import (
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
)

// These constants configure a proxy's connections to the control plane. Servers also use them to estimate how
// long a connecting proxy will wait for its TLS handshake.
const (
	// ServerTimeout is the total time that a proxy allows for the TCP and TLS handshakes with a server. It is
	// longer than the timeout for peers, because a server needs time to accept every connection when the
	// whole fleet connects at once. A dead server causes this delay only once, because it is ejected after
	// the first failed attempt (see ejectDeadServers).
	ServerTimeout = 5 * time.Second
	// ServerName is the SNI that proxies send when they connect to a server. It is not used for
	// authentication. The name tells the server that the client is a proxy, which waits for the full
	// ServerTimeout. A busy server can therefore queue this client's TLS handshake for longer than the
	// handshakes of other clients, which may time out sooner.
	ServerName = "proxy.ztmesh"
	// RetryBase and RetryMax bound the randomized backoff between connection attempts. The first delay is at
	// most RetryBase, and the upper bound doubles after each attempt until it reaches RetryMax.
	RetryBase = 250 * time.Millisecond
	RetryMax  = 3 * time.Second
)

// xdsCluster returns the cluster that contains all control plane servers. HTTP/2 pings detect a dead server
// within 3 s. Each server must present a SPIFFE ID that starts with spiffe://control.<trust domain>/server/.
func (b *builder) xdsCluster(c *BootstrapConfig) *clusterv3.Cluster {
	var addresses []*corev3.Address
	discovery := clusterv3.Cluster_STATIC
	for _, s := range c.Servers {
		host, port, _ := splitServer(s) // already checked by Validate
		if !isAddr(host) {
			discovery = clusterv3.Cluster_STRICT_DNS
		}
		addresses = append(addresses, socketAddress(host, port))
	}
	out := staticCluster(XDSCluster, addresses...)
	out.ConnectTimeout = durationpb.New(ServerTimeout)
	if len(addresses) > 1 || discovery == clusterv3.Cluster_STRICT_DNS {
		ejectDeadServers(out)
	}
	if c.NearServers > 0 && c.NearServers < len(addresses) {
		preferFirst(out, c.NearServers)
	}
	out.ClusterDiscoveryType = &clusterv3.Cluster_Type{Type: discovery}
	out.DnsLookupFamily = c.dnsFamily()
	out.TypedExtensionProtocolOptions = b.httpOptions(http2(&corev3.KeepaliveSettings{
		Interval: durationpb.New(2 * time.Second),
		Timeout:  durationpb.New(time.Second),
	}))
	if c.BindAddress {
		out.UpstreamBindConfig = &corev3.BindConfig{SourceAddress: socketAddress(c.Instance.Address, 0).GetSocketAddress()}
	}
	tls := upstreamTLS(
		sdsSecret(NodeSecret, c.fileSource(NodeFile)),
		sdsSecret(ControlBundleSecret, c.fileSource(ControlBundleFile)),
		&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{
			Prefix: "spiffe://control." + c.TrustDomain + "/server/",
		}},
	)
	tls.Sni = ServerName
	out.TransportSocket = b.tlsSocket(tls)
	return out
}

// dnsFamily returns the IP families to use when resolving a server name. A proxy with a fixed source address
// can reach only servers in that address's family. Any other proxy tries both IPv4 and IPv6, because one
// family may not work.
// By default, Envoy would use only the IPv6 addresses of a name that has both.
func (c *BootstrapConfig) dnsFamily() clusterv3.Cluster_DnsLookupFamily {
	switch {
	case !c.BindAddress:
		return clusterv3.Cluster_ALL
	case strings.Contains(c.Instance.Address, ":"):
		return clusterv3.Cluster_V6_ONLY
	}
	return clusterv3.Cluster_V4_ONLY
}

// ejectDeadServers configures Envoy to eject a server temporarily in any of these cases:
//   - The server is unreachable.
//   - The connection to the server breaks.
//   - The server stops responding to pings.
//   - The server reports twice in a row that it is unavailable.
//
// Servers have no other health checks. If every server is ejected, Envoy tries all of them.
func ejectDeadServers(c *clusterv3.Cluster) {
	o := outlierDetection()
	o.ConsecutiveLocalOriginFailure, o.ConsecutiveGatewayFailure = wrapperspb.UInt32(1), wrapperspb.UInt32(2)
	o.MaxEjectionPercent = wrapperspb.UInt32(100)
	c.OutlierDetection = o
	// Lower the panic threshold to 1%, so that Envoy uses ejected servers only if all servers are ejected.
	// With the default threshold, Envoy would use them again once half of the servers are ejected.
	c.CommonLbConfig = &clusterv3.Cluster_CommonLbConfig{HealthyPanicThreshold: &typev3.Percent{Value: 1}}
}

// preferFirst makes Envoy prefer the first n endpoints of a cluster. It moves the remaining endpoints to a
// lower priority, which Envoy uses only when all preferred endpoints are ejected.
func preferFirst(c *clusterv3.Cluster, n int) {
	near := c.LoadAssignment.Endpoints[0]
	far := &endpointv3.LocalityLbEndpoints{Priority: 1, LbEndpoints: near.LbEndpoints[n:]}
	near.LbEndpoints = near.LbEndpoints[:n]
	c.LoadAssignment.Endpoints = append(c.LoadAssignment.Endpoints, far)
}

// splitServer parses "host:port", where the host is an IP address or a DNS name.
func splitServer(s string) (host string, port uint32, err error) {
	if ap, err := netip.ParseAddrPort(s); err == nil && ap.Port() > 0 {
		return ap.Addr().String(), uint32(ap.Port()), nil
	}
	host, p, ok := strings.Cut(s, ":")
	n, perr := strconv.ParseUint(p, 10, 16)
	if !ok || perr != nil || n == 0 || !names.Host(host) {
		return "", 0, fmt.Errorf("%q must have the form host:port", s)
	}
	return host, uint32(n), nil
}
