package xds

import (
	"slices"
	"strings"

	xcorev3 "github.com/cncf/xds/go/xds/core/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	httpsetstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// The listener on EgressPort forwards each CONNECT request for a host outside the mesh to an internal listener, which
// opens or denies the tunnel. The listener on EgressPort cannot do that itself, because explaining a denial and matching
// an address range require settings that would drain the listeners of running proxies.
const (
	tunnelsName = "out/sort/tunnels" // LDS, RDS and CDS

	// socketHeader describes the application's connection to the internal listener. It replaces a client's header.
	socketHeader = "x-ztmesh-socket"

	tunnelPolicy     = "envoy.filters.http.rbac"
	tunnelAddressKey = "zt.sort.address"
)

// forwardTunnels adds the route to the tunnel listener to the given virtual hosts, and returns them.
func (b *builder) forwardTunnels(hosts []*routev3.VirtualHost) []*routev3.VirtualHost {
	if !b.hasClassifier() {
		return hosts
	}
	for _, host := range hosts {
		for _, r := range host.Routes { // a virtual host would also remove the reason from the tunnel listener's responses
			r.ResponseHeadersToRemove = append(r.ResponseHeadersToRemove, host.ResponseHeadersToRemove...)
		}
		host.ResponseHeadersToRemove = nil
		r := tunnel(tunnelsName)
		r.GetRoute().UpgradeConfigs[0].ConnectConfig = nil // forward the request instead of opening the tunnel
		Limits{}.setTimeouts(r.GetRoute())
		r.TypedPerFilterConfig = b.skipEgressFilters()
		r.RequestHeadersToAdd = []*corev3.HeaderValueOption{setHeader(socketHeader, socketFormat)}
		if b.host.HalfClosesTunnels { // Envoy omits an empty header
			r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader(socketHeader, stateFormat(socketKey)))
		}
		host.Routes = slices.Insert(host.Routes, 0, r)
	}
	return hosts
}

// addTunnelListener adds the listener for CONNECT requests, and the cluster that leads to it.
func (b *builder) addTunnelListener() {
	const host = "request.host.lowerAscii().split(':')[0]"
	address := b.computed(tunnelAddressKey, "request.host.startsWith('[')?request.host.split(']')[0].substring(1):"+host)
	address.FactoryKey = "envoy.network.ip" // leaves the key unset for a name
	hcm := b.outboundManager(classifierStatPrefix, tunnelsName,
		b.httpFilter("zt.authority", &httpsetstatev3.Config{ClearRouteCache: true, OnRequestHeaders: []*setstatev3.FilterStateValue{
			address, shared(b.computed(dialedNameKey, plainName(host))),
		}}),
		b.httpFilter(routeFilter, &httpsetstatev3.Config{}),
		b.httpFilter(tunnelPolicy, denyAllHTTP()), // each route overrides the policy
	)
	hcm.AccessLog = hcm.AccessLog[1:]           // the listener on EgressPort writes the line to stdout
	hcm.DelayedCloseTimeout = durationpb.New(0) // any other value drops the data that a client has not read within that time
	hcm.UpgradeConfigs = []*hcmv3.HttpConnectionManager_UpgradeConfig{{UpgradeType: "CONNECT"}}
	hcm.LocalReplyConfig.Mappers = append(b.explainTunnelDenials(), hcm.LocalReplyConfig.Mappers...)
	b.logClassifiedRequests(hcm)

	c := b.internalCluster(tunnelsName, tunnelsName)
	c.TypedExtensionProtocolOptions = b.httpOptions(http1(), closeIdleAfter(externalIdleTimeout))
	if b.host.HalfClosesTunnels {
		hcm.HttpFilters = slices.Insert(hcm.HttpFilters, 0, b.restoreConnectFilter())
		b.changeHTTPOptions(c, b.postTunnels)
	}
	b.addListener(makeInternal(b.callsListener(tunnelsName, hcm)), 0, true)
	b.add(tunnelsName, c)
}

// explainTunnelDenials returns the response mappers that tell a client why its tunnel was denied.
// They match filter state, because RBAC sends its denial before it stores its metadata.
func (b *builder) explainTunnelDenials() (out []*hcmv3.ResponseMapper) {
	service := stateFormat(classifiedServiceKey)
	for _, d := range []struct{ verdict, reason, text string }{
		{VerdictNotInspectable, VerdictNotInspectable, "the proxy cannot inspect a tunnel to %REQ(:AUTHORITY)%, and the service " + service +
			" allows this workload only requests that the proxy can inspect; use an http:// URL, to which the proxy adds TLS, " +
			"or set tls.passthrough on the service and grant it without methods, paths and conditions"},
		{VerdictForbidden, VerdictForbidden, "%REQ(:AUTHORITY)% is a reserved address, which the service " + service + " may reach only with an Exception"},
		{VerdictNotAccepted, "%RESPONSE_CODE_DETAILS%", "the service " + service + " accepts no tunnels, because it belongs to another namespace " +
			"and this workload has not accepted it"},
		{VerdictBlock, "%RESPONSE_CODE_DETAILS%", "a Block denies the calls to " + service + "; the header " + ReasonHeader + " names the Block"},
	} {
		out = append(out, &hcmv3.ResponseMapper{
			Filter:             b.celFilter(stateIs(classifiedVerdictKey, d.verdict)),
			HeadersToAdd:       []*corev3.HeaderValueOption{setHeader(ReasonHeader, d.reason), decisionID()},
			BodyFormatOverride: filterStateValue("", d.text+"\n").GetFormatString(),
		})
	}
	return out
}

// tunnelRoutes returns the routes of the tunnel listener.
func (b *builder) tunnelRoutes() *routev3.RouteConfiguration {
	rc := newOutboundRoutes(tunnelsName)
	rules := b.c.refusingRules()
	for _, host := range rules.hosts() {
		var routes []*routev3.Route
		byPort := rules.matching(host)
		named := stateEndsWith(dialedNameKey, strings.TrimPrefix(host, "*")) // the key is set only if the host is a plain DNS name
		for _, port := range sortedPorts(byPort) {
			r := byPort[port]
			routes = append(routes, b.tunnelRoute(r, r.selection(b.c), named))
		}
		for _, r := range rules.matchingRanges(host) {
			routes = append(routes, b.rangeTunnelRoute(r, r.selection(b.c), named))
		}
		rc.VirtualHosts = append(rc.VirtualHosts, &routev3.VirtualHost{Name: host, Domains: hostDomains(host), Routes: append(routes, b.ungrantedTunnel())})
	}
	var routes []*routev3.Route
	for _, r := range slices.Backward(b.c.addressRules()) {
		inRange := &typematcherv3.AddressMatcher{}
		for _, p := range r.ranges {
			inRange.Ranges = append(inRange.Ranges, &xcorev3.CidrRange{AddressPrefix: p.Addr().String(), PrefixLen: wrapperspb.UInt32(uint32(max(p.Bits(), 0)))})
		}
		addressed := &typematcherv3.FilterStateMatcher{Key: tunnelAddressKey, Matcher: &typematcherv3.FilterStateMatcher_AddressMatch{AddressMatch: inRange}}
		for _, r.port = range r.ports() {
			routes = append(routes, b.tunnelRoute(r.classifierRule, r.selection(b.c, r.port), addressed))
		}
		if r.hasPortRanges() {
			routes = append(routes, b.rangeTunnelRoute(r.classifierRule, r.selection(b.c, r.port), addressed))
		}
	}
	rc.VirtualHosts = append(rc.VirtualHosts, &routev3.VirtualHost{Name: ReasonNoGrant, Domains: []string{"*"}, Routes: append(routes, b.ungrantedTunnel())})
	return rc
}

// tunnelRoute returns the route for the tunnels to the port of a rule whose destination matches.
func (b *builder) tunnelRoute(r classifierRule, s selection, destination *typematcherv3.FilterStateMatcher) *routev3.Route {
	// The proxy can inspect the plain requests in a tunnel to a port without TLS, and the TLS that it terminates.
	inspected := s.verdict == VerdictNotInspectable && (r.Plaintext || !r.hasPort(r.port) || r.TerminateTLS && b.hasInstanceCA())
	var route *routev3.Route
	switch {
	case s.verdict == VerdictGrant || inspected:
		route = b.openTunnel(r, s)
	case s.verdict == VerdictNoGrant:
		route = b.ungrantedTunnel(filterStateValue(classifiedVerdictKey, s.verdict), filterStateValue(classifiedServiceKey, s.service))
	default:
		route = tunnel(r.namingCluster())
		route.TypedPerFilterConfig = b.routeState(filterStateValue(classifiedVerdictKey, s.verdict), filterStateValue(classifiedServiceKey, s.service))
		b.setTunnelPolicy(route, s.action, rbacv3.RBAC_DENY)
	}
	route.Match.Headers, route.Match.FilterState = []*routev3.HeaderMatcher{authorityPort(r.port)}, []*typematcherv3.FilterStateMatcher{destination}
	return route
}

// rangeTunnelRoute is like tunnelRoute for all port ranges of the rule's service.
func (b *builder) rangeTunnelRoute(r classifierRule, s selection, destination *typematcherv3.FilterStateMatcher) *routev3.Route {
	route := b.tunnelRoute(r, s, destination)
	route.Match.Headers = []*routev3.HeaderMatcher{authorityPortIn(r.PortRanges)}
	if s.verdict == VerdictGrant && s.kind != kindAddress { // replaces the port that openTunnel has set
		b.addRouteState([]*routev3.Route{route}, forEnvoy(shared(b.computed(localAddressKey, "'0.0.0.0:'+request.host.split(':')[1]"))))
	}
	return route
}

// namingCluster returns the cluster of a route that denies every tunnel. The cluster receives no connection, but it
// names the service in the traffic counts.
func (r classifierRule) namingCluster() string {
	switch {
	case r.forwardsConnections():
		return r.connectionCluster(r.host, r.Port)
	case r.Gateway == nil:
		return r.requestCluster(r.host, r.Port)
	case r.Gateway.Problem == "":
		return GatewayCluster(r.Service, r.Gateway.Name, false)
	}
	return string(inspectNothing) // the service has no cluster
}

// openTunnel returns a route that opens a tunnel to the classifier's second stage.
func (b *builder) openTunnel(r classifierRule, s selection) *routev3.Route {
	local := "0.0.0.0:" + portText(r.port) // only the port has a meaning
	if s.kind == kindAddress {
		local = "%REQ(:AUTHORITY)%"
	}
	route := tunnel(string(s.inspection))
	Limits{}.setTimeouts(route.GetRoute())
	route.TypedPerFilterConfig = b.routeState(
		shared(filterStateValue(originKey, originTunnel)),
		shared(filterStateValue(selectionKey, s.String())),
		shared(filterStateValue(requestsKey, loopChain)),
		shared(filterStateValue(socketKey, "%REQ("+socketHeader+")%")),
		forEnvoy(shared(filterStateValue(localAddressKey, local))),
	)
	route.TypedPerFilterConfig[tunnelPolicy] = b.any(&httprbacv3.RBACPerRoute{}) // the second stage logs and counts the connection
	return route
}

// ungrantedTunnel returns a route that denies every tunnel for lack of a grant, and sets the given filter state.
func (b *builder) ungrantedTunnel(values ...*setstatev3.FilterStateValue) *routev3.Route {
	route := b.noGrant()
	route.Match, route.TypedPerFilterConfig = connectMatch(), b.routeState(values...)
	b.setTunnelPolicy(route, ReasonNoGrant, rbacv3.RBAC_ALLOW) // as in egressPolicies
	return route
}

// setTunnelPolicy makes the policy choose one action for all requests on a route.
func (b *builder) setTunnelPolicy(route *routev3.Route, action string, verdict rbacv3.RBAC_Action) {
	route.TypedPerFilterConfig[tunnelPolicy] = b.any(&httprbacv3.RBACPerRoute{
		Rbac: &httprbacv3.RBAC{Matcher: asMatcher(b.action(action, verdict)), RulesStatPrefix: RBACStatPrefix},
	})
}
