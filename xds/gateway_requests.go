package xds

import (
	"cmp"
	"regexp"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// gatewayPortHeader passes gatewayPortKey from the connection manager to the routes, which select the virtual host by
// it. Callers cannot set this header, and it is removed before the request leaves the gateway.
const gatewayPortHeader = "x-ztmesh-service"

// gatewayRequestFilter returns the connection manager that authorizes and forwards the requests for external services.
func (b *builder) gatewayRequestFilter() *listenerv3.Filter {
	w := b.c.Workload
	hcm := b.loggedConnectionManager("in_"+EgressGatewayPort,
		b.httpFilter("envoy.filters.http.health_check", healthResponder()),
		b.httpFilter(routeFilter, setFilterState(routeStateKey, "%ROUTE_NAME%")),
		b.httpFilterByECDS(ShadowName(w, EgressGatewayPort), emptyChain()),
		b.httpFilterByECDS(PolicyName(w, EgressGatewayPort), b.denyAllChain()),
	)
	// Only HTTP/2 has pings, which let the gate terminate the requests of a caller that has lost access.
	hcm.CodecType = hcmv3.HttpConnectionManager_HTTP2
	hcm.Http2ProtocolOptions.ConnectionKeepalive = &corev3.KeepaliveSettings{Interval: durationpb.New(pingInterval), Timeout: durationpb.New(pingTimeout)}
	hcm.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(b.c.MaxConnectionAge)
	b.listenerWindows(hcm, peerStreamWindow, peerConnectionWindow)
	// The server learns neither the caller's identity nor its address.
	hcm.ForwardClientCertDetails, hcm.SetCurrentClientCertDetails, hcm.SkipXffAppend = hcmv3.HttpConnectionManager_SANITIZE, nil, true
	b.addEarlyHeader(hcm, setHeader(gatewayPortHeader, stateFormat(gatewayPortKey)))
	hcm.LocalReplyConfig = explainDenial()
	hcm.LocalReplyConfig.Mappers = append(hcm.LocalReplyConfig.Mappers, explainMaxConnections(retryHeader()), b.markRetriable(), explainTooLarge())
	b.reportDeadlines(hcm)
	b.logRequestFailures(hcm)
	b.countServed(hcm, &Inbound{Name: stateFormat(gatewayPortKey)})
	b.logOpenStreams(hcm)
	hcm.RouteSpecifier = routesByRDS(InboundListener(EgressGatewayPort))
	return b.networkFilter("envoy.filters.network.http_connection_manager", hcm)
}

// gatewayRequestResources builds the routes and the policies behind gatewayRequestFilter. Each service has a virtual
// host of its own, whose routes match only that service's hosts and ports. The policy has this structure:
//
//	route = ext/shop/pay  → Blocks, form and rules of the service, as on a served port
//	otherwise             → DENY host
func (b *builder) gatewayRequestResources() {
	rc := &routev3.RouteConfiguration{Name: InboundListener(EgressGatewayPort), VhostHeader: gatewayPortHeader, RequestHeadersToRemove: []string{gatewayPortHeader}}
	rules, shadows, headers := map[string]*onMatch{}, map[string]*onMatch{}, map[string][]string{}
	var allRules, shadowRules []Rule
	for _, s := range b.c.Forwarded() {
		if len(s.RequestGate) == 0 {
			continue
		}
		rc.VirtualHosts = append(rc.VirtualHosts, b.forwardedHost(s.destination(), s.Excluded))
		route, in := externalRoute(s.Service), s.inbound()
		rules[route], headers[route] = b.denyBlocked(s.Blocks, asOnMatch(b.requestMatcher(in, s.Rules))), s.ProtectedHeaders
		allRules = append(allRules, s.Rules...)
		if s.Shadow != nil {
			shadows[route], shadowRules = asOnMatch(b.requestMatcher(in, s.Shadow.Rules)), append(shadowRules, s.Shadow.Rules...)
		}
	}
	b.add(rc.Name, rc)

	byRoute, shadow := b.filterStateInput(routeStateKey), emptyChain()
	if len(shadows) > 0 {
		shadow = b.policyChain(inputsOf(shadowRules), &httprbacv3.RBAC{
			ShadowMatcher: asMatcher(b.byExact(byRoute, shadows, b.action(ActionMesh, rbacv3.RBAC_ALLOW))), ShadowRulesStatPrefix: RBACStatPrefix,
		})
	}
	b.addExtension(ShadowName(b.c.Workload, EgressGatewayPort), shadow)
	n := inputsOf(allRules)
	n.routeHeaders = headers
	b.addExtension(PolicyName(b.c.Workload, EgressGatewayPort), b.policyChain(n, &httprbacv3.RBAC{
		Matcher: asMatcher(b.byExact(byRoute, rules, b.action(ActionHost, rbacv3.RBAC_DENY))), RulesStatPrefix: RBACStatPrefix,
	}))
}

// forwardedHost returns the virtual host of one service. It combines the virtual hosts that a caller without a gateway
// would have for the service.
func (b *builder) forwardedHost(e Egress, excluded []Egress) *routev3.VirtualHost {
	if e.Plaintext && e.hasPort(defaultHTTPPort) {
		e.Port = defaultHTTPPort // the caller has chosen the port, and omits only the scheme's default
	}
	var hosts []*routev3.VirtualHost
	b.withOnly(e, func(alone *builder) { hosts = alone.externalHosts() })
	hosts = append(hosts, b.excludedHosts(&e, excluded)...)
	// An exact host precedes the wildcards, and a longer wildcard precedes a shorter one.
	slices.SortStableFunc(hosts, func(x, y *routev3.VirtualHost) int {
		return cmp.Or(strings.Count(x.Domains[0], "*")-strings.Count(y.Domains[0], "*"), len(y.Domains[0])-len(x.Domains[0]))
	})
	out := &routev3.VirtualHost{Name: e.Service, Domains: []string{e.Service}}
	for _, host := range hosts {
		authority := "(?i)" + strings.Replace(regexp.QuoteMeta(host.Domains[0]), `\*`, ".+", 1) + `(:\d+)?`
		for _, r := range onlyIf(host.Routes, headerMatches(":authority", authority)) {
			r.RequestHeadersToRemove = slices.Concat(r.RequestHeadersToRemove, host.RequestHeadersToRemove)
			r.ResponseHeadersToRemove = slices.Concat(r.ResponseHeadersToRemove, b.proxyOnlyHeaders())
			r.ResponseHeadersToAdd = slices.Concat(r.ResponseHeadersToAdd, host.ResponseHeadersToAdd)
			out.Routes = append(out.Routes, r)
		}
	}
	return out
}

// excludedHosts returns virtual hosts that deny the requests for the excluded hosts and ports of a service. They have no
// route for the service's other ports.
func (b *builder) excludedHosts(e *Egress, excluded []Egress) (out []*routev3.VirtualHost) {
	for _, x := range excluded {
		if x.Protocol == TCP {
			continue
		}
		// A request that names none of the service's ports goes to the default port. If that port is excluded, only the
		// requests that name a remaining port escape the denial.
		deniesDefault := x.hasPort(e.Port)
		var ports []string
		for _, port := range e.ports() {
			if x.hasPort(port) != deniesDefault {
				ports = append(ports, portText(port))
			}
		}
		for _, host := range x.Hosts {
			routes := []*routev3.Route{b.noGrant()}
			if ports != nil {
				named := headerMatches(":authority", ".*:("+strings.Join(ports, "|")+")")
				named.InvertMatch = deniesDefault
				onlyIf(routes, named)
			}
			out = append(out, &routev3.VirtualHost{Domains: []string{host}, Routes: routes})
		}
	}
	return out
}

// withOnly calls f with a builder whose configuration has e as its only external service. The function must not add
// resources.
func (b *builder) withOnly(e Egress, f func(*builder)) {
	c := *b.c
	c.Egress = []Egress{e}
	alone := &builder{c: &c, host: b.host}
	f(alone)
	b.errs = append(b.errs, alone.errs...)
}
