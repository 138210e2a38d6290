package xds

import (
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"

	"github.com/ztmesh/ztmesh/internal/wire/logintoken"
)

// inboundRoutes returns the routes that forward a port's requests to the application, provided that the port
// accepts their Host header (see virtualHosts). The routes remove three kinds of headers:
//   - response headers that only proxies may set
//   - request headers that could override the authorized method or path
//   - request headers that are meant only for the proxy, such as a login token
func (b *builder) inboundRoutes(in *Inbound) *routev3.RouteConfiguration {
	return ignorePort(&routev3.RouteConfiguration{
		Name:                    InboundListener(in.Name),
		ResponseHeadersToRemove: b.proxyOnlyHeaders(),
		RequestHeadersToRemove:  append(overrideHeaders(), externalAddress, protocolHeader, logintoken.Header, gatewayAccessHeader),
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
