package xds

import (
	"hash/crc32"
	"strconv"
	"strings"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	networkrbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/rbac/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file builds a network gateway; see config_networks.go. A connection passes two listeners. The first ends the outer
// TLS, admits the caller and looks up the target. The second reads the start of the inner handshake, and dials the target.

const (
	// These filter state keys pass the TunnelName, its address and the caller's address to the second listener.
	relayNameKey   = "zt.relay.name"
	relayTargetKey = "zt.relay.target"
	relayPeerKey   = "zt.relay.peer"

	// maxTunnelsPerCaller limits the open tunnels of one identity at one instance of a gateway. Envoy can count connections
	// only by cluster, so each caller reaches the second listener through a cluster of its own.
	// Health checks count, with one tunnel for each remote port. Connections that never send a handshake do not count.
	maxTunnelsPerCaller = DefaultMaxConnections / 10
	// maxCallerClusters bounds the memory for those clusters. If there are more callers, they share this many.
	maxCallerClusters = 1024
)

// relayParts splits the configuration of a network gateway, so that no change of callers or targets replaces a listener.
func relayParts(r *Relay, common Config) []part {
	if r == nil {
		return nil
	}
	listeners, gate, targets := common, common, common
	listeners.Gateway, gate.Gateway = &Gateway{Relay: &Relay{Port: r.Port}}, &Gateway{Relay: &Relay{Callers: r.Callers}}
	targets.Gateway = &Gateway{Relay: &Relay{Callers: r.Callers, Targets: r.Targets}}
	return []part{
		{"relay listeners", &listeners, (*builder).relayListeners}, {"relay gate", &gate, (*builder).relayGate}, {"relay targets", &targets, (*builder).relayLookup},
	}
}

// relayListeners builds the two listeners of a network gateway. Each logs a forwarded connection once: the outer one
// knows the caller's identity, and the inner one knows the source address that the destination sees.
func (b *builder) relayListeners() {
	name := InboundListener(RelayPort)
	outer := newListener(name)
	outer.TrafficDirection, outer.TcpKeepalive = corev3.TrafficDirection_INBOUND, b.listenerKeepalive(gatewayKeepalive(), 4)
	b.addTLSInspector(outer, false)
	// With any other mode, a client without a certificate would reach the second listener.
	proxy := forwardingProxy("relay", b.accessLogWith("tcp", map[string]string{"tunnel": "%REQUESTED_SERVER_NAME%", "target": stateFormat(relayTargetKey)}))
	proxy.UpstreamConnectMode, proxy.MaxEarlyDataBytes = tcpproxyv3.UpstreamConnectMode_ON_DOWNSTREAM_DATA, wrapperspb.UInt32(bufferLimit)
	lookup := &listenerv3.Filter{Name: relayTargets, ConfigType: &listenerv3.Filter_ConfigDiscovery{
		ConfigDiscovery: b.extensionByECDS(&networkstatev3.Config{}, typeURL(&networkstatev3.Config{})),
	}}
	outer.FilterChains = []*listenerv3.FilterChain{{
		Name: name, TransportSocket: b.serverTLS(&Inbound{Protocol: TCP}), TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		Filters: []*listenerv3.Filter{
			b.networkFilterByECDS(GateName(b.c.Workload, RelayPort), denyAllNetwork()),
			b.closeUnused(),
			lookup,
			b.connectionState(
				shared(filterStateValue(relayNameKey, "%REQUESTED_SERVER_NAME%")),
				shared(filterStateValue(relayPeerKey, "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%")),
				forEnvoy(b.computed("envoy.tcp_proxy.cluster", hasState(relayTargetKey)+"?'"+relayInspector+"':''")),
			),
			b.networkFilter("envoy.filters.network.tcp_proxy", proxy),
		},
	}}
	if b.host.Pod {
		withoutSocket(outer)
	}
	b.addListener(outer, b.c.Relay().Port, false)

	const sni = "connection.requested_server_name"
	marked := sni + ".endsWith('" + remoteSuffix + "')||" + sni + ".matches('^" + egressTunnelExpr + "')&&" + stateText(relayNameKey) + ".startsWith('" + toEgressGateway + "')"
	marked = sni + ".matches('^[!-~]+$')&&(" + marked + ")" // the dots of remoteExpr match neither newlines nor invalid UTF-8
	inner := makeInternal(newListener(relayInspector))
	b.addTLSInspector(inner, false)
	inner.FilterChains = []*listenerv3.FilterChain{{Name: relayInspector, Filters: []*listenerv3.Filter{
		b.connectionState(
			forEnvoy(filterStateValue("envoy.network.transport_socket.original_dst_address", stateFormat(relayTargetKey))),
			forEnvoy(b.computed("envoy.tcp_proxy.cluster", marked+"?'"+relayTargets+"':''")),
		),
		b.networkFilter("envoy.filters.network.tcp_proxy", forwardingProxy("relay_inner", b.accessLogWith("tcp", map[string]string{
			"peer": stateFormat(relayPeerKey), "tunnel": stateFormat(relayNameKey), "target": stateFormat(relayTargetKey), "source": "%UPSTREAM_LOCAL_ADDRESS%",
		}))),
	}}}
	b.addListener(inner, 0, false)

	b.addInspectorCluster(relayInspector, 0) // for a caller that the gate admits before the lookup lists it
	dial := newPassCluster(relayTargets)
	dial.UpstreamBindConfig, dial.UpstreamConnectionOptions = nil, &clusterv3.UpstreamConnectionOptions{TcpKeepalive: gatewayKeepalive()}
	dial.PerConnectionBufferLimitBytes = wrapperspb.UInt32(bufferLimit)
	b.add(dial.Name, dial)
}

// addInspectorCluster adds a cluster that leads to the second listener. All such clusters share their statistics.
func (b *builder) addInspectorCluster(name string, maxConnections uint32) {
	c := staticCluster(name, internalAddress(relayInspector, ""))
	b.connectInternally(c)
	c.CircuitBreakers, c.PerConnectionBufferLimitBytes = circuitBreakers(TCP, maxConnections), wrapperspb.UInt32(bufferLimit)
	c.AltStatName = relayInspector
	b.add(name, c)
}

// callerCluster returns the name of the cluster that counts the tunnels of one of a gateway's callers.
func (r *Relay) callerCluster(id string) string {
	if len(r.Callers) > maxCallerClusters {
		return relayInspector + "/" + strconv.Itoa(int(crc32.ChecksumIEEE([]byte(id))%maxCallerClusters))
	}
	return relayInspector + "/" + strings.TrimPrefix(id, "spiffe://")
}

// forwardingProxy returns a TCP proxy without an idle timeout, which is the callee's to enforce.
func forwardingProxy(statPrefix string, logs []*accesslogv3.AccessLog) *tcpproxyv3.TcpProxy {
	proxy := closingProxy()
	proxy.StatPrefix, proxy.AccessLog = statPrefix, logs
	return proxy
}

// relayGate builds the filter that admits callers, and the callers' clusters. The filter checks each connection once, because
// the callee ends the open connections of a caller that loses access.
// If the callee is compromised too, only a restart of the gateway ends them.
func (b *builder) relayGate() {
	allow, callers := b.action(actionGate, rbacv3.RBAC_ALLOW), map[string]*onMatch{}
	added := map[string]bool{}
	for _, id := range b.c.Relay().Callers {
		callers[id] = allow
		if name := b.c.Relay().callerCluster(id); !added[name] {
			added[name] = true
			b.addInspectorCluster(name, maxTunnelsPerCaller)
		}
	}
	b.addExtension(GateName(b.c.Workload, RelayPort), &networkrbacv3.RBAC{
		StatPrefix: "zt_gate_", Matcher: asMatcher(b.byExact(b.callerInput(), callers, b.action(ActionDefault, rbacv3.RBAC_DENY))),
	})
}

// relayLookup builds the filter that sets relayTargetKey if the outer server name is that of a target. After the
// handshake, it replaces the cluster that the listener has chosen with the caller's.
func (b *builder) relayLookup() {
	const perExpression = 256 // keeps an expression below CEL's limit of 100,000 characters
	var entries []lookupEntry
	for _, t := range b.c.Relay().Targets {
		entries = append(entries, lookupEntry{t.Name, t.Address})
	}
	lookup := &networkstatev3.Config{}
	for _, expression := range lookupExpressions("connection.requested_server_name", entries, perExpression) {
		lookup.OnNewConnection = append(lookup.OnNewConnection, shared(celState(relayTargetKey, expression)))
	}
	var clusters []lookupEntry
	for _, id := range b.c.Relay().Callers {
		clusters = append(clusters, lookupEntry{id, b.c.Relay().callerCluster(id)})
	}
	for _, expression := range lookupExpressions("connection.uri_san_peer_certificate", clusters, perExpression/4) { // identities are longer
		lookup.OnDownstreamTlsHandshake = append(lookup.OnDownstreamTlsHandshake,
			forEnvoy(celState("envoy.tcp_proxy.cluster", hasState(relayTargetKey)+"?("+expression+"):''")))
	}
	b.addExtension(relayTargets, lookup)
}
