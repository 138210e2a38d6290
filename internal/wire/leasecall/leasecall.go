// Package leasecall names the contents of a lease: the ext_proc call that Envoy keeps open to its agent for each
// long response, WebSocket, gRPC call and tunnel. Servers generate the configuration and agents read the calls, so a
// released name must not change.
package leasecall

import "github.com/ztmesh/ztmesh/internal/wire/logintoken"

// IndexQuery is the name of no cluster. A server that asks an agent for the state of only this cluster gets the log index of the
// agent's leases. Servers of earlier releases pass the query on, and agents of earlier releases respond without an index.
const IndexQuery = "zt.leases"

// PortHeader is the gRPC metadata that names a continuous port. The calls of a gateway lack it.
const PortHeader = "x-ztmesh-port"

// AnyResponseHeader is the gRPC metadata of the calls that start with a response of any type. Their first message has
// the response's content-type and content-length. Other responses are WebSockets, event streams or tunnels.
const AnyResponseHeader = "x-ztmesh-any-response"

// RequestHeader is the gRPC metadata of the calls that start with a request other than a gRPC call. Their second message
// has the response's headers. A gateway's call ends there, because the response gets a lease of its own.
const RequestHeader = "x-ztmesh-request"

// ExternalHeader is the gRPC metadata of the calls that start with a workload's request to an external service. Its value
// is Direct at the workload, and Forwarded at an egress gateway.
const (
	ExternalHeader = "x-ztmesh-external"
	Direct         = "direct"
	Forwarded      = "forwarded"
)

// ExternalRoutePrefix precedes the name of the service in the attribute ExternalRoute.
const ExternalRoutePrefix = "ext/"

// RevokedHeader marks the response that replaces an application's response when a lease ends. It tells the client that,
// unlike with other denials, the application has received the request.
const RevokedHeader = "x-ztmesh-revoked"

// The request headers in which a gateway names the server of an external service. The host may be an IP address. Requests
// to workloads lack both headers.
const (
	TargetHostHeader = "x-ztmesh-target-host"
	TargetPortHeader = "x-ztmesh-target-port"
)

// The namespaces of Envoy's dynamic metadata that a call includes.
const (
	// TokenMetadata has the claims of each token that Envoy has verified.
	TokenMetadata = "envoy.filters.http.jwt_authn"
	// RequestMetadata has the key "headers" if the call starts with the response. Each line of the value has the name of
	// a request header, a space and the percent-encoded value. A tunnel has no such key.
	RequestMetadata = "zt.lease"
)

// TrialPrefix starts the keys in TokenMetadata of a token that a port has only tried. The port may have rejected the token
// afterward, so these claims never describe a user.
const TrialPrefix = "trial/"

// The keys of the filter state in which a continuous port saves the headers that carry tokens. The value of a missing
// header is "-". If a call has AnyResponseHeader, it carries these values in RequestMetadata, percent-encoded and under
// the same keys, instead of in the attributes SavedLogin and SavedAuthorization.
const (
	LoginKey         = "zt.lease.login"
	AuthorizationKey = "zt.lease.authorization"
)

// The attributes in the first message of a call. Each name is a CEL expression, and Envoy omits an attribute that has
// no value.
const (
	Started = "request.time"

	// A gateway sends these attributes. Service includes the backend's subset; see xds.CutSubset.
	Service = "xds.route_metadata.filter_metadata['zt.edge']['service']"
	Port    = "xds.route_metadata.filter_metadata['zt.edge']['port']"
	Callee  = "upstream.uri_san_peer_certificate" // for a gRPC call, it may be in the second message

	// A gateway also sends these attributes for a tunnel.
	TunnelAuthority     = "request.host"
	TunnelLogin         = "request.headers['" + logintoken.Header + "']"
	TunnelAuthorization = "request.headers['authorization']"
	TunnelClient        = "request.headers['" + logintoken.RealIPHeader + "']" // not sent to released agents
	TunnelTargetHost    = "request.headers['" + TargetHostHeader + "']"        // likewise
	TunnelTargetPort    = "request.headers['" + TargetPortHeader + "']"        // likewise

	// A continuous port sends these attributes.
	Caller             = "connection.uri_san_peer_certificate"
	Source             = "source.address"
	ServerName         = "connection.requested_server_name" // only if the mesh has network gateways
	SavedLogin         = "filter_state['" + LoginKey + "']"
	SavedAuthorization = "filter_state['" + AuthorizationKey + "']"
	// RemovedAuthorization replaces SavedAuthorization in a call with RequestHeader. It is empty if the request still has
	// the header, which may be too large to send twice, or may not be UTF-8.
	RemovedAuthorization = "'authorization' in request.headers ? '' : " + SavedAuthorization

	// A call with ExternalHeader has these attributes. An egress gateway also sends Caller.
	ExternalRoute = "xds.route_name"
	ExternalPort  = "xds.route_metadata.filter_metadata['ztmesh.calls']['port']"
	// ExternalReserved lists the reserved ranges that Exceptions allowed when the request started, separated by spaces.
	ExternalReserved = "xds.route_metadata.filter_metadata['ztmesh.calls']['reserved']"
)

// ThroughGateway replaces the source of a call that has come through a network gateway. No range contains an address with a zone.
const ThroughGateway = "::%gateway"

// The kinds of streams.
const (
	WebSocket = "websocket"
	Events    = "events"
	GRPC      = "grpc"
	Tunnel    = "tunnel"
	Download  = "download" // a response of known length
	Response  = "response" // any other response

	// Only the agent's metrics and logs have these kinds. A server gets the kind that has the same rules.
	Request  = "request"  // an upload or another request whose response has not started
	External = "external" // a workload's request to an external service
)

// The causes for which a lease ends. They are the values of a metric label.
const (
	Logout = "logout" // the login has ended
	Token  = "token"  // the token has expired or is no longer accepted
	Block  = "block"
	Grant  = "grant" // no grant allows the request any longer
	Route  = "route"
	Limit  = "limit" // the instance holds too many leases
)

// Kinds returns all kinds of streams.
func Kinds() []string {
	return []string{WebSocket, Events, GRPC, Tunnel, Download, Response, Request, External}
}

// Ordinary reports whether streams of a kind normally end by themselves. Their clients may be unable to reconnect.
func Ordinary(kind string) bool { return kind == Download || kind == Response }

// Causes returns all causes.
func Causes() []string { return []string{Logout, Token, Block, Grant, Route, Limit} }
