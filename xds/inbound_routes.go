package xds

import (
	"slices"
	"strings"

	rbacv3 "github.com/envoyproxy/go-control-plane/envoy/config/rbac/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	filterchainv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/filter_chain/v3"
	httprbacv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/rbac/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	"google.golang.org/protobuf/types/known/anypb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/net/hostpattern"
	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// inboundRoutes returns the routes that forward a port's requests to the application, provided that the port
// accepts their Host header (see virtualHosts). The routes remove three kinds of headers:
//   - response headers that only proxies may set
//   - request headers that could override the authorized method or path
//   - request headers that are meant only for the proxy, such as a login token
func (b *builder) inboundRoutes(in *Inbound) *routev3.RouteConfiguration {
	removed := append(overrideHeaders(), externalAddress, protocolHeader, logintoken.Header, gatewayAccessHeader)
	if len(in.Entrances) > 0 {
		removed = append(removed, b.hideRecentHeader(logintoken.CrossSiteHeader)...)
	}
	return ignorePort(&routev3.RouteConfiguration{
		Name:                    InboundListener(in.Name),
		ResponseHeadersToRemove: b.proxyOnlyHeaders(),
		RequestHeadersToRemove:  removed,
		VirtualHosts:            b.virtualHosts(in),
	})
}

// route returns a route that forwards every request to the application.
func (in *Inbound) route() *routev3.Route {
	action := &routev3.RouteAction{ClusterSpecifier: &routev3.RouteAction_Cluster{Cluster: AppCluster(in.Name)}}
	in.setTimeouts(action)
	if in.Timeout > 0 {
		// Envoy ignores the route's timeout for HTTP/2 peers, because their route has a stream duration setting
		// (see routesByProtocol). A per-try timeout still applies until the response starts. The policy lists no
		// retry conditions, so it causes no retries.
		action.RetryPolicy = &routev3.RetryPolicy{PerTryTimeout: action.Timeout}
	}
	return &routev3.Route{Match: everyPath(), Action: &routev3.Route_Route{Route: action}}
}

// separateClients changes a port's routes so that no client is served under another client's login, and returns
// the routes. A login gets a connection that is never reused, unless the port has PerConnection and the login
// arrives over HTTP/1. Proxies use HTTP/1 only for connections that belong to a single client. An HTTP/2 connection
// may come from a proxy that has not yet learned about PerConnection.
func (in *Inbound) separateClients(rc *routev3.RouteConfiguration) *routev3.RouteConfiguration {
	if in.PerConnection {
		rc.RequestHeadersToRemove = append(rc.RequestHeadersToRemove, connectionHeader, firstRequestHeader)
	}
	for _, host := range rc.VirtualHosts {
		var routes []*routev3.Route
		for _, r := range host.Routes {
			if r.GetRoute() != nil {
				routes = append(routes, in.singleUseRoutes(r)...)
				if in.PerConnection {
					r.GetRoute().ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: perConnectionCluster(in.Name)}
				}
			}
			routes = append(routes, r)
		}
		host.Routes = routes
	}
	return rc
}

// ActionHost is the name of the RBAC action that denies a request because the port does not accept its Host
// header. It is used only if Config.ByAddress is true.
const ActionHost = reason.Host

// These expressions match a Host header that is an IP address with an optional port.
const (
	ipv4HostExpr = `\d+\.\d+\.\d+\.\d+(:\d+)?`
	ipHostExpr   = `(\d+\.\d+\.\d+\.\d+\.?|\[[0-9a-fA-F:.]+\])(:\d*)?`
)

// virtualHosts returns the virtual hosts that select the Host headers that a port accepts. If the mesh routes
// by address, a port without listed hosts accepts any Host, and other ports deny an unknown Host with
// ActionHost. If the mesh routes by name, an unknown Host gets a 404 response.
func (b *builder) virtualHosts(in *Inbound) []*routev3.VirtualHost {
	known := &routev3.VirtualHost{Name: in.Name, Domains: []string{"*"}, Routes: routesByProtocol(in.route())}
	if b.acceptsAnyHost(in) {
		return []*routev3.VirtualHost{known}
	}
	hosts := sortedSet(slices.Concat(in.Hosts, in.KubernetesHosts, in.ListedHosts, in.gatewayHosts()))
	known.Domains = hostDomains(slices.DeleteFunc(hosts, func(h string) bool { return h == names.AnyAddress })...)
	others := &routev3.VirtualHost{Name: in.Name + "/address", Domains: []string{"*"}}
	switch {
	case slices.Contains(in.ListedHosts, names.AnyAddress):
		others.Routes = in.routesForHost(ipHostExpr)
	case b.host.Pod && !b.c.ByAddress: // monitoring systems and StatefulSet peers call pods by IP address
		others.Routes = in.routesForHost(ipv4HostExpr)
	}
	if b.c.ByAddress {
		others.Routes = append(others.Routes, b.denyHost(in))
	}
	if others.Routes == nil {
		return []*routev3.VirtualHost{known}
	}
	return []*routev3.VirtualHost{known, others}
}

func (b *builder) acceptsAnyHost(in *Inbound) bool {
	return b.c.ByAddress && len(in.ListedHosts) == 0 || slices.Contains(in.gatewayHosts(), hostpattern.Any)
}

// routesForHost returns routes that forward a request to the application if its Host header matches a regular
// expression.
func (in *Inbound) routesForHost(expr string) []*routev3.Route {
	routes := routesByProtocol(in.route())
	for _, r := range routes {
		r.Match.Headers = append(r.Match.Headers, headerMatches(":authority", expr))
	}
	return routes
}

// denyHost returns a route that denies every request with ActionHost. A direct response alone would be
// reported without a reason, so the route replaces the external authorizer with an RBAC filter. That position
// is the last one for both mesh callers and plaintext callers, so every other reason takes precedence.
func (b *builder) denyHost(in *Inbound) *routev3.Route {
	deny := &httprbacv3.RBAC{Matcher: asMatcher(b.action(ActionHost, rbacv3.RBAC_DENY)), RulesStatPrefix: "zt_host_"}
	chain := &filterchainv3.FilterChain{}
	chain.Filters = append(chain.Filters, b.filterConfig("authorizer", deny)) // overrides the filter of the same name in authorizerChain
	return &routev3.Route{
		Name:   ActionHost,
		Match:  everyPath(),
		Action: &routev3.Route_DirectResponse{DirectResponse: &routev3.DirectResponseAction{Status: 403}},
		TypedPerFilterConfig: map[string]*anypb.Any{
			AuthorizerName(b.c.Workload, in.Name): b.any(&filterchainv3.FilterChainConfigPerRoute{FilterChain: chain}),
		},
	}
}

// setDefaultHost gives HTTP/1.0 requests without a Host header, such as load balancers' health checks, a host
// that the port accepts. It uses the workload's own name, because the name of a Service could change, and
// changing a listener drains its connections.
func (b *builder) setDefaultHost(hcm *hcmv3.HttpConnectionManager, in *Inbound) {
	if b.keepsListeners() {
		return
	}
	namespace, name, _ := strings.Cut(b.c.Workload, "/")
	host := name + "." + namespace + ".mesh"
	if !slices.Contains(in.Hosts, host) {
		host = in.Name + "." + host
	}
	hcm.HttpProtocolOptions.DefaultHostForHttp_10 = host
}

// gatewayHosts returns the hosts of all gateways of the port. Each wildcard is in Envoy's form, and so matches several labels.
// The port accepts these hosts from all of its callers, and not only from the gateways.
func (in *Inbound) gatewayHosts() []string {
	var hosts []string
	for _, e := range in.Entrances {
		hosts = slices.Concat(hosts, e.Hosts, e.IdleHosts, e.PlainHosts)
	}
	for i, host := range hosts {
		if hostpattern.Is(host) {
			hosts[i] = "*" + hostpattern.Suffix(host)
		}
	}
	return hosts
}
