package xds

import (
	"slices"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
)

// NTLM and Negotiate authenticate a connection, not a request. A connection that has carried such a login must
// therefore never carry another client's request.

// loginSchemes matches a credentials header that uses one of these schemes, in any case. Envoy joins repeated
// headers with commas. The prefix "nego" also covers Nego2, and \C matches bytes that are not valid UTF-8.
const loginSchemes = `(?i)(\C*,)?[ \t]*(ntlm|nego|kerberos)\C*`

// HintHeader is the response header in which a proxy suggests a setting that could make a failed request work.
const HintHeader = "x-ztmesh-hint"

// loginHint is the value of HintHeader if the application rejects a login. Envoy omits a header that is empty.
const loginHint = "%CEL(response.code == 401 || response.code == 407 ? " +
	"'logins that take several requests, such as NTLM, need perConnection on this port' : '')%"

// loginRoutes returns copies of a route that match only requests with a connection-bound login.
func loginRoutes(route *routev3.Route) (out []*routev3.Route) {
	for _, header := range []string{"authorization", "proxy-authorization"} {
		r := proto.CloneOf(route)
		r.Match.Headers = append(r.Match.Headers, headerMatches(header, loginSchemes))
		out = append(out, r)
	}
	return out
}

// loginCluster returns the name of the cluster that carries each request on a new connection to the application.
func loginCluster(port string) string { return AppCluster(port) + "/login" }

// singleUseRoutes returns the routes that divert a route's logins to loginCluster.
func (in *Inbound) singleUseRoutes(route *routev3.Route) []*routev3.Route {
	http2 := slices.ContainsFunc(route.Match.Headers, func(h *routev3.HeaderMatcher) bool { return h.Name == protocolHeader })
	if in.PerConnection && !http2 {
		return nil
	}
	routes := loginRoutes(route)
	for _, r := range routes {
		r.GetRoute().ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: loginCluster(in.Name)}
		if !in.PerConnection {
			r.ResponseHeadersToAdd = append(r.ResponseHeadersToAdd, setHeader(HintHeader, loginHint))
		}
	}
	return routes
}

// pooledLogins returns copies of a route that send logins through a separate connection pool for each value of a
// format string. Envoy keeps a pool for each value of shared, hashable filter state. The connection manager must
// have a set_filter_state filter named routeFilter.
func (b *builder) pooledLogins(route *routev3.Route, pool string) []*routev3.Route {
	state := setFilterState("zt.login", pool)
	state.OnRequestHeaders[0].FactoryKey = "envoy.hashable_string"
	state.OnRequestHeaders[0].SharedWithUpstream = setstatev3.FilterStateValue_ONCE
	routes := loginRoutes(route)
	for _, r := range routes {
		r.TypedPerFilterConfig = map[string]*anypb.Any{routeFilter: b.any(state)}
	}
	return routes
}

// separateExternalLogins returns the routes to an external service, extended so that each client connection sends
// its logins through a pool of its own. A second cluster is not used, because it would need its own endpoints.
// A request without credentials uses the shared pool, so the client has to log in again for each request.
func (b *builder) separateExternalLogins(routes []*routev3.Route) (out []*routev3.Route) {
	for _, route := range routes {
		out = append(append(out, b.pooledLogins(route, "%CONNECTION_ID%")...), route)
	}
	return out
}

// separatePlainLogins is like separateClients, but for the connection manager that calls pods without a sidecar. It
// returns the given route, preceded by routes that give each login over HTTP/2 a pool that is never used again.
func (b *builder) separatePlainLogins(hcm *hcmv3.HttpConnectionManager, route *routev3.Route) []*routev3.Route {
	b.addEarlyHeader(hcm, setHeader(protocolHeader, "%PROTOCOL%"))
	hcm.HttpFilters = slices.Insert(hcm.HttpFilters, 0, b.httpFilter(routeFilter, &httpstatev3.Config{}))
	logins := b.pooledLogins(route, "%UNIQUE_ID%")
	for _, r := range logins {
		r.Match.Headers = append(r.Match.Headers, headerMatches(protocolHeader, "HTTP/2"))
	}
	return append(logins, route)
}

// On a port with PerConnection, each client connection has its own connection between the proxies and its own
// connection to the application. The caller's proxy forwards the bytes of an intercepted connection if the dialed
// address selects the port (see Destination.Forwarded). Otherwise it routes each request through a connection pool
// that belongs to the client's connection.
// Either way, each new client connection costs a TLS handshake between the proxies.

const (
	// perConnectionIdleTimeout is how long the callee keeps an idle client connection. Envoy does not close a pool
	// together with its client connection, so this is also about how long an application connection outlives its client.
	perConnectionIdleTimeout = time.Minute
	// perConnectionMargin staggers the idle timeouts along the path, so that the hop nearest to the client closes first.
	perConnectionMargin = 5 * time.Second

	// connectionHeader identifies the client's connection, so that the caller's proxy sends all of its requests to the
	// same instance. The callee's proxy removes the header.
	connectionHeader = "x-ztmesh-connection"
)

// perConnectionCluster returns the name of the cluster that has one application connection for each client
// connection. It is separate from AppCluster, because clusters and routes are not updated at the same instant.
func perConnectionCluster(port string) string { return AppCluster(port) + "/connection" }

// callPerConnection configures the cluster of a destination with PerConnection, for both the TCP proxy and the
// router. The cluster offers no fixed ALPN protocol, because a forwarded client may use either HTTP version.
func (b *builder) callPerConnection(c *clusterv3.Cluster, d *Destination) {
	c.ConnectionPoolPerDownstreamConnection = true
	c.ConnectTimeout = durationpb.New(tcpConnectTimeout)
	c.TransportSocket = b.tlsSocket(b.clientContext(d))
	b.balanceByHash(c, hashHeader(connectionHeader))
	b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) {
		closeIdleAfter(perConnectionIdleTimeout - perConnectionMargin)(o)
		if d.Protocol == HTTP { // see separateClients
			o.UpstreamProtocolOptions = &upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig_{ExplicitHttpConfig: http1()}
		}
	})
}
