package xds

import (
	"net/netip"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// A passed call must leave from the address that the application used. Envoy has no capability to copy a source address,
// and a cluster can bind to only one. On a host with several addresses, the call therefore takes a detour:
//
//  1. The agent's DialedNamesName resource sets sourceClusterKey if the call comes from one of those addresses.
//  2. The classifier sends the call to sourceListener, instead of to the dialed address.
//  3. That listener loads the cluster for the address from the agent, on demand.
//
// The first call from each address thus needs a running agent. The source port and any binding to an interface are not kept.
const (
	sourceListener       = "out/pass/source"      // also the cluster that connects to the listener
	sourceRequestCluster = "out/sort/pass/source" // sourceListener for requests
	sourceClusterPrefix  = "out/pass/from/"       // followed by the address

	sourceClusterKey = "zt.source_cluster"
	// The classifier passes these keys to sourceListener.
	passedClusterKey = "zt.pass.cluster"
	passedAddressKey = "zt.pass.address"
)

// passedCluster returns a cluster that connects to the dialed address in an application's place. The application's own
// keepalives end at the proxy, so the cluster sends frequent ones.
func passedCluster(name string) *clusterv3.Cluster {
	c := newPassCluster(name)
	c.UpstreamConnectionOptions = &clusterv3.UpstreamConnectionOptions{TcpKeepalive: lostHostKeepalive()}
	return c
}

// keepsSources reports whether the proxy has sourceListener. The result does not depend on the spec, so that no change drains
// a passed connection.
func (b *builder) keepsSources() bool {
	return b.hasFirstStage() && b.agentCollectsEgress() && !b.host.Pod
}

// addSourceListener adds sourceListener and its cluster.
func (b *builder) addSourceListener() {
	proxy := relayProxy(noCluster)
	proxy.OnDemand = &tcpproxyv3.TcpProxy_OnDemand{OdcdsConfig: agentSource(), Timeout: durationpb.New(onDemandTimeout)}
	l := makeInternal(newListener(sourceListener))
	l.FilterChains = []*listenerv3.FilterChain{{Name: sourceListener, Filters: []*listenerv3.Filter{
		b.connectionState(
			forEnvoy(filterStateValue("envoy.network.transport_socket.original_dst_address", stateFormat(passedAddressKey))),
			chooseCluster(stateFormat(passedClusterKey)).OnNewConnection[0],
		),
		b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
	}}}
	b.addListener(l, 0, true)
	b.add(sourceListener, b.internalCluster(sourceListener, sourceListener))
}

// sourceValues returns the filter state values that sourceListener needs. They are set only if a CEL condition holds.
func (b *builder) sourceValues(condition string) []*setstatev3.FilterStateValue {
	return []*setstatev3.FilterStateValue{
		shared(b.computed(passedClusterKey, condition+"?"+stateText(sourceClusterKey)+":''")),
		shared(b.computed(passedAddressKey, condition+"?destination.address:''")),
	}
}

// connectionSourceValues returns the filter state values that send a passed connection to sourceListener if it needs that.
// They must follow the choice of the connection's cluster.
func (b *builder) connectionSourceValues() []*setstatev3.FilterStateValue {
	if !b.keepsSources() {
		return nil
	}
	condition := hasState(sourceClusterKey) + "&&" + stateIs(classifiedVerdictKey, VerdictPassed)
	return append(b.sourceValues(condition), forEnvoy(b.computed("envoy.tcp_proxy.cluster", condition+"?'"+sourceListener+"':''")))
}

// passedRequests returns the routes that send requests to their dialed address.
func (b *builder) passedRequests() (routes []*routev3.Route) {
	for _, suffix := range b.urlSuffixes() {
		add := func(cluster string, values ...*setstatev3.FilterStateValue) *routev3.Route {
			r := forwardedAs(cluster, suffix)
			r.TypedPerFilterConfig = b.routeState(append(values, filterStateValue(classifiedVerdictKey, VerdictPassed))...)
			r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, setHeader(flagsHeader, "%RESPONSE_FLAGS%"))
			routes = append(routes, r)
			return r
		}
		if b.keepsSources() {
			add(sourceRequestCluster, b.sourceValues("true")...).Match.FilterState = []*typematcherv3.FilterStateMatcher{stateContains(sourceClusterKey, sourceClusterPrefix)}
		}
		add(passRequestCluster)
	}
	return routes
}

// WithSources returns a copy of a result of DialedNames that also makes the passed calls from the given addresses of the
// host keep their source address. Envoy then requests the results of SourceCluster from the agent's socket, over delta CDS.
func WithSources(dialedNames *Resource, sources []netip.Addr) *Resource {
	if len(sources) == 0 {
		return dialedNames
	}
	const candidateKey, perExpression = "zt.source_candidate", 256
	values := append(readListenerState(dialedNames.Any()), filterStateValue(candidateKey, sourceClusterPrefix+"%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%"))
	for some := range slices.Chunk(sources, perExpression) {
		var clusters []string
		for _, source := range some {
			clusters = append(clusters, "b'"+sourceClusterPrefix+source.WithZone("").String()+"'")
		}
		candidate := "filter_state['" + candidateKey + "']"
		values = append(values, celState(sourceClusterKey, candidate+" in ["+strings.Join(clusters, ",")+"]?"+candidate+":b''"))
	}
	return dialedNamesResource(&listenerstatev3.Config{OnAccept: values})
}

// IsSourceCluster reports whether a cluster is one that the agent serves, so that no server knows it.
func IsSourceCluster(name string) bool { return strings.HasPrefix(name, sourceClusterPrefix) }

// SourceCluster returns the cluster that connects to the dialed address from the source address in its name. It returns nil
// for any other name.
func SourceCluster(name string) *Resource {
	source, err := netip.ParseAddr(strings.TrimPrefix(name, sourceClusterPrefix))
	if err != nil || !IsSourceCluster(name) {
		return nil
	}
	c := passedCluster(name)
	c.UpstreamBindConfig = &corev3.BindConfig{SourceAddress: socketAddress(source.String(), 0).GetSocketAddress(), SocketOptions: []*corev3.SocketOption{lateSourcePort()}}
	return mustResource(name, c)
}
