package xds

import (
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/proto"
)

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
