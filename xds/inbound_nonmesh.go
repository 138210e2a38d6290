package xds

import (
	"slices"
	"time"

	matcherv3 "github.com/cncf/xds/go/xds/type/matcher/v3"
	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	inspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/tls_inspector/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	networkinputv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/matching/common_inputs/network/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// A proxy with Features.Transparent has the same listener for a port whether or not an Exception opens the port, so
// changing an Exception drains no connection. A listener filter, which is an ECDS resource, marks the connections
// from the Exceptions' peers. The listener then selects one of two filter chains:
//
//   - A marked connection goes to the plaintext chain, unless it starts a TLS handshake that is meant for the proxy.
//   - Every other connection goes to the mTLS chain. The handshake denies an outsider without revealing anything,
//     and a mesh caller is never mistaken for an outsider, however late its handshake starts.

// These constants define how long a TCP port waits for the five bytes that distinguish TLS from plaintext. A caller
// outside the mesh that sends fewer bytes is delayed by that long. The wait is shorter on a server-first port,
// because every such caller is delayed there. Both waits must be shorter than holdTime in agent/intercept.
const (
	clientFirstWait = time.Second
	serverFirstWait = 500 * time.Millisecond
)

// opensPlaintext reports whether the port's listener has a plaintext chain. A listener without marks cannot open a
// server-first port, because it enforces Blocks and expiration only when the client sends data.
func (b *builder) opensPlaintext(in *Inbound) bool {
	return b.marksPeers() || len(in.Plaintext) > 0 && !in.ServerFirst
}

// selectByMark completes a listener whose first filter chain is the mTLS chain and whose last filter chain is the
// plaintext chain. The chains in between must match on an application protocol.
func (b *builder) selectByMark(l *listenerv3.Listener, in *Inbound) {
	b.addTLSInspector(l, true)
	if in.ServerFirst {
		l.ListenerFiltersTimeout = durationpb.New(serverFirstWait)
	} else if !in.Protocol.IsHTTP() {
		l.ListenerFiltersTimeout = durationpb.New(clientFirstWait)
	}
	// The marks come first, because Envoy skips the remaining listener filters if the TLS inspector times out.
	none := &listenerstatev3.Config{}
	l.ListenerFilters = slices.Insert(l.ListenerFilters, 0, &listenerv3.ListenerFilter{
		Name:       MarksName(b.c.Workload, in.Name),
		ConfigType: &listenerv3.ListenerFilter_ConfigDiscovery{ConfigDiscovery: b.extensionByECDS(none, typeURL(none))},
	})

	var fields []*fieldMatch
	for _, c := range l.FilterChains {
		for _, protocol := range c.GetFilterChainMatch().GetApplicationProtocols() {
			offered := &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Contains{Contains: "'" + protocol + "'"}}
			fields = append(fields, &fieldMatch{Predicate: b.matches(b.typedConfig("alpn", &networkinputv3.ApplicationProtocolInput{}), offered), OnMatch: b.useChain(c.Name)})
		}
		c.FilterChainMatch = nil
	}
	marked := func(mark string) *predicate { return b.matches(b.filterStateInput(markKey), equals(mark)) }
	tls := b.matches(b.typedConfig("transport", &networkinputv3.TransportProtocolInput{}), equals("tls"))
	mesh := b.matches(b.typedConfig("sni", &networkinputv3.ServerNameInput{}), &matcherv3.StringMatcher{MatchPattern: &matcherv3.StringMatcher_Suffix{Suffix: meshSuffix}})
	fields = append(fields, &fieldMatch{
		Predicate: anyOf(allOf(marked(markPlaintext), not(tls)), allOf(marked(markAnything), not(mesh))),
		OnMatch:   b.useChain(l.FilterChains[len(l.FilterChains)-1].Name),
	})
	l.FilterChainMatcher = matcherList(b.useChain(l.FilterChains[0].Name), fields...)
	l.AccessLog = append(l.AccessLog, b.refusedLog(in)...)
}

// nonMeshTCPFilters returns the filters that connect a marked TCP client to the application. The proxy connects
// without waiting for the client's data, because the mark has already authorized the client.
//
// The agent learns of the connection from the ConnectionLog, and terminates the connection when the marks no longer
// allow its address (see ReadMarks). Without such an agent, the maximum connection age applies.
func (b *builder) nonMeshTCPFilters(in *Inbound) []*listenerv3.Filter {
	logs := []*accesslogv3.AccessLog{b.plaintextLog(connectionOpen()), b.allowedConnectionLog()}
	return append(b.dialFilters(in), b.networkFilter("envoy.filters.network.tcp_proxy", b.countServedConnections(&tcpproxyv3.TcpProxy{
		StatPrefix:                      "in_" + in.Name,
		ClusterSpecifier:                &tcpproxyv3.TcpProxy_Cluster{Cluster: AppCluster(in.Name)},
		MaxDownstreamConnectionDuration: b.maxTCPDuration(true),
		IdleTimeout:                     durationpb.New(in.IdleTimeout),
		AccessLog:                       append(append(b.accessLog("tcp"), logs...), b.connectionLog(in)...),
		AccessLogOptions:                b.connectionLogOptions(),
	}, in)))
}

// inspectTimeout is how long the proxy waits for the first five bytes of a connection, which distinguish TLS
// from plaintext. TLS clients send those bytes immediately, so a client that misses the deadline is treated
// as plaintext.
const inspectTimeout = 2 * time.Second

// addTLSInspector adds a TLS inspector, so that filter chains can match on the transport (TLS or plaintext)
// and on the application protocol. The acceptPlaintext parameter is true if the listener accepts plaintext.
func (b *builder) addTLSInspector(l *listenerv3.Listener, acceptPlaintext bool) {
	l.ListenerFilters = []*listenerv3.ListenerFilter{{
		Name:       "envoy.filters.listener.tls_inspector",
		ConfigType: &listenerv3.ListenerFilter_TypedConfig{TypedConfig: b.any(&inspectorv3.TlsInspector{})},
	}}
	l.ListenerFiltersTimeout = durationpb.New(handshakeTimeout)
	if acceptPlaintext {
		l.ListenerFiltersTimeout = durationpb.New(inspectTimeout)
		l.ContinueOnListenerFiltersTimeout = true
	}
}

// plaintextChain returns the filter chain for plaintext clients. An Exception allows such clients from
// specific addresses for a limited time. Plaintext clients have no identity, so the connection gate and the
// port's rules do not apply to them. The chain still denies malformed requests, verifies JWTs and calls the
// external authorizer. It also enforces Blocks (see plaintextBlocks).
func (b *builder) plaintextChain(in *Inbound) *listenerv3.FilterChain {
	match := &listenerv3.FilterChainMatch{TransportProtocol: "raw_buffer"}
	var prefixes []string
	for _, p := range in.Plaintext {
		prefixes = append(prefixes, p.CIDRs...)
	}
	match.SourcePrefixRanges = ranges(sortedSet(prefixes))
	chain := &listenerv3.FilterChain{
		Name:                          InboundListener(in.Name) + "/plaintext",
		FilterChainMatch:              match,
		TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
	}
	w := b.c.Workload
	if !in.Protocol.IsHTTP() && b.marksPeers() {
		chain.Filters = b.nonMeshTCPFilters(in)
		return chain
	}
	if !in.Protocol.IsHTTP() {
		chain.Filters = append([]*listenerv3.Filter{b.networkFilterByECDS(ExceptionsName(w, in.Name), denyAllTCP())}, b.inboundTCPFilters(in, false)...)
		return chain
	}
	filters := []*hcmv3.HttpFilter{
		b.httpFilterByECDS(PlaintextBlockName(w, in.Name), b.denyAllChain()),
		// Check Exceptions before the health check filter runs. Otherwise, any plaintext client could reach
		// the health check.
		b.httpFilterByECDS(ExceptionsName(w, in.Name), b.denyAllChain()),
	}
	filters = slices.Concat(filters, b.healthFilters(in), b.markReported())
	filters = append(filters,
		b.httpFilterByECDS(TokensName(w, in.Name), b.denyAllChain()),
		b.httpFilterByECDS(UserBlockName(w, in.Name), b.denyAllChain()),
	)
	chain.Filters = []*listenerv3.Filter{b.inboundConnectionManager(in, false, filters, b.plaintextLog(b.notReported()))}
	return chain
}
