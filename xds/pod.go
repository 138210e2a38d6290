package xds

import (
	"fmt"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Nothing in a pod may change its nftables rules, so they know no port and no service. They lead every connection
// to one of two listeners. That hands it over to the listener of the address that it was going to, which has no
// socket. So an application keeps its port, and a new Service changes no listener that exists.
const (
	PodOutboundPort = 15006 // on the egress address
	PodInboundPort  = 15008 // on the pod's address

	podOutbound = "pod/out"
	podInbound  = "pod/in"
	noCluster   = "pod/none" // does not exist, so a connection to it is closed
)

// Kubernetes has the Services of a pod's cluster that lead to workloads. Its lists are sorted.
type Kubernetes struct {
	// Calls are those that a grant allows.
	Calls []KubernetesCall `yaml:"calls,omitempty"`
	// HTTP and TCP have every ClusterIP:port of all of them. Without a grant, calls to these get a 403 or are closed.
	// They must not leave the pod, because that would be without TLS.
	HTTP []string `yaml:"http,omitempty"`
	TCP  []string `yaml:"tcp,omitempty"`
}

// KubernetesCall leads the calls to a port of some IPv4 addresses to a destination.
type KubernetesCall struct {
	Name      string      `yaml:"name"` // unique
	Addresses []string    `yaml:"addresses"`
	Port      uint32      `yaml:"port"`
	To        Destination `yaml:"to"`
	Via       Via         `yaml:"via"`
	// Hosts are those that the callee serves. Any other Host header is replaced by Host.
	Hosts []string `yaml:"hosts,omitempty"`
	Host  string   `yaml:"host"`
}

// Via says which instances a KubernetesCall goes to.
type Via string

// The values of Via.
const (
	ViaDestination Via = "destination" // all of the destination, which is among Config.Destinations
	ViaEndpoints   Via = "endpoints"   // the endpoints with the name of the call
	ViaAddress     Via = "address"     // the one that was called
)

// podResources builds what only proxies in pods have.
func (b *builder) podResources() {
	if !b.host.Pod {
		return
	}
	k := b.c.Kubernetes
	if b.c.Interception.Mode == InterceptOff {
		k = Kubernetes{}
	}
	in := b.handOverListener(podInbound)
	in.TrafficDirection = corev3.TrafficDirection_INBOUND
	b.addListener(in, PodInboundPort, false)

	b.addPassCluster()
	b.addListener(b.handOverListener(podOutbound, b.otherCalls(k)), PodOutboundPort, true)
	for i := range k.Calls {
		b.kubernetesCall(&k.Calls[i])
	}
}

// handOverListener returns a listener that hands connections over. It closes those for which there is no listener,
// unless a filter chooses a cluster.
func (b *builder) handOverListener(name string, filters ...*listenerv3.Filter) *listenerv3.Listener {
	l := b.originalListener(name, &tcpproxyv3.TcpProxy{
		ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: noCluster},
		IdleTimeout:      durationpb.New(0),
	}, filters...)
	l.UseOriginalDst, l.ListenerFilters = wrapperspb.Bool(true), nil // this includes the filter
	return l
}

// withoutSocket makes a listener take only the connections that are handed over.
func withoutSocket(l *listenerv3.Listener) { l.BindToPort = wrapperspb.Bool(false) }

// addressHost sends the requests whose host is an IPv4 address to the application.
func (in *Inbound) addressHost() *routev3.VirtualHost {
	routes := routesByProtocol(in.route())
	for _, r := range routes {
		r.Match.Headers = append(r.Match.Headers, headerMatches(":authority", `\d+\.\d+\.\d+\.\d+(:\d+)?`))
	}
	return &routev3.VirtualHost{Name: in.Name + "/address", Domains: []string{"*"}, Routes: routes}
}

// otherCalls returns the filter that chooses a cluster for calls without a listener. It is a resource of its own, so
// that Services change without draining the listener, which waits for it. It searches lists, a millisecond for 5,000
// addresses, because Envoy is built without matchers around network filters.
func (b *builder) otherCalls(k Kubernetes) *listenerv3.Filter {
	const name, perExpression = "pod/others", 500
	filter := chooseCluster(passCluster)
	if b.c.Interception.RefuseOthers {
		filter = chooseCluster(noCluster)
	}
	instead := func(cluster string, addresses ...string) {
		for some := range slices.Chunk(addresses, perExpression) {
			choice := chooseCluster("%CEL(destination.address in ['" + strings.Join(some, "','") + "'] ? '" + cluster + "' : '')%").OnNewConnection[0]
			choice.SkipIfEmpty = true
			filter.OnNewConnection = append(filter.OnNewConnection, choice)
		}
	}
	instead(loopCluster, k.HTTP...)
	instead(noCluster, k.TCP...)
	instead(noCluster, fmt.Sprint("127.0.0.1:", PodOutboundPort)) // or it would be passed on to this listener
	b.addExtension(name, filter)
	return &listenerv3.Filter{Name: name, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: &corev3.ExtensionConfigSource{ConfigSource: adsSource(), TypeUrls: []string{typeURL(filter)}},
	}}
}

// kubernetesCall builds the cluster and the routes of a call, and a listener for each of its addresses.
func (b *builder) kubernetesCall(c *KubernetesCall) {
	cluster := c.To.Cluster()
	if c.Via != ViaDestination {
		cluster = c.Name
		b.add(cluster, b.kubernetesCluster(c))
	}
	if c.To.Protocol.IsHTTP() {
		b.add(c.Name, c.routes(cluster))
	}
	for _, address := range c.Addresses {
		var l *listenerv3.Listener
		if name := fmt.Sprintf("pod/%s:%d", address, c.Port); c.To.Protocol.IsHTTP() {
			l = b.callsListener(name, c.Name)
		} else {
			l = b.outboundTCPListener(name, cluster, c.To.Limits)
		}
		withoutSocket(l)
		b.addListener(l, c.Port, true).peer = address
	}
}

func (b *builder) kubernetesCluster(c *KubernetesCall) *clusterv3.Cluster {
	out := b.destinationCluster(&c.To)
	out.Name = c.Name
	if c.Via == ViaAddress {
		out.ClusterDiscoveryType, out.LbPolicy = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_ORIGINAL_DST}, clusterv3.Cluster_CLUSTER_PROVIDED
		out.EdsClusterConfig, out.HealthChecks, out.OutlierDetection, out.TransportSocketMatches = nil, nil, nil, nil
	}
	return out
}

// routes sends every request to a cluster, because the address has chosen the service.
func (c *KubernetesCall) routes(cluster string) *routev3.RouteConfiguration {
	known, other := c.To.routeAction(cluster), c.To.routeAction(cluster)
	other.HostRewriteSpecifier, other.AppendXForwardedHost = &routev3.RouteAction_HostRewriteLiteral{HostRewriteLiteral: c.Host}, true
	rc := newOutboundRoutes(c.Name)
	rc.VirtualHosts = []*routev3.VirtualHost{
		{Name: "known", Domains: hostDomains(sortedSet(c.Hosts)...), Routes: clusterRoutes(cluster, c.To.Protocol, known)},
		{Name: "other", Domains: []string{"*"}, Routes: clusterRoutes(cluster, c.To.Protocol, other)},
	}
	return rc
}
