package xds

import (
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Idle timeouts for connections to the application.
const (
	// appIdleTimeout applies to HTTP/1.1. It must be shorter than the application's own idle timeout, such as the
	// 2 s that Gunicorn uses. Otherwise a request could be lost if the application closes the connection just as
	// the proxy reuses it.
	appIdleTimeout = time.Second
	// http2AppIdleTimeout releases the connections that a burst of requests has opened to an HTTP/2 application.
	http2AppIdleTimeout = time.Minute
)

// addAppClusters builds the clusters of the application behind a served port.
func (b *builder) addAppClusters(in *Inbound) {
	b.add(AppCluster(in.Name), b.appCluster(in))
	if b.host.CallerAddress {
		b.add(AppHealthCluster(in.Name), b.appHealthCluster(in))
	}
}

// appCluster returns the cluster that carries a port's traffic to the application. Every filter chain that uses
// the cluster needs dialFilters or dialHTTPFilters.
func (b *builder) appCluster(in *Inbound) *clusterv3.Cluster {
	c := staticCluster(AppCluster(in.Name), targetAddress(in.Target))
	c.CircuitBreakers = circuitBreakers(in.Protocol, in.MaxConnections)
	b.markCluster(c, serverFirstKey, in.ServerFirst)
	if b.showsCallers(in) {
		dialAsCaller(c)
	}
	if !b.host.CallerAddress {
		c.HealthChecks = appHealthChecks(in)
	}
	switch in.Protocol {
	case HTTP:
		c.PerConnectionBufferLimitBytes = wrapperspb.UInt32(sharedReadLimit)
		c.TypedExtensionProtocolOptions = b.httpOptions(http1(), closeIdleAfter(appIdleTimeout))
	case HTTP2, GRPC:
		c.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), isolateStreams(localStreamWindow, appStreams(in)), closeIdleAfter(http2AppIdleTimeout))
	case TCP:
		b.limitTCPBuffer(&c.PerConnectionBufferLimitBytes)
	}
	return c
}

// appStreams returns the number of concurrent streams on an HTTP/2 connection to the application.
//
// The application chooses its own windows. In common HTTP/2 servers, such as Go's, one request body that a handler is
// not reading fills the window of the connection, so requests of different callers must not share one. gRPC libraries
// return the connection's window at once.
func appStreams(in *Inbound) uint32 {
	if in.Protocol == HTTP2 && !in.PerConnection {
		return 1
	}
	return minServerStreams
}

// addSessionClusters builds the variants of an HTTP port's appCluster that separateClients uses.
func (b *builder) addSessionClusters(in *Inbound) {
	if !in.Protocol.IsHTTP() {
		return
	}
	b.add(loginCluster(in.Name), b.appClusterCopy(in, loginCluster(in.Name), neverReuse))
	if in.PerConnection {
		c := b.appClusterCopy(in, perConnectionCluster(in.Name), closeIdleAfter(perConnectionIdleTimeout+perConnectionMargin))
		c.ConnectionPoolPerDownstreamConnection = true
		b.add(c.Name, c)
	}
}

// neverReuse gives each request a new connection.
func neverReuse(o *upstreamhttpv3.HttpProtocolOptions) {
	o.CommonHttpProtocolOptions.MaxRequestsPerConnection = wrapperspb.UInt32(1)
}

// appClusterCopy returns a copy of appCluster with another name, changed HTTP options and no health checks.
func (b *builder) appClusterCopy(in *Inbound, name string, change func(*upstreamhttpv3.HttpProtocolOptions)) *clusterv3.Cluster {
	c := b.appCluster(in)
	c.Name, c.HealthChecks = name, nil
	if c.LoadAssignment != nil {
		c.LoadAssignment.ClusterName = name
	}
	b.changeHTTPOptions(c, change)
	return c
}

// An HTTP port with Inbound.GRPC has an HTTP/2 variant of each application cluster. The content type selects the variant.
// Envoy's option to use the downstream protocol would not work, because all requests arrive from peers over HTTP/2.

const (
	grpcClusterSuffix = "/grpc"
	// grpcCallType matches the content types of gRPC. It excludes gRPC-Web.
	grpcCallType = `application/grpc([+;].*)?`
)

// addGRPCClusters builds the clusters that divertGRPC uses.
// They have their own circuit breakers, so MaxConnections counts gRPC calls apart from the port's other requests.
func (b *builder) addGRPCClusters(in *Inbound) {
	if !in.GRPC {
		return
	}
	port := *in
	port.Protocol = HTTP2 // the application is often a general HTTP/2 server; see appStreams
	calls, logins := AppCluster(in.Name)+grpcClusterSuffix, loginCluster(in.Name)+grpcClusterSuffix
	b.add(calls, b.appClusterCopy(&port, calls, func(*upstreamhttpv3.HttpProtocolOptions) {}))
	b.add(logins, b.appClusterCopy(&port, logins, neverReuse))
}

// divertGRPC precedes each route to the application with a copy for gRPC calls, and returns rc.
func (in *Inbound) divertGRPC(rc *routev3.RouteConfiguration) *routev3.RouteConfiguration {
	if !in.GRPC {
		return rc
	}
	for _, host := range rc.VirtualHosts {
		var routes []*routev3.Route
		for _, r := range host.Routes {
			if cluster := r.GetRoute().GetCluster(); cluster != "" {
				call := proto.CloneOf(r)
				call.Match.Headers = append(call.Match.Headers, headerMatches(":method", "POST"), headerMatches("content-type", grpcCallType))
				call.GetRoute().ClusterSpecifier = &routev3.RouteAction_Cluster{Cluster: cluster + grpcClusterSuffix}
				routes = append(routes, call)
			}
			routes = append(routes, r)
		}
		host.Routes = routes
	}
	return rc
}
