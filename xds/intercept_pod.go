package xds

import (
	"fmt"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// These constants define the ports and resource names for proxies in pods.
//
// A pod's nftables rules cannot be changed from inside the pod, so the rules do not refer to specific ports
// or services. Instead, they redirect every connection to a catch-all inbound or outbound listener. The
// catch-all listener hands the connection over to a separate listener for the original destination. Those
// per-destination listeners do not bind sockets, so applications keep their own ports. Adding a Service does
// not change existing listeners. A proxy that loads ports on demand handles ClusterIPs differently (see clusterIPsName).
const (
	PodOutboundPort = 15006 // on the egress address
	PodInboundPort  = 15008 // on the pod's address

	podOutbound = "pod/out"
	podInbound  = "pod/in"
	noCluster   = "pod/none" // a cluster that does not exist, so connections routed to it are closed
)

// Kubernetes describes the Kubernetes Services that are backed by mesh workloads, in the pod's own cluster.
// The order of its lists is deterministic.
type Kubernetes struct {
	// Calls lists the Kubernetes Service ports that the workload has a grant to call.
	Calls []KubernetesCall `yaml:"calls,omitempty"`
	// The HTTP and TCP fields list the address of every Kubernetes Service that is backed by mesh workloads.
	// The proxy stops any call to one of these addresses that no grant allows, because the call would
	// otherwise leave the pod without TLS. An HTTP call gets a 403, and a TCP connection is closed.
	//
	// An entry is either a ClusterIP, which covers all ports, or a ClusterIP:port, which takes precedence.
	HTTP []string `yaml:"http,omitempty"`
	TCP  []string `yaml:"tcp,omitempty"`
	// Excluded lists the groups of pods behind the Calls that the workload cannot call; see EndpointFilter.
	Excluded []string `yaml:"excluded,omitempty"`
}

// KubernetesCall routes outbound calls to a mesh destination. It applies to calls that are addressed to one
// port on any of a set of IPv4 addresses.
type KubernetesCall struct {
	Name      string      `yaml:"name"` // must be unique
	Addresses []string    `yaml:"addresses"`
	Port      uint32      `yaml:"port"`
	To        Destination `yaml:"to"`
	Via       Via         `yaml:"via"`
	// Hosts lists the host names that the callee serves. If the mesh routes by name and a request's Host header
	// is not in the list, the proxy sets the header to KubernetesCall.Host.
	Hosts []string `yaml:"hosts,omitempty"`
	Host  string   `yaml:"host"`
	// ClusterIP is true if the addresses belong to a Service instead of pods. Name must then start with "kubernetes/", and
	// Hosts must have no wildcards.
	ClusterIP bool `yaml:"clusterIP,omitempty"`
}

// The cluster method returns the name of the cluster that receives the call.
func (c *KubernetesCall) cluster() string {
	if c.Via == ViaDestination {
		return c.To.Cluster()
	}
	return c.Name
}

// Via specifies which instances receive a KubernetesCall.
type Via string

// The values of Via.
const (
	ViaDestination Via = "destination" // all instances of the destination, which must be in Config.Destinations
	ViaEndpoints   Via = "endpoints"   // the endpoints whose name is KubernetesCall.Name
	ViaAddress     Via = "address"     // the instance at the original destination address
)

// intercepted returns the Services whose calls the proxy intercepts.
func (b *builder) intercepted() Kubernetes {
	if !b.host.Pod || b.c.Interception.Mode == InterceptOff {
		return Kubernetes{}
	}
	return b.c.Kubernetes
}

// podResources builds the resources that only proxies in pods need.
func (b *builder) podResources() {
	if !b.host.Pod {
		return
	}
	k := b.intercepted()
	in := b.handOverListener(podInbound)
	in.TrafficDirection = corev3.TrafficDirection_INBOUND
	in.AccessLog = b.unservedLog()
	b.addListener(in, PodInboundPort, false)

	b.add(passCluster, newPassCluster(passCluster))
	b.addListener(b.podOutboundListener(k), PodOutboundPort, true)
	if b.catalogs.kubernetes == nil { // see addCatalogClusters
		for _, p := range b.kubernetesClusters() {
			b.add(p.name, b.plannedCluster(p))
		}
	}
	listed := 0
	for i := range k.Calls {
		switch c := &k.Calls[i]; {
		case c.ClusterIP && b.listsClusterIPs():
			listed++
		case c.ClusterIP || b.c.Tracing != nil: // ClusterIPs could flood the cache, and spans name the workload
			b.kubernetesListeners(c)
		default:
			needed := b.c.withoutOwnFields(false)
			needed.Kubernetes = Kubernetes{Calls: []KubernetesCall{*c}}
			b.addShared("kubernetes listeners", c.Name, needed, func(b *builder) { b.kubernetesListeners(c) })
		}
	}
	if b.listsClusterIPs() {
		b.clusterIPResources(listed)
	}
}

// podOutboundListener returns the listener that receives all outbound connections of a pod.
func (b *builder) podOutboundListener(k Kubernetes) *listenerv3.Listener {
	if !b.routesDialed() {
		return b.handOverListener(podOutbound, b.otherCalls(k))
	}
	denied := loopCluster // the Host selects the service
	if b.c.ByAddress {
		denied = noGrantTarget
	}
	addTargets(b, b.catalogs.kubernetes, len(k.Calls), targetsName, nil, func(b *builder) stateValues {
		return b.otherTargets(b.intercepted(), denied, func(format string) *setstatev3.FilterStateValue { return filterStateValue(targetKey, format) })
	})
	l := b.dialedListener(podOutbound, closingProxy())
	// The listener keeps its own original_dst filter, because Envoy adds the implied one after all other filters.
	l.UseOriginalDst = wrapperspb.Bool(true)
	return l
}

// closingProxy returns a TCP proxy that closes each connection unless an earlier filter selects a cluster.
func closingProxy() *tcpproxyv3.TcpProxy {
	return &tcpproxyv3.TcpProxy{ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: noCluster}, IdleTimeout: durationpb.New(0)}
}

// handOverListener returns a listener that hands each connection over to the listener for the connection's
// original destination. If that destination has no listener, the given filters may select a cluster for the
// connection. If they select none, the connection is closed.
func (b *builder) handOverListener(name string, filters ...*listenerv3.Filter) *listenerv3.Listener {
	l := b.originalListener(name, closingProxy(), filters...)
	l.UseOriginalDst, l.ListenerFilters = wrapperspb.Bool(true), nil // UseOriginalDst already adds the original_dst listener filter
	return l
}

// withoutSocket stops a listener from binding to its port. The listener then receives only connections that
// another listener hands over.
func withoutSocket(l *listenerv3.Listener) { l.BindToPort = wrapperspb.Bool(false) }

// otherCalls returns the filter that selects a cluster when a call's destination has no listener of its own.
// The filter is a separate ECDS resource, so Kubernetes Services can change without draining the outbound
// listener. That listener does not start until it has received the resource.
func (b *builder) otherCalls(k Kubernetes) *listenerv3.Filter {
	const name = "pod/others"
	filter := &networkstatev3.Config{OnNewConnection: b.otherTargets(k, loopCluster, func(format string) *setstatev3.FilterStateValue {
		return chooseCluster(format).OnNewConnection[0]
	})}
	b.addExtension(name, filter)
	return stateByECDS(name)
}

// otherTargets returns the filter state values that choose the target of a call whose destination has no listener
// of its own. The denied parameter is the target of HTTP calls that no grant allows. The choose function returns
// a value that sets the target.
//
// The values search their address lists linearly, which takes about a millisecond for 5,000 addresses. They cannot
// use lookupDialed, because filter state has the CEL type bytes, which is not a valid type for map keys.
func (b *builder) otherTargets(k Kubernetes, denied string, choose func(format string) *setstatev3.FilterStateValue) []*setstatev3.FilterStateValue {
	const dialedIP, perExpression = "zt.dialed_ip", 500
	others := passCluster
	if b.sortsEgress() {
		others = intakeName
	} else if b.c.Interception.RefuseOthers {
		others = noCluster
	}
	// Envoy's CEL cannot remove the port from an address, so the IP address is passed as filter state.
	values := []*setstatev3.FilterStateValue{choose(others), filterStateValue(dialedIP, "%DOWNSTREAM_LOCAL_ADDRESS_WITHOUT_PORT%")}
	instead := func(target string, withPort bool, addresses ...string) {
		value, quote := "filter_state['"+dialedIP+"']", "b'"
		if withPort {
			value, quote = "destination.address", "'"
		}
		addresses = slices.DeleteFunc(slices.Clone(addresses), func(a string) bool { return strings.Contains(a, ":") != withPort })
		for some := range slices.Chunk(addresses, perExpression) {
			choice := choose("%CEL(" + value + " in [" + quote + strings.Join(some, "',"+quote) + "'] ? '" + target + "' : '')%")
			choice.SkipIfEmpty = true
			values = append(values, choice)
		}
	}
	for _, withPort := range []bool{false, true} { // the last match wins
		instead(denied, withPort, k.HTTP...)
		instead(noCluster, withPort, k.TCP...)
	}
	own := []string{fmt.Sprint("127.0.0.1:", PodOutboundPort)}
	if b.hasIntake() {
		own = append(own, fmt.Sprint("[::1]:", PodOutboundPort))
	}
	instead(noCluster, true, own...) // otherwise a direct connection to this listener would loop
	return values
}

// kubernetesListeners builds the routes of a call, and a listener for each of its addresses.
func (b *builder) kubernetesListeners(c *KubernetesCall) {
	cluster := c.cluster()
	if !c.To.forwardsConnections() {
		b.add(c.Name, b.kubernetesRoutes(c, cluster))
	}
	for _, address := range c.Addresses {
		var l *listenerv3.Listener
		if name := fmt.Sprintf("pod/%s:%d", address, c.Port); c.To.forwardsConnections() {
			l = b.outboundTCPListener(name, cluster, c.To.Limits)
		} else {
			hcm := b.callsManager(c.Name)
			if b.host.Transparent {
				hcm.HttpProtocolOptions.DefaultHostForHttp_10 = missingHost
			}
			l = b.callsListener(name, hcm)
		}
		withoutSocket(l)
		b.addListener(l, c.Port, true).peer = address
	}
}

// kubernetesRoutes returns a route configuration that forwards every request to the given cluster, because the
// destination address already identifies the service.
func (b *builder) kubernetesRoutes(c *KubernetesCall, cluster string) *routev3.RouteConfiguration {
	rc := newOutboundRoutes(c.Name)
	to := c.To
	if c.Via == ViaAddress {
		to.Affinity = Affinity{} // a cookie must not divert a call that is addressed to one instance
	}
	rc.VirtualHosts = separateHosts(b.hostsTo(&to, cluster, c.Host, hostDomains(sortedSet(c.Hosts)...), []string{"*"}, "", func(*routev3.VirtualHost) {}))
	return rc
}
