package xds

import (
	_ "embed"
	"time"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	listenerstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/set_filter_state/v3"
	tlsinspectorv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/listener/tls_inspector/v3"
	echov3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/echo/v3"
	networkprocv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/ext_proc/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// A connection manager treats the FIN of an HTTP/1 client as a reset, and drops the data that it has not delivered. A
// connection that starts with CONNECT must therefore reach the connection manager without its FIN. As between a gateway and
// a callee (see inbound_tunnel.go), the tunnel becomes a POST request whose last chunk marks the half-close:
//
//	EgressPort → chunkedName → the routes of OutboundHTTP
//	    ↕
//	chunkerName ⇄ chunkerEchoName
//
// Only ext_proc can change the bytes of a TCP connection. Its server is a script in the same Envoy, so a tunnel does not
// depend on the agent. The server's FIN ends the tunnel once its data has been delivered, because Envoy's router cannot
// keep the other direction open. The script must then close the client's connection, because a TCP proxy that waits to
// write to an internal listener never learns that the listener has closed the connection.
//
// These alternatives lose data. A TCP proxy's own tunneling closes the connection at the FIN over HTTP/1, and drops the end of
// a slow download over HTTP/2. Leaving ext_proc after the request's head drops the bytes that the filter has already sent.
const (
	chunkerName     = "out/connect/chunker" // serves ext_proc
	chunkerEchoName = "out/connect/echo"    // returns the script's output as the response
	chunkedName     = "out/connect"         // handles the request like the listener on EgressPort

	// chunkedLimit is how much passes between the TCP proxy and chunkedName at once. ext_proc has no flow control, so this
	// must be well below what the chunker passes for one tunnel in an iteration of the event loop.
	chunkedLimit = 128 << 10

	// peerKey holds the client's address.
	peerKey = "zt.peer"

	// firstBytesKey holds the reason why a connection does not start with TLS. Only that reason tells CONNECT from the other
	// methods before Envoy chooses a filter chain.
	firstBytesKey = "zt.first_bytes"
	connectReason = "HTTPS_PROXY_REQUEST"
)

//go:embed outbound_http_connect_half_close.lua
var chunkerScript string

// restoreConnect undoes the conversion of a request by chunkerScript or connectToPost.
const restoreConnect = `function envoy_on_request(handle)
  local headers = handle:headers()
  if headers:get(":method") ~= "POST" then return end
  if headers:get(":path") ~= "` + tunnelPath + `" then headers:replace(":authority", headers:get(":path"):sub(2)) end
  headers:replace(":method", "CONNECT")
  headers:remove(":path")
end
`

func (b *builder) restoreConnectFilter() *hcmv3.HttpFilter {
	script := luaFilter(restoreConnect)
	script.ClearRouteCache = wrapperspb.Bool(true)
	return b.httpFilter("connect", script)
}

// divertTunnels makes the listener on EgressPort convert the connections that start with CONNECT.
func (b *builder) divertTunnels(l *listenerv3.Listener) {
	l.ListenerFilters = append(l.ListenerFilters,
		&listenerv3.ListenerFilter{Name: "envoy.filters.listener.tls_inspector", ConfigType: &listenerv3.ListenerFilter_TypedConfig{
			TypedConfig: b.any(&tlsinspectorv3.TlsInspector{}),
		}},
		&listenerv3.ListenerFilter{Name: firstBytesKey, ConfigType: &listenerv3.ListenerFilter_TypedConfig{
			TypedConfig: b.any(&listenerstatev3.Config{OnAccept: []*setstatev3.FilterStateValue{
				filterStateValue(firstBytesKey, "%DOWNSTREAM_TRANSPORT_FAILURE_REASON%"),
			}}),
		}},
	)
	l.ListenerFiltersTimeout, l.ContinueOnListenerFiltersTimeout = durationpb.New(headersTimeout), true // pools connect in advance
	isTunnel := b.matches(b.filterStateInput(firstBytesKey), fullMatch(".*"+connectReason+".*"))
	l.FilterChainMatcher = matcherList(b.useChain(l.FilterChains[0].Name), &fieldMatch{Predicate: isTunnel, OnMatch: b.useChain(chunkedName)})
	chunker := &corev3.GrpcService_EnvoyGrpc{ClusterName: chunkerName, Authority: "chunker"}
	l.FilterChains = append(l.FilterChains, &listenerv3.FilterChain{Name: chunkedName, Filters: []*listenerv3.Filter{
		b.connectionState(shared(filterStateValue(socketKey, socketFormat)), shared(filterStateValue(peerKey, "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%"))),
		b.networkFilter("envoy.filters.network.ext_proc", &networkprocv3.NetworkExternalProcessor{
			StatPrefix:     "chunker",
			GrpcService:    &corev3.GrpcService{TargetSpecifier: &corev3.GrpcService_EnvoyGrpc_{EnvoyGrpc: chunker}},
			MessageTimeout: durationpb.New(0),
		}),
		b.networkFilter("envoy.filters.network.tcp_proxy", relayProxy(chunkedName)),
	}})
	b.addInternal(chunkerName, bufferLimit, b.networkFilter("envoy.filters.network.http_connection_manager", b.chunkerManager()))
	b.addInternal(chunkerEchoName, bufferLimit, b.networkFilter("envoy.filters.network.echo", &echov3.Echo{}))
	b.addInternal(chunkedName, chunkedLimit, b.networkFilter("envoy.filters.network.http_connection_manager", b.chunkedManager()))
}

// addInternal adds an internal listener with one filter chain, and the cluster that leads to it.
func (b *builder) addInternal(name string, limit uint32, filters ...*listenerv3.Filter) {
	l, c := makeInternal(newListener(name)), b.internalCluster(name, name)
	l.TrafficDirection, l.FilterChains = corev3.TrafficDirection_OUTBOUND, []*listenerv3.FilterChain{{Name: name, Filters: filters}}
	l.PerConnectionBufferLimitBytes, c.PerConnectionBufferLimitBytes = wrapperspb.UInt32(limit), wrapperspb.UInt32(limit)
	if name == chunkerName { // an idle connection would delay the replacement of Envoy
		c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), limitStreams(1), closeIdleAfter(time.Second))
	}
	b.addListener(l, 0, true)
	b.add(name, c)
}

// chunkerManager returns the connection manager that serves ext_proc.
func (b *builder) chunkerManager() *hcmv3.HttpConnectionManager {
	route := b.halfClosable(tunnel(chunkerEchoName))
	route.Match, route.GetRoute().UpgradeConfigs[0].ConnectConfig.AllowPost = everyPath(), true
	options := &corev3.Http2ProtocolOptions{}
	setWindows(options, localStreamWindow, localConnectionWindow)
	return &hcmv3.HttpConnectionManager{
		CodecType:   hcmv3.HttpConnectionManager_HTTP2,
		StatPrefix:  "chunker",
		HttpFilters: []*hcmv3.HttpFilter{b.httpFilter("chunker", luaFilter(chunkerScript)), b.router()},
		RouteSpecifier: &hcmv3.HttpConnectionManager_RouteConfig{RouteConfig: &routev3.RouteConfiguration{
			Name: chunkerName, ValidateClusters: wrapperspb.Bool(false),
			VirtualHosts: []*routev3.VirtualHost{{Name: chunkerName, Domains: []string{"*"}, Routes: []*routev3.Route{route}}},
		}},
		InternalAddressConfig: noInternalAddresses(),
		GenerateRequestId:     wrapperspb.Bool(false),
		StreamIdleTimeout:     durationpb.New(0),
		Http2ProtocolOptions:  options,
	}
}

// chunkedManager returns the connection manager that opens the converted tunnels. It lacks egressFilters, which every
// route for CONNECT skips, and denies a tunnel without a route as they would. It must deny all other requests, which
// reach it if a connection's first method merely starts like CONNECT.
func (b *builder) chunkedManager() *hcmv3.HttpConnectionManager {
	routed := allOf(b.matches(b.headerInput(":method"), equals("CONNECT")), not(b.matches(b.filterStateInput(routeStateKey), equals("-"))))
	hcm := b.callsManager(OutboundHTTP,
		b.restoreConnectFilter(),
		b.httpFilter(routeFilter, &httpsetstatev3.Config{}), // also makes Envoy replace the route of the POST request
		b.httpFilter("route", setFilterState(routeStateKey, "%ROUTE_NAME%")),
		b.httpFilter("unrouted", b.skipIf(routed, tunnelPolicy, &httprbacv3.RBAC{
			Matcher: asMatcher(b.action(ActionDefault, rbacv3.RBAC_DENY)), RulesStatPrefix: RBACStatPrefix,
		})),
	)
	hcm.CodecType = hcmv3.HttpConnectionManager_HTTP1
	hcm.DelayedCloseTimeout = durationpb.New(0)                                   // any other value drops the data that a client has not read within that time
	b.changeLogFields(hcm.AccessLog[0], func(fields map[string]*structpb.Value) { // describe the client's request
		fields["listener"], fields["method"] = structpb.NewStringValue(OutboundHTTP), structpb.NewStringValue("CONNECT")
		fields["peer"] = structpb.NewStringValue(stateFormat(peerKey))
		delete(fields, "path")
	})
	return hcm
}

// halfClosable removes the timeout of a tunnel's route, which would start at the client's half-close.
func (b *builder) halfClosable(r *routev3.Route) *routev3.Route {
	if b.host.HalfClosesTunnels {
		r.GetRoute().Timeout = durationpb.New(0)
	}
	return r
}
