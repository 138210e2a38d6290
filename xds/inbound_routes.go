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
		RequestHeadersToRemove:  append(overrideHeaders(), externalAddress, protocolHeader, logintoken.Header, entranceHeader),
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

// overrideHeaders returns the headers that some frameworks use to override a request's path or method. They
// are unsafe because the policy authorizes only the original path and method.
func overrideHeaders() []string {
	return []string{
		"x-http-method", "x-http-method-override", "x-method-override",
		"x-original-url", "x-rewrite-url",
	}
}
