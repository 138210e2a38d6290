package xds

import (
	mutationv3 "github.com/envoyproxy/go-control-plane/envoy/config/common/mutation_rules/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	earlymutationv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/early_header_mutation/header_mutation/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
)

// protocolHeader passes the peer's HTTP version from the connection manager to the routes, which match on it.
// Peers cannot set this header, and it is removed before the request reaches the application.
const protocolHeader = "x-ztmesh-http"

// limitConnectionAge stops a connection from accepting new requests once it reaches MaxConnectionAge.
//
// A request in progress may exceed that age only if the connection gate can terminate the request when its
// caller loses access. The gate runs only when the client sends data. HTTP/2 clients send data regularly,
// because they must respond to pings. An HTTP/1.1 client sends nothing while it reads a response, and
// plaintext connections do not pass through the gate. Requests from HTTP/1.1 and plaintext clients are
// therefore also limited to MaxConnectionAge, except on ports whose connections the agent tracks (see tracksHTTP).
func (b *builder) limitConnectionAge(hcm *hcmv3.HttpConnectionManager, gated bool) {
	age := durationpb.New(b.c.MaxConnectionAge)
	hcm.CommonHttpProtocolOptions.MaxConnectionDuration = age
	hcm.CommonHttpProtocolOptions.MaxStreamDuration = age
	hcm.Http1SafeMaxConnectionDuration = true // a request in progress still gets its response
	protocol := plaintextFirst
	if gated {
		protocol = "%PROTOCOL%"
	}
	hcm.EarlyHeaderMutationExtensions = append(hcm.EarlyHeaderMutationExtensions, b.filterConfig("protocol", &earlymutationv3.HeaderMutation{
		Mutations: []*mutationv3.HeaderMutation{{Action: &mutationv3.HeaderMutation_Append{Append: &corev3.HeaderValueOption{
			Header:       &corev3.HeaderValue{Key: protocolHeader, Value: protocol},
			AppendAction: corev3.HeaderValueOption_OVERWRITE_IF_EXISTS_OR_ADD,
		}}}},
	}))
}

// maxTCPDuration returns the maximum duration of a TCP connection, or nil if the duration is unlimited. The
// limit ensures that a caller that has lost access cannot keep its connection forever.
//
// TCP connections cannot be drained, so the limit also interrupts authorized callers. The limit is therefore
// omitted if a caller's connections can be terminated as soon as the caller loses access. That requires both
// of the following:
//   - The port has a connection gate, which terminates the connections of callers that send data.
//   - The agent can terminate the connections of callers that only read.
func (b *builder) maxTCPDuration(gated bool) *durationpb.Duration {
	if gated && b.host.CutsSilent {
		return nil
	}
	return durationpb.New(b.c.MaxConnectionAge)
}

// routesByProtocol returns two copies of a route: one for HTTP/2 peers, and an unchanged copy for other
// peers. The HTTP/2 copy has no maximum stream duration. It needs none, because the connection gate can
// terminate a running HTTP/2 request when the caller loses access.
//
// A gRPC call on the HTTP/2 route may run until its client's deadline. The route sets GrpcTimeoutHeaderMax so
// that the deadline reaches the application. Otherwise, Envoy would remove the deadline from the request, and
// the application would keep working after the client has given up.
func routesByProtocol(route *routev3.Route) []*routev3.Route {
	gated := proto.CloneOf(route)
	gated.Match.Headers = append(gated.Match.Headers, &routev3.HeaderMatcher{
		Name: protocolHeader,
		HeaderMatchSpecifier: &routev3.HeaderMatcher_StringMatch{StringMatch: &typematcherv3.StringMatcher{
			MatchPattern: &typematcherv3.StringMatcher_Exact{Exact: "HTTP/2"},
		}},
	})
	gated.GetRoute().MaxStreamDuration = &routev3.RouteAction_MaxStreamDuration{
		MaxStreamDuration:    durationpb.New(0),
		GrpcTimeoutHeaderMax: durationpb.New(0), // no limit on the client's deadline
	}
	return []*routev3.Route{gated, route}
}
