package xds

import (
	"fmt"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	headermutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/header_mutation/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	fractionv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/input_matchers/runtime_fraction/v3"
	internalv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/internal_upstream/v3"
	rawv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/raw_buffer/v3"
	runtimev3 "github.com/envoyproxy/go-control-plane/envoy/service/runtime/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	metadatav3 "github.com/envoyproxy/go-control-plane/envoy/type/metadata/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
)

// During a rollout or a rollback, a cluster's endpoints can include pods that have no sidecar. These pods share
// the cluster with the meshed instances, so they get their share of the calls, and retries and affinity cover both.
//
// Such a pod does not speak the protocol that proxies use with each other. Its endpoint therefore points to an
// internal listener of the caller's own proxy, which stands in for the missing sidecar. The listener converts the
// protocol, terminates connections whose Permit is withdrawn, and dials the address in the endpoint's metadata.
const plainGate = "out/plain/gate"

// PermitName returns the name of the Permit for one port of a workload.
func PermitName(workload string, port uint32) string { return fmt.Sprint(workload, ":", port) }

// WithPermits adds the names of the permits that a proxy holds to a result of Runtime. When a later layer lacks a
// permit, the proxy terminates the connections that depend on the permit.
func WithPermits(layer *Resource, permits []string) *Resource {
	if len(permits) == 0 {
		return layer
	}
	m := &runtimev3.Runtime{}
	if err := layer.Body.UnmarshalTo(m); err != nil {
		panic("xds: " + err.Error())
	}
	for _, name := range permits {
		m.Layer.Fields[permitRuntimeKey(name)] = structpb.NewNumberValue(100)
	}
	return mustResource(layer.Name, m)
}

func permitRuntimeKey(name string) string { return "zt_permit." + name }

// alwaysAllowsPlainPods reports whether the proxy has the resources for pods without a sidecar even if it holds no
// Permit. Pods are the usual callers, and would otherwise receive the first endpoints before the resources are
// ready. Other proxies get the resources together with a Permit.
func (b *builder) alwaysAllowsPlainPods() bool {
	return b.host.InternalListeners && b.host.Pod && b.c.ByAddress
}

// allowPlainPods lets a destination's cluster connect to the endpoints that plainEndpoint returns. All other
// endpoints keep using TLS.
func (b *builder) allowPlainPods(c *clusterv3.Cluster, d *Destination) {
	permitted := b.host.InternalListeners && b.c.hasPermit(d)
	if !permitted && !b.alwaysAllowsPlainPods() {
		return
	}
	socket := &internalv3.InternalUpstreamTransport{TransportSocket: b.transportSocket("envoy.transport_sockets.raw_buffer", &rawv3.RawBuffer{})}
	for _, key := range []string{destinationKey, permitKey} {
		socket.PassthroughMetadata = append(socket.PassthroughMetadata, &internalv3.InternalUpstreamTransport_MetadataValueSource{
			Kind: &metadatav3.MetadataKind{Kind: &metadatav3.MetadataKind_Host_{Host: &metadatav3.MetadataKind_Host{}}}, Name: key,
		})
	}
	b.passDestination(socket)
	c.TransportSocketMatches = append(c.TransportSocketMatches, &clusterv3.Cluster_TransportSocketMatch{
		Name: "plain", Match: plainSocketMatch(), TransportSocket: b.transportSocket("envoy.transport_sockets.internal_upstream", socket),
	})
}

// plainResources builds the internal listeners that stand in for missing sidecars.
func (b *builder) plainResources() {
	if !b.alwaysAllowsPlainPods() && (!b.host.InternalListeners || len(b.c.Permits) == 0) {
		return
	}
	b.addExtension(plainGate, b.permitGate())
	for _, p := range []Protocol{HTTP, HTTP2, TCP} {
		name := plainListener(p)
		l := makeInternal(newListener(name))
		l.ListenerFilters = b.restoreDestination()
		l.FilterChains = []*listenerv3.FilterChain{{Name: name, Filters: []*listenerv3.Filter{
			b.networkFilter("envoy.filters.network.set_filter_state", &networkstatev3.Config{OnNewConnection: append([]*setstatev3.FilterStateValue{
				filterStateValue(permitKey, "%DYNAMIC_METADATA("+permitKey+":name)%"),
			}, b.keepDestination()...)}),
			b.networkFilterByECDS(plainGate, denyAllNetwork()),
			b.plainProxy(name, p),
		}}}
		b.addListener(l, 0, true)
		b.add(name, b.plainCluster(name, p))
	}
}

// permitGate returns a filter that works like a port's connection gate, but checks the connection's Permit. The
// runtime keys default to 0, so the servers need not remember which permits a proxy has lost.
// The gate runs only on the client's data, so a silent TCP connection outlasts its permit until the client sends again.
func (b *builder) permitGate() proto.Message {
	permit, entries := b.filterStateInput(permitKey), map[string]*onMatch{}
	for _, p := range b.c.Permits {
		entries[p.Name] = asOnMatch(matcherList(nil, &fieldMatch{
			Predicate: b.customMatch(permit, "held", &fractionv3.RuntimeFraction{RuntimeFraction: &corev3.RuntimeFractionalPercent{
				DefaultValue: &typev3.FractionalPercent{}, RuntimeKey: permitRuntimeKey(p.Name),
			}}),
			OnMatch: b.action(actionGate, rbacv3.RBAC_ALLOW),
		}))
	}
	rbac := denyAllNetwork()
	rbac.StatPrefix = "zt_permit_"
	rbac.Rules, rbac.Matcher = nil, asMatcher(b.byExact(permit, entries, b.action(ActionDefault, rbacv3.RBAC_DENY)))
	return rbac
}

// plainProxy returns the filter that forwards a connection or its requests to a pod. It sets no timeouts and
// writes no logs, because the listener that received the call has done both.
func (b *builder) plainProxy(name string, p Protocol) *listenerv3.Filter {
	if p == TCP {
		return b.networkFilter("envoy.filters.network.tcp_proxy", b.countConnections(&tcpproxyv3.TcpProxy{
			StatPrefix: "out_plain", ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: name}, IdleTimeout: durationpb.New(0),
		}, toPlainPod()))
	}
	meshHeaders := &mutationv3.HeaderMutation{Action: &mutationv3.HeaderMutation_RemoveOnMatch_{RemoveOnMatch: &mutationv3.HeaderMutation_RemoveOnMatch{
		KeyMatcher: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: "x-ztmesh-"}},
	}}}
	hcm := b.loggedConnectionManager("out_plain", b.httpFilter("envoy.filters.http.header_mutation", &headermutationv3.HeaderMutation{
		Mutations: &headermutationv3.Mutations{RequestMutations: []*mutationv3.HeaderMutation{meshHeaders}},
	}))
	if p == HTTP {
		allowWebSockets(hcm)
	}
	hcm.SkipXffAppend, hcm.AccessLog, hcm.RouteSpecifier = true, nil, routesByRDS(name)
	hcm.Http2ProtocolOptions.ConnectionKeepalive = pings(pingInterval, headersTimeout) // the responses trigger the gate
	hcm.LocalReplyConfig = explainDenial()
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, b.markRetriable())
	b.countPlainRequests(hcm)

	action := &routev3.RouteAction{ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: name}}
	Limits{}.setTimeouts(action)
	b.add(name, &routev3.RouteConfiguration{
		Name:                    name,
		RequestHeadersToRemove:  append([]string{externalAddress}, b.c.StripHeaders...),
		ResponseHeadersToRemove: b.proxyOnlyHeaders(),
		VirtualHosts: []*routev3.VirtualHost{{
			Name: name, Domains: []string{"*"},
			Routes: b.separatePlainLogins(hcm, &routev3.Route{Match: everyPath(), Action: &routev3.Route_Route{Route: action}}),
		}},
	})
	return b.networkFilter("envoy.filters.network.http_connection_manager", hcm)
}

// plainCluster returns the cluster that connects to the pods. It treats them as appCluster treats an application.
func (b *builder) plainCluster(name string, p Protocol) *clusterv3.Cluster {
	c := &clusterv3.Cluster{
		Name:                      name,
		ClusterDiscoveryType:      &clusterv3.Cluster_Type{Type: clusterv3.Cluster_ORIGINAL_DST},
		LbPolicy:                  clusterv3.Cluster_CLUSTER_PROVIDED,
		ConnectTimeout:            durationpb.New(connectTimeout),
		CircuitBreakers:           circuitBreakers(p, 0),
		UpstreamConnectionOptions: &clusterv3.UpstreamConnectionOptions{TcpKeepalive: tcpKeepalive()},
	}
	c.ConnectionPoolPerDownstreamConnection = p.IsHTTP() // keeps the clients of a port with PerConnection apart
	if p == HTTP {
		c.TypedExtensionProtocolOptions = b.httpOptions(http1(), closeIdleAfter(appIdleTimeout))
	} else if p.IsHTTP() {
		c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), isolateStreams(localStreamWindow, minServerStreams))
	}
	return c
}
