package xds

import (
	"cmp"
	"slices"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	preservecasev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/header_formatters/preserve_case/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The sorter's connection manager authorizes nothing and changes as little as possible. It forwards the requests for
// external services to loopListener, which treats them like any other call. A request that it passes to its dialed
// address therefore never meets a service's routes, clusters or credential.
const (
	sortedRoutes       = "out/sort/requests" // RDS
	sortLoopCluster    = "out/sort/loop"     // connects to loopListener
	passRequestCluster = "out/sort/pass"     // passCluster for requests

	// These headers keep the client's values while Envoy works with its own.
	clientUpgradeHeader = "x-ztmesh-upgrade"
	clientSchemeHeader  = "x-ztmesh-scheme"

	dialedAddressKey = "zt.sort.dialed"
	bareHostKey      = "zt.sort.host" // the Host without its port
)

// sortedRequestsManager returns the connection manager that sorts intercepted requests by their Host.
func (b *builder) sortedRequestsManager() *hcmv3.HttpConnectionManager {
	hcm := &hcmv3.HttpConnectionManager{
		StatPrefix:     sortStatPrefix,
		RouteSpecifier: routesByRDS(sortedRoutes),
		HttpFilters: []*hcmv3.HttpFilter{
			b.httpFilter("zt.dialed", &httpsetstatev3.Config{ClearRouteCache: true, OnRequestHeaders: []*setstatev3.FilterStateValue{
				filterStateValue(dialedAddressKey, "%DOWNSTREAM_LOCAL_ADDRESS%"),
			}}),
			b.httpFilter(routeFilter, &httpsetstatev3.Config{}),
			b.passedReconnectFilter(),
			b.router(),
		},
		UpgradeConfigs:            []*hcmv3.HttpConnectionManager_UpgradeConfig{{UpgradeType: "websocket"}, {UpgradeType: "CONNECT"}},
		InternalAddressConfig:     noInternalAddresses(),
		SkipXffAppend:             true,
		GenerateRequestId:         wrapperspb.Bool(false),
		ForwardClientCertDetails:  hcmv3.HttpConnectionManager_ALWAYS_FORWARD_ONLY,
		StreamIdleTimeout:         durationpb.New(0),
		CommonHttpProtocolOptions: &corev3.HttpProtocolOptions{},
		Http2ProtocolOptions:      &corev3.Http2ProtocolOptions{AllowConnect: true, MaxConcurrentStreams: wrapperspb.UInt32(DefaultMaxConnections)},
		AccessLog:                 b.accessLog("http"),
	}
	b.listenerWindows(hcm, localStreamWindow, localConnectionWindow)
	passUnchanged(hcm)
	http1 := hcm.HttpProtocolOptions
	http1.HeaderKeyFormat, http1.DefaultHostForHttp_10 = b.preserveCase(), missingHost
	// Some clients offer TLS on ordinary requests (RFC 2817), and Envoy closes a connection after a declined upgrade.
	http1.IgnoreHttp_11Upgrade = []*typematcherv3.StringMatcher{{IgnoreCase: true, MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: "TLS/"}}}
	// Envoy forwards only the upgrades that its configuration names, so every upgrade is disguised as a WebSocket.
	b.addEarlyHeader(hcm, setHeader(clientUpgradeHeader, "%REQ(UPGRADE)%"))
	b.addEarlyHeader(hcm, &corev3.HeaderValueOption{Header: &corev3.HeaderValue{Key: "upgrade", Value: "websocket"}, AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS})
	b.addEarlyHeader(hcm, setHeader(clientSchemeHeader, "%REQ(X-FORWARDED-PROTO)%"))

	b.countCalls(hcm)
	b.logSortedRequests(hcm)
	for _, l := range hcm.AccessLog { // loopListener logs the requests that have no verdict
		l.Filter = allFilters(l.Filter, b.celFilter(hasState(sortedVerdictKey)))
	}
	return hcm
}

func (b *builder) preserveCase() *corev3.Http1ProtocolOptions_HeaderKeyFormat {
	return &corev3.Http1ProtocolOptions_HeaderKeyFormat{HeaderFormat: &corev3.Http1ProtocolOptions_HeaderKeyFormat_StatefulFormatter{
		StatefulFormatter: b.filterConfig("preserve_case", &preservecasev3.PreserveCaseFormatterConfig{ForwardReasonPhrase: true}),
	}}
}

// sortedRequestResources builds the routes of sortedRequestsManager and the clusters that only they use.
func (b *builder) sortedRequestResources() {
	rc := ignorePort(&routev3.RouteConfiguration{Name: sortedRoutes, RequestHeadersToRemove: []string{clientUpgradeHeader, clientSchemeHeader}})
	rules := b.interceptedRules()
	contested := rules.contestedPorts()
	unnamed := func() []*routev3.Route {
		nobody := forwardedRequest(sortLoopCluster)
		nobody.Match.FilterState = []*typematcherv3.FilterStateMatcher{stateEndsWith(originKey, originNobody)}
		return withTunnels(slices.Concat([]*routev3.Route{nobody}, b.rangeRequests(contested), []*routev3.Route{b.otherRequest()}))
	}
	for _, host := range rules.hosts() {
		var routes []*routev3.Route
		byPort := rules.matching(host)
		for _, port := range sortedPorts(byPort) {
			if r := byPort[port]; r.Protocol != TCP {
				list := []*routev3.Route{b.serviceRequest(r)}
				if r.ExplicitOnly { // see refusingRules
					list = append(b.rangeRequests(contested), list...)
				}
				for _, route := range list {
					route.Match.FilterState = append(route.Match.FilterState, stateEndsWith(dialedAddressKey, ":"+portText(port)))
				}
				routes = append(routes, list...)
			}
		}
		if len(routes) > 0 && host != missingHost { // any namespace can declare that host, and Envoy rejects duplicate domains
			rc.VirtualHosts = append(rc.VirtualHosts, &routev3.VirtualHost{Name: host, Domains: hostDomains(host), Routes: append(routes, unnamed()...)})
		}
	}
	rc.VirtualHosts = append(rc.VirtualHosts,
		&routev3.VirtualHost{Name: missingHost, Domains: []string{missingHost}, Routes: b.requestsWithoutHost(unnamed())},
		&routev3.VirtualHost{Name: kindOther, Domains: []string{"*"}, Routes: unnamed()})
	b.add(sortedRoutes, rc)

	for _, c := range []*clusterv3.Cluster{newPassCluster(passRequestCluster), b.internalCluster(rangeRequestCluster, string(inspectNothing))} {
		c.ConnectionPoolPerDownstreamConnection = true // NTLM and Negotiate authenticate a connection, and shareRange describes one
		http1 := http1Options()
		http1.HeaderKeyFormat = b.preserveCase()
		c.TypedExtensionProtocolOptions = b.httpOptions(nil, clientProtocol(http1), closeIdleAfter(externalIdleTimeout))
		b.add(c.Name, c)
	}
}

// serviceRequest returns the route for the requests that a rule of an HTTP service matches. If the service lists the
// dialed port, that port replaces the one in the Host, by which loopListener selects the service.
func (b *builder) serviceRequest(r sortRule) *routev3.Route {
	if !r.granted {
		return b.refusedRequest(VerdictNoGrant, r.Service)
	}
	route := forwardedRequest(sortLoopCluster)
	if r.hasPort(r.port) {
		route.TypedPerFilterConfig = b.routeState(b.computed(bareHostKey, `re.extract(request.host, '^(.*?)(:[0-9]*)?$', '\\1')`))
		route.GetRoute().HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: stateFormat(bareHostKey) + ":" + portText(r.port)}
	}
	return route
}

// sortLoop returns the cluster that carries connections and requests to loopListener.
func (b *builder) sortLoop() *clusterv3.Cluster {
	c := b.internalCluster(sortLoopCluster, loopListener)
	c.TypedExtensionProtocolOptions = b.httpOptions(nil, clientProtocol(http1Options()), closeIdleAfter(time.Minute)) // before the listener closes them
	return c
}

// clientProtocol makes a cluster use the HTTP version of each request's client.
func clientProtocol(http1 *corev3.Http1ProtocolOptions) func(*upstreamhttpv3.HttpProtocolOptions) {
	http2 := &corev3.Http2ProtocolOptions{AllowConnect: true}
	setWindows(http2, localStreamWindow, trafficConnectionWindow) // Envoy opens at most 1,024 streams on a connection
	return func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.UpstreamProtocolOptions = &upstreamhttpv3.HttpProtocolOptions_UseDownstreamProtocolConfig{
			UseDownstreamProtocolConfig: &upstreamhttpv3.HttpProtocolOptions_UseDownstreamHttpConfig{HttpProtocolOptions: http1, Http2ProtocolOptions: http2},
		}
	}
}

// otherRequest returns the route for the requests that match no external service.
func (b *builder) otherRequest() *routev3.Route {
	if b.refusesOthers() {
		return b.refusedRequest(VerdictRefused, "")
	}
	r := forwardedRequest(passRequestCluster)
	r.TypedPerFilterConfig = b.routeState(filterStateValue(sortedVerdictKey, VerdictPassed))
	r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, setHeader(flagsHeader, "%RESPONSE_FLAGS%"))
	return r
}

// withTunnels precedes each route with a copy for CONNECT requests, because the dialed server may be a proxy.
func withTunnels(routes []*routev3.Route) (out []*routev3.Route) {
	for _, r := range routes {
		tunnel := proto.CloneOf(r)
		tunnel.Match.PathSpecifier = connectMatch().PathSpecifier
		out = append(out, tunnel, r)
	}
	return out
}

// requestsWithoutHost returns the routes for HTTP/1.0 requests that have no Host. The dialed name takes its place if it
// belongs to an HTTP service, whose rules would otherwise be skipped. The given routes handle the other requests.
func (b *builder) requestsWithoutHost(others []*routev3.Route) []*routev3.Route {
	named := forwardedRequest(sortLoopCluster)
	named.Match.FilterState = []*typematcherv3.FilterStateMatcher{stateEndsWith(selectionKey, "|"+kindHTTP)}
	named.GetRoute().HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: stateFormat(dialedNameKey) + ":%DOWNSTREAM_LOCAL_PORT%"}
	for _, other := range others {
		if action := other.GetRoute(); action != nil {
			action.HostRewriteSpecifier = &routev3.RouteAction_HostRewrite{HostRewrite: "%DOWNSTREAM_LOCAL_ADDRESS%"}
		}
	}
	return append([]*routev3.Route{named}, others...)
}

// forwardedRequest returns a route that sends every request to a cluster, with the headers that the client sent.
func forwardedRequest(cluster string) *routev3.Route {
	action := &routev3.RouteAction{ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: cluster}}
	Limits{}.setTimeouts(action)
	return &routev3.Route{
		Name: cluster, Match: everyPath(), Action: &routev3.Route_Route{Route: action},
		RequestHeadersToRemove: []string{"x-forwarded-proto"},
		RequestHeadersToAdd: []*corev3.HeaderValueOption{ // Envoy omits an empty header
			setHeader("upgrade", "%REQ("+clientUpgradeHeader+")%"), setHeader("x-forwarded-proto", "%REQ("+clientSchemeHeader+")%"),
		},
	}
}

// refusedRequest returns a route that denies every request for lack of a grant. The service may be empty.
func (b *builder) refusedRequest(verdict, service string) *routev3.Route {
	r := b.noGrant()
	r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, decisionID())
	r.TypedPerFilterConfig = b.routeState(filterStateValue(sortedVerdictKey, verdict), filterStateValue(sortedServiceKey, cmp.Or(service, "-")))
	return r
}

// routeState returns the route settings that make the filter named routeFilter set additional filter state.
func (b *builder) routeState(values ...*setstatev3.FilterStateValue) map[string]*anypb.Any {
	return map[string]*anypb.Any{routeFilter: b.any(&httpsetstatev3.Config{OnRequestHeaders: values})}
}

// stateEndsWith returns a route condition on the end of a filter state value.
func stateEndsWith(key, suffix string) *typematcherv3.FilterStateMatcher {
	return &typematcherv3.FilterStateMatcher{Key: key, Matcher: &typematcherv3.FilterStateMatcher_StringMatch{
		StringMatch: &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Suffix{Suffix: suffix}},
	}}
}
