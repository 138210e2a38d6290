package xds

import (
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	internalupstreamv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/internal_upstream/v3"
	rawbufferv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/raw_buffer/v3"
	metadatav3 "github.com/envoyproxy/go-control-plane/envoy/type/metadata/v3"
	"google.golang.org/protobuf/types/known/structpb"
)

// makeInternal turns a listener into an internal listener, which has no socket. Only the proxy's own clusters can
// connect to it.
func makeInternal(l *listenerv3.Listener) *listenerv3.Listener {
	l.ListenerSpecifier = &listenerv3.Listener_InternalListener{InternalListener: &listenerv3.Listener_InternalListenerConfig{}}
	l.EnableReusePort = nil
	return l
}

// internalAddress returns the address of an internal listener. Envoy tells endpoints apart by their address, so the
// endpoints of one cluster need different IDs. The ID may otherwise be empty.
func internalAddress(listener, id string) *corev3.Address {
	return &corev3.Address{Address: &corev3.Address_EnvoyInternalAddress{EnvoyInternalAddress: &corev3.EnvoyInternalAddress{
		AddressNameSpecifier: &corev3.EnvoyInternalAddress_ServerListenerName{ServerListenerName: listener},
		EndpointId:           id,
	}}}
}

// A cluster cannot wrap its own connections in CONNECT tunnels. Instead, the cluster connects to an internal listener
// that opens the tunnel. The cluster's endpoint tells the listener the destination, so one listener serves many clusters.

// These filter state keys hold the concrete destination of a call to a wildcard or an address range. The host is a
// DNS name in lowercase, or an IP address without brackets.
const (
	dynamicHostKey = "envoy.upstream.dynamic_host"
	dynamicPortKey = "envoy.upstream.dynamic_port"
)

// tunnelMetadata is the namespace of the endpoint metadata that an internal listener receives from a cluster.
const tunnelMetadata = "zt.tunnel"

// These are the formats of the destination of a connection from a cluster that was passed to throughListener.
const (
	tunnelPort       = "%DYNAMIC_METADATA(" + tunnelMetadata + ":port)%"
	tunnelHost       = "metadata.filter_metadata['" + tunnelMetadata + "'].host"
	tunnelHostFormat = "%CEL(" + tunnelHost + " != '' ? " + tunnelHost + " : filter_state['" + dynamicHostKey + "'])%"
	tunnelAuthority  = tunnelHostFormat + ":" + tunnelPort
	dynamicHost      = "%FILTER_STATE(" + dynamicHostKey + ":PLAIN)%"
)

// destinationState returns the set_filter_state entry that selects the concrete host of a wildcard or an address
// range, given the host's format. The cluster determines the port.
//
// The value must be hashable. A connection pool keeps the filter state of the call that created it, so calls to
// different hosts must use different pools.
func destinationState(host string) *setstatev3.FilterStateValue {
	return shared(filterStateValue(dynamicHostKey, host))
}

// throughListener makes a cluster connect to an internal listener instead of its own endpoints. The cluster's TLS
// settings still apply, so its TLS session extends to the final destination. The host is a DNS name or an IP address.
// If the host is a wildcard or empty, the listener uses the host from destinationState.
func (b *builder) throughListener(c *clusterv3.Cluster, listener, host string, port uint32) {
	c.ClusterDiscoveryType, c.EdsClusterConfig = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_STATIC}, nil
	c.LoadAssignment = internalAssignment(c.Name, listener, host, port)
	b.connectInternally(c)
}

// internalAssignment returns the single endpoint of a cluster that connects to an internal listener.
func internalAssignment(cluster, listener, host string, port uint32) *endpointv3.ClusterLoadAssignment {
	if isWildcard(host) {
		host = ""
	}
	ep := lbEndpoint(internalAddress(listener, ""))
	ep.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{tunnelMetadata: {Fields: map[string]*structpb.Value{
		"host": structpb.NewStringValue(bracketed(host)), "port": structpb.NewStringValue(portText(port)),
	}}}}
	return &endpointv3.ClusterLoadAssignment{ClusterName: cluster, Endpoints: []*endpointv3.LocalityLbEndpoints{{LbEndpoints: []*endpointv3.LbEndpoint{ep}}}}
}

// connectInternally adapts a cluster to endpoints from internalAssignment.
func (b *builder) connectInternally(c *clusterv3.Cluster) {
	inner := c.TransportSocket
	if inner == nil {
		inner = b.transportSocket("envoy.transport_sockets.raw_buffer", &rawbufferv3.RawBuffer{})
	}
	c.TransportSocket = b.transportSocket("envoy.transport_sockets.internal_upstream", &internalupstreamv3.InternalUpstreamTransport{
		TransportSocket: inner,
		PassthroughMetadata: []*internalupstreamv3.InternalUpstreamTransport_MetadataValueSource{{
			Name: tunnelMetadata, Kind: &metadatav3.MetadataKind{Kind: &metadatav3.MetadataKind_Host_{Host: &metadatav3.MetadataKind_Host{}}},
		}},
	})
	c.UpstreamBindConfig, c.UpstreamConnectionOptions = anySourceAddress(), nil // there is no socket to configure
}

// tunnelListener returns an internal listener that passes every connection to a TCP proxy. Add it with port 0.
func (b *builder) tunnelListener(name string, proxy *tcpproxyv3.TcpProxy) *listenerv3.Listener {
	l := makeInternal(newListener(name))
	l.FilterChains = []*listenerv3.FilterChain{{Name: name, Filters: []*listenerv3.Filter{b.networkFilter("envoy.filters.network.tcp_proxy", proxy)}}}
	return l
}

// addAuthorityChains adds filter chains that need the format of the destination as host:port, and returns their
// matcher. IPv6 addresses get a chain of their own, because a format cannot add brackets conditionally. The port
// parameter is a format.
func (b *builder) addAuthorityChains(l *listenerv3.Listener, name, port string, filters func(authority string) []*listenerv3.Filter) *onMatch {
	l.FilterChains = append(l.FilterChains,
		&listenerv3.FilterChain{Name: name, Filters: filters(tunnelHostFormat + ":" + port)},
		&listenerv3.FilterChain{Name: name + "/ipv6", Filters: filters("[" + dynamicHost + "]:" + port)},
	)
	isIPv6 := b.matches(b.filterStateInput(dynamicHostKey), fullMatch(`[0-9a-fA-F]*:[0-9a-fA-F]*:[0-9a-fA-F:.]*`))
	return asOnMatch(matcherList(b.useChain(name), &fieldMatch{Predicate: isIPv6, OnMatch: b.useChain(name + "/ipv6")}))
}

// bracketed returns a host in the form that an authority needs, which encloses an IPv6 address in brackets.
func bracketed(host string) string {
	if strings.Contains(host, ":") {
		return "[" + host + "]"
	}
	return host
}
