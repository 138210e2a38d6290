package xds

import (
	"cmp"
	"slices"
	"strings"
	"time"

	bootstrapv3 "github.com/envoyproxy/go-control-plane/envoy/config/bootstrap/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	rawv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/raw_buffer/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file builds the caller's side of the tunnels to other networks; see config_networks.go. An instance behind a gateway is
// an ordinary endpoint of its service's cluster, whose address leads to the internal listener that opens the tunnel.

const (
	// gatewayConnectTimeout leaves time for a second attempt within the connectTimeout of the call.
	// Connecting through a gateway takes four round trips, which limits the round-trip time to about 400 ms.
	gatewayConnectTimeout = 1500 * time.Millisecond
	// gatewayAttempts is high, because a load balancer may choose a stopped instance of the gateway several times in a row.
	gatewayAttempts = 8

	checksListener = "zt_checks"
	checksMetadata = "ztmesh_checks" // the key in the node metadata
	tunnelNameKey  = "zt.tunnel_name"
)

// networkResources builds the listener that opens tunnels, and a cluster for each gateway.
func (b *builder) networkResources() {
	if !b.crossesNetworks() {
		return
	}
	l := makeInternal(newListener(crossingListener))
	name := stateText(tunnelNameKey)
	l.FilterChains = b.crossingChains(crossingListener,
		filterStateValue(tunnelNameKey, "%DOWNSTREAM_LOCAL_ADDRESS_ENDPOINT_ID%"),
		forEnvoy(b.computed("envoy.network.upstream_server_name", name)),
		forEnvoy(b.computed("envoy.tcp_proxy.cluster", "'"+NetworkCluster("")+"'+"+name+".split('.')[1]")),
	)
	b.addListener(l, 0, true)
	for i := range b.c.Networks {
		b.add(NetworkCluster(b.c.Networks[i].Name), b.networkCluster(&b.c.Networks[i]))
	}
}

// crossingChains returns the filter chain that forwards a connection to a gateway. The values must set the
// server name to the TunnelName, and select the gateway's cluster.
func (b *builder) crossingChains(chain string, values ...*setstatev3.FilterStateValue) []*listenerv3.FilterChain {
	proxy := closingProxy()
	proxy.StatPrefix, proxy.MaxConnectAttempts = strings.ReplaceAll(chain, "/", "_"), wrapperspb.UInt32(gatewayAttempts)
	return []*listenerv3.FilterChain{{Name: chain, Filters: []*listenerv3.Filter{
		b.connectionState(values...),
		b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}}}
}

// networkCluster returns the cluster of a network's gateway. Its health checks only open a TCP connection, because the gateway
// would spend most of its time on the handshakes of idle callers. A failed check closes no connection, so that a gateway
// can drain. Outlier detection would keep avoiding a restarted instance while the next one is stopping.
func (b *builder) networkCluster(n *Network) *clusterv3.Cluster {
	var addresses []*corev3.Address
	for _, address := range n.Addresses {
		addresses = append(addresses, targetAddress(address))
	}
	c := staticCluster(NetworkCluster(n.Name), addresses...)
	if slices.ContainsFunc(addresses, func(a *corev3.Address) bool { return !isAddr(a.GetSocketAddress().GetAddress()) }) {
		c.ClusterDiscoveryType, c.DnsLookupFamily = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_STRICT_DNS}, clusterv3.Cluster_ALL
		c.WaitForWarmOnInit = wrapperspb.Bool(false) // a DNS outage must not delay the start of the proxy
	}
	c.ConnectTimeout, c.UpstreamBindConfig = durationpb.New(gatewayConnectTimeout), nil
	c.CircuitBreakers = circuitBreakers(TCP, 0)
	c.TransportSocket = b.tlsSocket(upstreamTLS(b.svid(), sdsSecret(BundleSecret, adsSource()), exactMatchers(n.ID)...))
	c.UpstreamConnectionOptions = &clusterv3.UpstreamConnectionOptions{TcpKeepalive: gatewayKeepalive()}
	c.CommonLbConfig = &clusterv3.Cluster_CommonLbConfig{HealthyPanicThreshold: &typev3.Percent{Value: 1}} // tries all addresses if all fail their checks
	plain := &structpb.Struct{Fields: map[string]*structpb.Value{"health": structpb.NewBoolValue(true)}}
	c.TransportSocketMatches = []*clusterv3.Cluster_TransportSocketMatch{{
		Name: "connect", Match: plain, TransportSocket: b.transportSocket("envoy.transport_sockets.raw_buffer", &rawv3.RawBuffer{}),
	}}
	c.HealthChecks = []*corev3.HealthCheck{{
		Timeout: durationpb.New(gatewayConnectTimeout), Interval: durationpb.New(healthInterval), IntervalJitterPercent: 20,
		UnhealthyInterval: durationpb.New(unhealthyInterval), NoTrafficInterval: durationpb.New(2 * healthInterval),
		UnhealthyThreshold: wrapperspb.UInt32(1), HealthyThreshold: wrapperspb.UInt32(1), TransportSocketMatchCriteria: plain,
		HealthChecker: &corev3.HealthCheck_TcpHealthCheck_{TcpHealthCheck: &corev3.HealthCheck_TcpHealthCheck{}},
	}}
	c.IgnoreHealthOnHostRemoval = true
	return c
}

// gatewayKeepalive ends an idle connection to a lost gateway after 65 seconds, and keeps the mappings of NATs alive.
func gatewayKeepalive() *corev3.TcpKeepalive {
	return &corev3.TcpKeepalive{KeepaliveTime: wrapperspb.UInt32(10), KeepaliveInterval: wrapperspb.UInt32(5), KeepaliveProbes: wrapperspb.UInt32(11)}
}

// addChecksListener adds the listener for BootstrapConfig.ChecksSocket. Envoy sends health checks from its main thread, which
// cannot connect to an internal listener. The checks therefore take a detour through this socket, and name the tunnel in
// their own server name; see tunnelEndpoint.
func (b *builder) addChecksListener(bs *bootstrapv3.Bootstrap, c *BootstrapConfig) {
	if !c.Instance.CrossesNetworks {
		return
	}
	l := newListener(checksListener)
	l.Address = &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: c.ChecksSocket, Mode: 0o600}}}
	l.StatPrefix, l.IgnoreGlobalConnLimit, l.BypassOverloadManager = checksListener, true, true
	b.addTLSInspector(l, false)
	// The TunnelName follows the two labels of healthCaller. Envoy 1.39 would not start with CEL's string functions.
	extract := func(key, rewrite string) *setstatev3.FilterStateValue {
		return forEnvoy(celState(key, "re.extract(connection.requested_server_name,'^[^.]*[.][^.]*[.]([^.]*[.]([^.]*))',r'"+rewrite+"')"))
	}
	l.FilterChains = b.crossingChains(checksListener,
		extract("envoy.network.upstream_server_name", `\1`),
		extract("envoy.tcp_proxy.cluster", NetworkCluster("")+`\2`),
	)
	bs.StaticResources.Listeners = append(bs.StaticResources.Listeners, l)
	bs.Node.Metadata.Fields[checksMetadata] = structpb.NewStringValue(cmp.Or(c.RenamedChecksSocket, c.ChecksSocket))
}
