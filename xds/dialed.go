package xds

import (
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A proxy with Features.Transparent receives intercepted calls on one listener, which routes each connection by
// its dialed address. Two listener filters translate the address to a target:
//
//	out/targets  virtual addresses or ClusterIPs, and the default; changes with the spec
//	out/peers    instance addresses; changes with the instances
//
// A target that starts with httpTarget selects the HTTP filter chain, whose routes have a virtual host for each
// such target. The target intakeName selects the sorter (see sort.go). Any other target is a cluster, to which the
// TCP filter chain forwards the connection.
//
// The filters, the routes and the clusters are separate resources, so the listener never changes, and no
// update drains its connections.
const (
	targetsName  = "out/targets" // ECDS
	dialedRoutes = "out/dialed"  // RDS

	targetFormat = "%FILTER_STATE(" + targetKey + ":PLAIN)%"
)

// peerIdleTimeout is how long a proxy keeps its connection pool for an instance that is no longer called by
// address. Envoy's default of 5 s would cost a periodic caller, such as Prometheus, a TLS handshake for each call.
const peerIdleTimeout = 2 * time.Minute

// InterceptsPeers reports whether a proxy with the given features receives the calls to instance addresses. Only
// such a proxy needs a PeerList.
func (c *Config) InterceptsPeers(f Features) bool {
	return f.Transparent && (f.Intercepts || f.Pod) && c.Interception.Mode != "" && c.Interception.Mode != InterceptOff
}

// routesDialed reports whether the proxy has the listener that routes by the dialed address.
func (b *builder) routesDialed() bool {
	return b.host.Transparent && (b.host.Pod || b.interceptsCalls())
}

// forwardsConnections reports whether the caller's proxy forwards an intercepted connection to d as a whole,
// instead of routing each request.
func (d *Destination) forwardsConnections() bool { return !d.Protocol.IsHTTP() || d.Forwarded }

// target returns the target for intercepted connections that reach d through the given cluster.
func (d *Destination) target(cluster string) string {
	if d.forwardsConnections() {
		return cluster
	}
	return httpTarget + cluster
}

// PeerTarget returns the Peer.Target for the instances of d. It returns "" for a Service, because an instance
// must have the identity of its own workload. Each member of a Service is a Destination too.
func (d *Destination) PeerTarget() string {
	if d.ID == "" {
		return ""
	}
	return d.target(d.peerCluster())
}

// peerCluster returns the name of the cluster for calls to the addresses of d's instances.
func (d *Destination) peerCluster() string { return "peer/" + d.Service + "/" + d.Port }

// dialedResources builds the routes behind dialedListener, and an empty list of peers.
func (b *builder) dialedResources() {
	b.addResource(PeerList(nil))
	b.addRoutesByTarget()
}

// originalCluster returns a cluster that connects to the dialed address and accepts only d's identity there. The
// cluster has no health checks, because members of a cluster must reach each other in order to become ready.
func (b *builder) originalCluster(name string, d *Destination) *clusterv3.Cluster {
	c := b.destinationCluster(d)
	c.Name = name
	c.ClusterDiscoveryType, c.LbPolicy = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_ORIGINAL_DST}, clusterv3.Cluster_CLUSTER_PROVIDED
	c.LbConfig, c.LoadBalancingPolicy = nil, nil
	c.EdsClusterConfig, c.HealthChecks, c.OutlierDetection, c.TransportSocketMatches = nil, nil, nil, nil
	return c
}

// dialedListener returns the listener that routes by the dialed address. The caller must add the targetsName resource,
// which sets targetKey for all addresses other than those of instances.
func (b *builder) dialedListener(name string, proxy *tcpproxyv3.TcpProxy) *listenerv3.Listener {
	byTarget := b.networkFilter("envoy.filters.network.set_filter_state", chooseCluster(targetFormat))
	l := b.originalListener(name, proxy, byTarget)
	l.ListenerFilters = append(l.ListenerFilters, targetFilter(targetsName), targetFilter(PeersName))

	hcm := b.callsManager(dialedRoutes, append(b.egressFilters(), b.reconnectFilter())...)
	chains := map[string]*onMatch{httpTarget: b.addTargetChain(l, name+"/http", hcm)}
	if b.loadsOnDemand() {
		// Mesh destinations need their own chain, because the default chain closes a connection by selecting a missing cluster.
		proxy.OnDemand, proxy.MaxConnectAttempts = b.onDemandConnections(), wrapperspb.UInt32(2) // see outboundTCPListener
		tcp := &listenerv3.FilterChain{Name: name + "/tcp", Filters: []*listenerv3.Filter{byTarget, b.networkFilter("envoy.filters.network.tcp_proxy", proxy)}}
		l.FilterChains = append(l.FilterChains, tcp)
		for _, prefix := range []string{"svc/", "peer/", "kubernetes/"} {
			chains[prefix] = b.useChain(tcp.Name)
		}
	}
	if b.listsClusterIPs() {
		chains[clusterIPTarget] = b.addClusterIPChain(l)
	}
	if b.hasIntake() {
		chains[intakeName] = b.addIntake(l)
	}
	l.FilterChainMatcher = asMatcher(b.byPrefix(b.filterStateInput(targetKey), chains, b.useChain(name)))
	return l
}

// addTargetChain adds an HTTP filter chain whose routes come from newTargetRoutes, and returns the action that selects it.
func (b *builder) addTargetChain(l *listenerv3.Listener, name string, hcm *hcmv3.HttpConnectionManager) *onMatch {
	hcm.HttpProtocolOptions.DefaultHostForHttp_10 = missingHost
	b.addEarlyHeader(hcm, setHeader(targetHeader, targetPrefix(targetFormat)+"%REQ(:AUTHORITY)%"))
	l.FilterChains = append(l.FilterChains, b.httpChain(name, hcm))
	return b.useChain(name)
}

// targetFilter returns a listener filter that is configured by an ECDS resource. The listener does not start
// until it has received the resource.
func targetFilter(name string) *listenerv3.ListenerFilter {
	return &listenerv3.ListenerFilter{Name: name, ConfigType: &listenerv3.ListenerFilter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{typeURL(&listenerstatev3.Config{})}},
	}}
}
