package xds

import (
	"slices"
	"strconv"

	accesslogv3 "github.com/envoyproxy/go-control-plane/envoy/config/accesslog/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	accesslogdatav3 "github.com/envoyproxy/go-control-plane/envoy/data/accesslog/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	codecv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/upstream_codec/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// A client outside the mesh opens a tunnel by sending CONNECT to a gateway. The gateway forwards the tunnel to the
// callee's proxy as an HTTP/1.1 POST request with chunked bodies, on a connection of its own.
//
// CONNECT does not work between the proxies. Over HTTP/2, Envoy drops the data that waits for the flow control window
// when the application closes its side. Over HTTP/1.1, Envoy closes the whole connection when the client closes its
// side. A chunked request has neither problem, because TCP controls its flow and its last chunk marks the half-close.
const (
	tunnelProtocol = "ztmesh-tunnel" // the ALPN protocol that selects the callee's filter chain
)

func tunnel(cluster string, headers ...*routev3.HeaderMatcher) *routev3.Route {
	return &routev3.Route{
		Name:  cluster,
		Match: connectMatch(headers...),
		Action: &routev3.Route_Route{Route: &routev3.RouteAction{
			ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: cluster},
			UpgradeConfigs:   []*routev3.RouteAction_UpgradeConfig{{UpgradeType: "CONNECT", ConnectConfig: &routev3.RouteAction_UpgradeConfig_ConnectConfig{}}},
		}},
	}
}

// connectMatch matches the CONNECT requests that have all the given headers.
func connectMatch(headers ...*routev3.HeaderMatcher) *routev3.RouteMatch {
	return &routev3.RouteMatch{PathSpecifier: &routev3.RouteMatch_ConnectMatcher_{ConnectMatcher: &routev3.RouteMatch_ConnectMatcher{}}, Headers: headers}
}

func authorityPort(port uint32) *routev3.HeaderMatcher {
	return &routev3.HeaderMatcher{
		Name: ":authority",
		HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_Suffix{Suffix: ":" + strconv.FormatUint(uint64(port), 10)},
		}},
	}
}

// acceptsTunnels reports whether a port's listener has the filter chain for tunnels. The chain is present even without
// a gateway, because adding it would drain the port's connections. Proxies of earlier releases keep their listeners
// until a grant names a gateway.
func (b *builder) acceptsTunnels(in *Inbound) bool {
	return in.Protocol == TCP && (b.host.Transparent || b.host.CountsTraffic || len(in.Entrances) > 0)
}

// tunnelChain returns the filter chain in which a TCP port accepts tunnels from gateways. Only this chain's gate admits
// gateways, and it admits nobody else, so no order of updates lets a caller into the wrong chain.
//
// A tunnel starts with an HTTP request. The proxy connects to the application only after it has authorized that
// request, so a server-first port needs no authorization in the TLS handshake.
func (b *builder) tunnelChain(in *Inbound) *listenerv3.FilterChain {
	name := InboundListener(in.Name) + tunnelChainSuffix
	return b.tunnelChainWith(name, in, b.tunnelManager(name, in))
}

// tunnelChainWith is like tunnelChain, given the chain's name and connection manager.
func (b *builder) tunnelChainWith(name string, in *Inbound, hcm *hcmv3.HttpConnectionManager) *listenerv3.FilterChain {
	tls := b.serverContext(&Inbound{})
	tls.CommonTlsContext.AlpnProtocols = []string{tunnelProtocol}
	return &listenerv3.FilterChain{
		Name:                          name,
		FilterChainMatch:              &listenerv3.FilterChainMatch{ApplicationProtocols: []string{tunnelProtocol}},
		TransportSocket:               b.tlsSocket(tls),
		TransportSocketConnectTimeout: durationpb.New(handshakeTimeout),
		Filters: []*listenerv3.Filter{
			b.networkFilterByECDS(b.tunnelResource(GateName, in), denyAllNetwork()),
			b.networkFilter("envoy.filters.network.http_connection_manager", hcm),
		},
	}
}

// tunnelResource returns the name of one of the tunnel chain's ECDS resources.
func (b *builder) tunnelResource(kind func(workload, port string) string, in *Inbound) string {
	return kind(b.c.Workload, in.Name) + tunnelChainSuffix
}

func (b *builder) tunnelManager(name string, in *Inbound) *hcmv3.HttpConnectionManager {
	filters := append([]*hcmv3.HttpFilter{
		b.healthFilter(in),
		b.httpFilterByECDS(b.tunnelResource(TokensName, in), b.denyAllChain()),
		b.httpFilterByECDS(b.tunnelResource(ShadowName, in), emptyChain()),
		b.httpFilterByECDS(b.tunnelResource(PolicyName, in), b.denyAllChain()),
	}, b.dialHTTPFilters(in)...)
	hcm := &hcmv3.HttpConnectionManager{
		CodecType:             hcmv3.HttpConnectionManager_HTTP1,
		StatPrefix:            "tunnel_" + in.Name,
		HttpFilters:           append(filters, b.router()),
		RouteSpecifier:        &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: in.tunnelRouteConfig(name)},
		LocalReplyConfig:      explainDenial(),
		UseRemoteAddress:      wrapperspb.Bool(true),
		InternalAddressConfig: noInternalAddresses(),
		// The gateway logs the same request ID.
		PreserveExternalRequestId: true,
		RequestHeadersTimeout:     durationpb.New(headersTimeout),
		// Close the connection once all data is written. Any other value drops the data that a client has not read
		// within that time.
		DelayedCloseTimeout: durationpb.New(0),
		CommonHttpProtocolOptions: &corev3.HttpProtocolOptions{
			IdleTimeout:       durationpb.New(healthIdleTimeout),
			MaxStreamDuration: b.maxTCPDuration(true),
		},
	}
	if b.host.RecordsRefusals {
		hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(decisionID()))
	}
	b.logTunnels(hcm, in)
	return hcm
}

// tunnelRouteConfig returns the route that connects the body of a request to the application.
func (in *Inbound) tunnelRouteConfig(name string) *routev3.RouteConfiguration {
	route := in.connectRoute(AppCluster(in.Name))
	return &routev3.RouteConfiguration{Name: name, VirtualHosts: []*routev3.VirtualHost{{Name: in.Name, Domains: []string{"*"}, Routes: []*routev3.Route{route}}}}
}

// connectRoute returns a route that connects the body of a tunnel's request to a cluster.
func (in *Inbound) connectRoute(cluster string) *routev3.Route {
	return &routev3.Route{
		Match: &routev3.RouteMatch{
			PathSpecifier: &routev3.RouteMatch_Path{Path: tunnelPath},
			Headers:       []*routev3.HeaderMatcher{headerMatches(":method", "POST")},
		},
		Action: &routev3.Route_Route{Route: &routev3.RouteAction{
			ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: cluster},
			Timeout:          durationpb.New(0),
			IdleTimeout:      durationpb.New(in.IdleTimeout),
			UpgradeConfigs: []*routev3.RouteAction_UpgradeConfig{{
				UpgradeType: "CONNECT", ConnectConfig: &routev3.RouteAction_UpgradeConfig_ConnectConfig{AllowPost: true},
			}},
		}},
	}
}

// tunnelsPart returns the part for the ECDS resources of a port's tunnel chain. The common parameter holds the settings
// that all parts share.
//
// Config.Providers describes the workload's HTTP ports. A tunnel instead accepts the bearer tokens of exactly those
// providers that the grants for its own port name, so a grant for one port never changes what another port accepts.
func tunnelsPart(in *Inbound, common Config) part {
	common.Inbound, common.Providers = []Inbound{in.forTunnels()}, slices.Clone(common.Providers)
	for i := range common.Providers {
		p := &common.Providers[i]
		p.Enforced = slices.Contains(in.TunnelProviders, p.Name) ||
			slices.ContainsFunc(in.TunnelRules, func(r Rule) bool { return r.Users != nil && r.Users.Provider == p.Name })
		p.Headers, p.KeepToken = nil, false // the application receives no headers
	}
	return part{"tunnels " + in.Name, &common, func(b *builder) { b.tunnelPolicies(&b.c.Inbound[0]) }}
}

// forTunnels returns a copy of the port that has only the settings that tunnelPolicies reads.
func (in *Inbound) forTunnels() Inbound {
	_, gateways := in.splitGate()
	return Inbound{
		Name: in.Name, Protocol: in.Protocol, Gate: gateways, Entrances: in.Entrances,
		TunnelRules: in.TunnelRules, TunnelBlocks: in.TunnelBlocks, Shadow: in.Shadow,
	}
}

// tunnelPolicies builds the ECDS resources of a port's tunnel chain.
func (b *builder) tunnelPolicies(in *Inbound) {
	if !b.acceptsTunnels(in) {
		return
	}
	_, gateways := in.splitGate()
	b.addExtension(b.tunnelResource(GateName, in), gateFilter(b.gateMatcher(gateways)))
	b.addExtension(b.tunnelResource(TokensName, in), b.tunnelTokens(in))

	shadow := emptyChain()
	if in.Shadow != nil {
		n, m := b.tunnelMatcher(in, in.Shadow.Rules)
		shadow = b.policyChain(n, &httprbacv3.RBAC{ShadowMatcher: asMatcher(m), ShadowRulesStatPrefix: RBACStatPrefix})
	}
	b.addExtension(b.tunnelResource(ShadowName, in), shadow)

	n, m := b.tunnelMatcher(in, in.TunnelRules)
	m = b.denyBlocked(in.TunnelBlocks, m) // see the policy method
	b.addExtension(b.tunnelResource(PolicyName, in), b.policyChain(n, &httprbacv3.RBAC{Matcher: asMatcher(m), RulesStatPrefix: RBACStatPrefix}))
}

// tunnelTokens returns the filters that verify the user of a tunnel and apply the Blocks, in the same order as on an
// HTTP port. They first restore the method CONNECT, because Envoy logs the start of a tunnel only for that method.
func (b *builder) tunnelTokens(in *Inbound) proto.Message {
	if len(in.Entrances) == 0 {
		return b.denyAllChain()
	}
	blocks := &Inbound{Blocks: slices.Clone(in.TunnelBlocks)}
	for i := range blocks.Blocks {
		blocks.Blocks[i].Issuer = "" // the application receives no headers, so only verified tokens count
	}
	first := []*corev3.TypedExtensionConfig{b.filterConfig("connect", luaFilter(postToConnect))}
	if in.Shadow == nil && !slices.ContainsFunc(b.c.Providers, func(p Provider) bool { return p.Enforced }) {
		first = append(first, b.filterConfig("bearer", removeHeaders("authorization"))) // the port ignores bearer tokens
	}
	return filterChain(slices.Concat(
		first,
		chainedFilters(b.callerBlocks(blocks)),
		b.tokenFilters(in),
		chainedFilters(b.userBlocks(blocks)),
	)...)
}

// tunnelMatcher compiles the rules for tunnels into a matcher, and returns the matcher's inputs too.
func (b *builder) tunnelMatcher(in *Inbound, rules []Rule) (inputs, *onMatch) {
	n := inputsOf(rules)
	n.path = false
	return n, b.connectionMatcher(in.gatewayRules(rules))
}

// logTunnels makes the callee's connection manager log and count its tunnels like TCP connections. The decision log has
// every tunnel instead of a sample, because a tunnel is a person's direct access to a port.
func (b *builder) logTunnels(hcm *hcmv3.HttpConnectionManager, in *Inbound) {
	hcm.AccessLogOptions = &hcmv3.HttpConnectionManager_HcmAccessLogOptions{FlushLogOnTunnelSuccessfullyEstablished: true}
	if b.host.Secrets == FromAgent {
		hcm.AccessLogOptions.AccessLogFlushInterval = durationpb.New(ConnectionLogInterval)
	}
	isTunnel := &accesslogv3.AccessLogFilter{FilterSpecifier: &accesslogv3.AccessLogFilter_NotHealthCheckFilter{
		NotHealthCheckFilter: &accesslogv3.NotHealthCheckFilter{},
	}}
	events := connectionEvents{
		opened:    logType(accesslogdatav3.AccessLogType_DownstreamTunnelSuccessfullyEstablished),
		periodic:  logType(accesslogdatav3.AccessLogType_DownstreamPeriodic),
		ended:     logType(accesslogdatav3.AccessLogType_DownstreamEnd),
		connected: allFilters(isTunnel, httpStatus(200)),
		interval:  ConnectionLogInterval,
	}
	errorStatus := httpStatus(400)
	errorStatus.GetStatusCodeFilter().Comparison.Op = accesslogv3.ComparisonFilter_GE
	failed := allFilters(events.ended, isTunnel, errorStatus)

	decisions := b.decisionLog()
	decisions.Filter = anyFilter(events.opened, allFilters(failed, decisions.Filter))
	hcm.AccessLog = append(hcm.AccessLog, decisions)
	for _, l := range b.accessLog("http") {
		l.Filter = allFilters(events.ended, l.Filter)
		hcm.AccessLog = append(hcm.AccessLog, l)
	}
	for _, l := range b.connectionLog(in) {
		l.Filter = events.connected
		hcm.AccessLog = append(hcm.AccessLog, l)
	}
	if !b.host.CountsTraffic {
		return
	}
	c := Counted{
		Action: "%DYNAMIC_METADATA(" + rbacMetadata + ":" + RBACStatPrefix + "enforced_effective_policy_id)%",
		Side:   SideCallee, Port: in.Name, Peer: "%DOWNSTREAM_PEER_URI_SAN%",
	}
	hcm.AccessLog = append(hcm.AccessLog, b.connectionCounts(c, events)...)
	c.Flags, c.Details = "%RESPONSE_FLAGS%", "%RESPONSE_CODE_DETAILS%"
	hcm.AccessLog = append(hcm.AccessLog, b.statsLog(failed, maxUnconnected, c.counter(UnconnectedStat)))
}

// postTunnels makes an HTTP/1 cluster send each CONNECT request as a chunked POST request, on a connection of its own.
func (b *builder) postTunnels(o *upstreamhttpv3.HttpProtocolOptions) {
	o.CommonHttpProtocolOptions.MaxRequestsPerConnection = wrapperspb.UInt32(1)
	o.HttpFilters = []*hcmv3.HttpFilter{
		b.httpFilter("post", luaFilter(connectToPost)),
		b.httpFilter("envoy.filters.http.upstream_codec", &codecv3.UpstreamCodec{}),
	}
}

// These scripts change a request's method, which Envoy's header mutations cannot do. The callee's script also saves the
// client's address for the decision log.
const (
	connectToPost = `function envoy_on_request(handle)
  local headers = handle:headers()
  headers:replace(":method", "POST")
  headers:replace(":path", "` + tunnelPath + `")
  headers:remove("content-length")
end
`
	postToConnect = `function envoy_on_request(handle)
  local headers = handle:headers()
  headers:replace(":method", "CONNECT")
  local client = (headers:get("` + logintoken.RealIPHeader + `") or ""):match("^[%x.:]+$")
  if client then handle:streamInfo():dynamicMetadata():set("` + clientMetadata + `", "address", client) end
end
`
)
