package xds

import (
	"crypto/sha256"
	"encoding/hex"
	"fmt"
	"hash"
	"slices"
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// MaxName is the maximum length of a resource name in bytes.
const MaxName = names.MaxResource

// Resource names. They are part of the API, because they appear in status output, receipts and audit entries.
const (
	SVIDSecret          = "zt/svid"           // SDS: the workload's certificate and key
	BundleSecret        = "zt/bundle"         // SDS: the SPIFFE validator for the mesh's trust domain
	NodeSecret          = "zt/node"           // SDS, only from the agent or the bootstrap: the instance's node certificate
	ControlBundleSecret = "zt/control-bundle" // SDS, only from the agent or the bootstrap: the validator for the control plane
	PublicRootsSecret   = "zt/public-roots"   // static, in the bootstrap: root certificates of the proxy's host
	GatesName           = "zt/gates"          // RTDS: the runtime layer with the closed gates
	AuthorizerCluster   = "authz"             // CDS: the workload's external authorizer
	OutboundHTTP        = "out/http"          // LDS and RDS
	EgressBlocks        = "out/blocks"        // ECDS: Blocks for calls to external services
	EgressShadow        = "out/shadow"        // ECDS: shadow rules for calls to external services
	EgressPolicy        = "out/policy"        // ECDS: rules for calls to external services
	XDSCluster          = "zt_xds"            // static: the control plane, reached directly or through the agent
	ReportsCluster      = "zt_reports"        // static: the one server to which a proxy without an agent sends its traffic counts
	AgentCluster        = "zt_agent"          // static: the agent's socket
	SPIRECluster        = "zt_spire"          // static: the socket of the SPIRE agent
)

// The type URLs of the resources that this package builds.
const (
	ListenerType  = "type.googleapis.com/envoy.config.listener.v3.Listener"
	ClusterType   = "type.googleapis.com/envoy.config.cluster.v3.Cluster"
	RouteType     = "type.googleapis.com/envoy.config.route.v3.RouteConfiguration"
	EndpointType  = "type.googleapis.com/envoy.config.endpoint.v3.ClusterLoadAssignment"
	ExtensionType = "type.googleapis.com/envoy.config.core.v3.TypedExtensionConfig"
	RuntimeType   = "type.googleapis.com/envoy.service.runtime.v3.Runtime"
	SecretType    = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.Secret"
)

// ClusterName returns the name of the cluster (CDS) and endpoints (EDS) for one port of a service. For
// example, "shop/orders" and "http" produce "svc/shop/orders/http".
func ClusterName(service, port string) string { return "svc/" + service + "/" + port }

// InstancesSuffix follows the ClusterName of a TCP port in the name of the cluster with which a gateway reaches one selected
// instance. The endpoints of that cluster need Endpoint.Instance.
const InstancesSuffix = "/_instances"

// ExternalPort is the name of the only port of an external service.
const ExternalPort = "external"

// InboundListener returns the name of the listener of a served port.
func InboundListener(port string) string { return "in/" + port }

// TCPListener returns the name of the outbound listener of a TCPCall.
func TCPListener(localPort uint32) string {
	return "out/tcp/" + strconv.FormatUint(uint64(localPort), 10)
}

// IsTCPListener reports whether a name is a result of TCPListener.
func IsTCPListener(name string) bool { return strings.HasPrefix(name, "out/tcp/") }

// AppCluster returns the name of the cluster for the application behind a served port.
func AppCluster(port string) string { return "app/" + port }

// PolicyName returns the name of the ECDS resource that contains a port's HTTP policy.
func PolicyName(workload, port string) string { return "policy/" + workload + "/" + port }

// BlockName returns the name of the ECDS resource that contains a port's caller Blocks.
func BlockName(workload, port string) string { return "block/" + workload + "/" + port }

// PlaintextBlockName returns the name of the ECDS resource that contains a port's Blocks for plaintext
// callers.
func PlaintextBlockName(workload, port string) string {
	return BlockName(workload, port) + "/plaintext"
}

// TokensName returns the name of the ECDS resource that verifies JWTs on a port.
func TokensName(workload, port string) string { return "jwt/" + workload + "/" + port }

// UserBlockName returns the name of the ECDS resource that contains a port's user Blocks.
func UserBlockName(workload, port string) string { return "userblock/" + workload + "/" + port }

// AuthorizerName returns the name of the ECDS resource that calls the external authorizer.
func AuthorizerName(workload, port string) string { return authorizerPrefix + workload + "/" + port }

const authorizerPrefix = "authz/"

// The resources of a network gateway.
const (
	relayInspector = "relay/inspect" // the second listener, and the cluster that leads to it
	relayTargets   = "relay/targets" // the lookup, and the cluster that dials the targets
)

// CalledCluster returns the cluster that the named ECDS filter calls while it processes a request, or "" if
// the filter calls no cluster.
func CalledCluster(extension string) string {
	if strings.HasPrefix(extension, authorizerPrefix) {
		return AuthorizerCluster
	}
	if extension == relayTargets { // it selects the callers' clusters, which first arrive together with this one
		return relayInspector
	}
	return ""
}

// ExceptionsName returns the name of the ECDS resource that determines which clients may connect to a port
// without TLS.
func ExceptionsName(workload, port string) string { return "exceptions/" + workload + "/" + port }

// ShadowName returns the name of the ECDS resource that contains a port's shadow rules.
func ShadowName(workload, port string) string { return "shadow/" + workload + "/" + port }

// TCPPolicyName returns the name of the ECDS resource that contains a TCP port's policy.
func TCPPolicyName(workload, port string) string { return "tcppolicy/" + workload + "/" + port }

// GateName returns the name of the ECDS resource for a port's gate. A gate is the filter that lists the
// identities allowed to connect.
func GateName(workload, port string) string { return "gate/" + workload + "/" + port }

// ExternalCluster returns the name of the cluster (CDS) and endpoints (EDS) for one host of an external
// service. For example, "shop/stripe" and "api.stripe.com" produce "ext/shop/stripe/api.stripe.com".
func ExternalCluster(service, host string) string { return "ext/" + service + "/" + host }

// IsExternalCluster reports whether a cluster carries the calls to an external service.
func IsExternalCluster(name string) bool { return strings.HasPrefix(name, "ext/") }

// JWKSCluster returns the name of the cluster and endpoints from which a provider's keys are
// fetched.
func JWKSCluster(provider string) string { return "jwks/" + provider }

// PeersSecret returns the name of the SDS secret that lists the identities allowed to connect to a
// server-first port.
func PeersSecret(port string) string { return "zt/peers/" + port }

// InterceptionReading is a name that servers query like a cluster's name in order to learn the state of an agent's
// interception rules. The agent responds with one host, whose "refused" field describes a problem with the rules.
// Agents of earlier releases respond with no hosts.
const InterceptionReading = "agent/interception"

// TrustReading is like InterceptionReading for the application's trust bundles. The host's address is their directory.
const TrustReading = "agent/trust"

// OpenPortsReading is like InterceptionReading for the sockets of the application's Unix users that other machines can reach
// without the proxy. The agent responds with one host for each socket.
const OpenPortsReading = "agent/open-ports"

// ConfigReading is a name that servers query like a cluster's name in order to get Envoy's configuration.
const ConfigReading = "agent/config"

// NoEnvoyReading is the start of the error with which agents of all releases report that Envoy does not respond.
const NoEnvoyReading = "the agent cannot query Envoy: "

// NoAgentReading is the error in a reading whose agent has not responded in time.
const NoAgentReading = "its agent does not respond"

// failuresReading is the prefix of the names that FailureQuery.Reading returns.
const failuresReading = "agent/failures "

// FailureQuery selects failed connections to an external service.
type FailureQuery struct {
	Service  string // as namespace/name
	Host     string // a name or an address; empty selects every host
	Port     uint16 // 0 selects every port
	Requests bool   // selects the connections for HTTP requests instead of the forwarded connections
}

// Reading returns a name that servers query like a cluster's name. The agent responds with the most recent failure
// that the query selects. Agents of earlier releases respond with none.
func (q FailureQuery) Reading() string {
	return fmt.Sprintf("%s%q %q %d %t", failuresReading, q.Service, q.Host, q.Port, q.Requests)
}

// ParseFailureQuery is the inverse of FailureQuery.Reading.
func ParseFailureQuery(reading string) (q FailureQuery, ok bool) {
	_, err := fmt.Sscanf(reading, failuresReading+"%q %q %d %t", &q.Service, &q.Host, &q.Port, &q.Requests)
	return q, err == nil
}

// The names of an external service's clusters consist of ExternalCluster and these suffixes:
//
//	ext/shop/pay/api.pay.example            the only port of a host
//	ext/shop/pay/api.pay.example:8443       one of several ports
//	ext/shop/pay/api.pay.example:8443+raw   the connections that an HTTP service passes through
//	ext/shop/pay/*.pay.example              a wildcard
//	ext/shop/lab/*                          a service that has addresses instead of hosts
//	ext/shop/ftp/ftp.example:*              every port of a service that has port ranges
const rawSuffix, anyPortSuffix = "+raw", ":*"

// requestCluster returns the name of the cluster that carries the requests for an HTTP service. The host is an
// entry of e.Hosts.
func (e *Egress) requestCluster(host string, port uint32) string {
	return e.clusterName(host, port, "")
}

// connectionCluster returns the name of the cluster that carries the connections to a TCP service, or the
// connections that an HTTP service passes through. The host is an entry of e.Hosts, or "" if the service has
// addresses. The cluster exists only if e.forwardsConnections is true. For a wildcard or for addresses, the
// connection must have the filter state from destinationState.
func (e *Egress) connectionCluster(host string, port uint32) string {
	if e.Protocol.IsHTTP() {
		return e.clusterName(host, port, rawSuffix)
	}
	return e.clusterName(host, port, "")
}

func (e *Egress) hasPortRanges() bool { return len(e.PortRanges) > 0 }

// clusterPorts returns the ports for which each host entry has a cluster.
func (e *Egress) clusterPorts() []uint32 {
	if e.hasPortRanges() {
		return []uint32{e.Port}
	}
	return e.ports()
}

// HostClusters returns the names of the clusters that need the addresses of an exact host, and the port of each. It
// reads only the fields Service, Port, Ports, PortRanges, Protocol and Passthrough.
func (e *Egress) HostClusters(host string) map[string]uint32 {
	out := map[string]uint32{}
	for _, port := range e.clusterPorts() {
		if e.Protocol.IsHTTP() {
			out[e.requestCluster(host, port)] = port
		}
		if e.forwardsConnections() {
			out[e.connectionCluster(host, port)] = port
		}
	}
	return out
}

// forwardsConnections reports whether the service has clusters for connections.
func (e *Egress) forwardsConnections() bool { return !e.Protocol.IsHTTP() || e.Passthrough }

// hostEntries returns e.Hosts, or the single entry "" if the service has addresses.
func (e *Egress) hostEntries() []string {
	if len(e.Hosts) == 0 {
		return []string{""}
	}
	return e.Hosts
}

// hasPort reports whether the service lists a port or has it in a range.
func (e *Egress) hasPort(port uint32) bool {
	return slices.Contains(e.ports(), port) || e.PortRanges.Contains(port)
}

func (e *Egress) clusterName(host string, port uint32, suffix string) string {
	if host == "" {
		host = "*"
	}
	if e.hasPortRanges() {
		suffix = anyPortSuffix
	} else if len(e.ports()) > 1 {
		suffix = ":" + portText(port) + suffix
	}
	return withSuffix(ExternalCluster(e.Service, host), suffix)
}

// withSuffix appends a suffix to a resource name. If the result would exceed MaxName, a hash replaces the end of the
// name.
func withSuffix(name, suffix string) string {
	if len(name)+len(suffix) > MaxName {
		hash := "~" + version([]byte(name))
		name = name[:MaxName-len(suffix)-len(hash)] + hash
	}
	return name + suffix
}

func portText(port uint32) string { return strconv.FormatUint(uint64(port), 10) }

// publicPrefix starts the names of all resources for requests from outside the mesh.
const publicPrefix = "edge/"

// PublicRoutes returns the name of the route configuration (RDS) of a gateway's public port.
func PublicRoutes(port uint32) string { return publicPrefix + strconv.FormatUint(uint64(port), 10) }

// IsPublicListener reports whether a listener or a filter chain accepts connections from outside the mesh.
func IsPublicListener(name string) bool { return strings.HasPrefix(name, publicPrefix) }

// inPlaceReachPrefix starts the name of a reachListener that Envoy updates in place.
const inPlaceReachPrefix = "out/dynamic/"

// updatesInPlace reports whether a change to a listener drains only the filter chains that have changed.
func updatesInPlace(listener string) bool {
	return IsPublicListener(listener) || strings.HasPrefix(listener, inPlaceReachPrefix)
}

// RoutesOfPublicListener returns the name of the route configuration that a public listener uses.
func RoutesOfPublicListener(name string) string { return strings.TrimSuffix(name, allAddressesSuffix) }

// allAddressesSuffix ends the name of a public listener that binds to all addresses.
const allAddressesSuffix = "/all"

// TunnelHost returns the host in the CONNECT requests and login tokens for a service. For example, the host of
// "shop/db" is "db.shop.mesh".
func TunnelHost(service string) string {
	namespace, name, _ := strings.Cut(service, "/")
	return name + "." + namespace + meshSuffix
}

func domainPrefix(td string) string { return "spiffe://" + td + "/" }

func namespacesPrefix(td string) string { return domainPrefix(td) + "ns/" }

// The version function returns the hash that identifies a resource's bytes. If two versions of a resource had
// the same hash, a proxy would not receive the update. The function therefore keeps 128 bits of SHA-256,
// which is enough to prevent an attacker from causing a collision by choosing names.
func version(parts ...[]byte) string {
	sum := sha256.New()
	for _, b := range parts {
		sum.Write(b)
	}
	return versionOf(sum)
}

func versionOf(sum hash.Hash) string { return hex.EncodeToString(sum.Sum(nil)[:16]) }

// CollectorCluster returns the name of the cluster (CDS) and endpoints (EDS) for a collector. Each collector has its
// own name, so that a proxy never combines one collector's TLS settings with another collector's addresses.
func CollectorCluster(collector string) string { return TracingCluster + "/" + collector }

// TracingCluster is the name of the cluster (CDS) to which a proxy's tracer exports spans. It forwards the exports
// to the collector's cluster.
const TracingCluster = "tracing"

// AppHealthCluster returns the name of the cluster that runs the health checks of a port's application. Only
// proxies with Features.CallerAddress have this cluster. Other proxies run the checks in AppCluster.
func AppHealthCluster(port string) string { return AppCluster(port) + "/health" }

// The remaining names identify headers, actions, filter chains, and keys in filter state, metadata and the runtime.
// Each one is declared here because several layers use it.

// ReasonHeader is the response header that gives the reason for a 403 response.
const ReasonHeader = "x-ztmesh-reason"

// ReasonNoGrant is the denial reason for an outbound call that no grant allows. The caller's own proxy
// reports it in a 403 response.
const ReasonNoGrant = reason.NoGrant

// ActionNotAccepted is the name of the RBAC action that denies a call to an Egress with ExplicitOnly, because
// the application did not address the call to the proxy's EgressPort.
const ActionNotAccepted = reason.NotAccepted

// unusedPolicy is the name of the policy that closes connections whose client never sent
// anything.
const unusedPolicy = "unused"

// classifierStatPrefix identifies the classifier's proxies and connection managers. They create no spans, and the dot
// hides them from the agent's count of open calls, because another listener handles each of their calls too.
const classifierStatPrefix = "zt.sort"

// meshSuffix ends the server name (SNI) of every handshake between proxies.
const meshSuffix = ".mesh"

// tunnelChainSuffix ends the name of the filter chain for tunnels, and the names of the chain's ECDS resources.
const tunnelChainSuffix = "/tunnel"

// tunnelPath is the path of the request that carries a tunnel from an edge gateway to the callee's proxy.
const tunnelPath = "/.well-known/ztmesh/tunnel"

// missingHost marks an HTTP/1.0 request that has no Host. The routes replace it with the service's name, which
// the listener cannot know.
const missingHost = "no-host.invalid"

// markKey is the filter state that holds the mark of a non-mesh caller's connection (see inbound_nonmesh_exceptions.go).
const markKey = "zt.outside"

// The marks of connections.
const (
	markPlaintext  = "plaintext"  // the caller may connect without TLS
	markAnything   = "anything"   // the caller may also use TLS that the application terminates
	markIntercepts = "intercepts" // the caller may keep its open connections, but may not open more
	markBlocked    = "blocked"
)

// targetKey is the filter state key that holds the target of an intercepted connection.
const targetKey = "zt.target"

// payloadKey returns the metadata key under which jwt_authn stores the verified token of a
// provider. Each provider has its own key, so that the claims of two providers are never mixed.
func payloadKey(provider string) string { return "p_" + provider }

// plaintextMetadata is the metadata namespace that marks plaintext requests. The value under plaintextKey
// is plaintextFirst if the request must be reported, and plaintextAgain otherwise.
const (
	plaintextMetadata = "zt.plaintext"
	plaintextKey      = "request"
	plaintextFirst    = "plaintext"
	plaintextAgain    = "plaintext again"
)

const (
	// IngressMetadata is the namespace of a gateway's route metadata. Every route that leads to a service has the keys
	// "service" and "port". The service includes the backend's subset, as described for CutSubset.
	IngressMetadata = "zt.edge"
	// IngressUserKey is the key under which a gateway stores the claims of a verified login token or bearer token, in
	// the dynamic metadata of jwt_authn. The iss claim identifies the provider.
	IngressUserKey = "user"
)

// nodeMetadata is the key of the node metadata that contains Features.
const nodeMetadata = "ztmesh"

// routeMetadataField is the number of the field RouteConfiguration.metadata.
const routeMetadataField = 17

// decisionKey is the runtime key that overrides the decision log's sample percentage. See Runtime.
const decisionKey = "zt_log.decision"

// GateKey returns the runtime key that controls one caller's access to one port. The workload parameter names
// the callee, such as "shop/orders". The source parameter is the caller's SPIFFE ID. The key is a hash of the
// three arguments, so it is unique, never changes, and is the same on every server.
func GateKey(workload, port, source string) string {
	return GateKeys(workload, port, []string{source})[0]
}

// GateKeys returns the GateKey for each of the given caller identities.
func GateKeys(workload, port string, sources []string) []string {
	const prefix, hashLen = "zt.", 16
	const size = len(prefix) + 2*hashLen
	input := []byte(workload + "\x00" + port + "\x00")
	prefixLen := len(input)
	var text strings.Builder // one allocation for all keys
	text.Grow(size * len(sources))
	for _, source := range sources {
		input = append(input[:prefixLen], source...)
		sum := sha256.Sum256(input)
		var digits [2 * hashLen]byte
		hex.Encode(digits[:], sum[:hashLen])
		text.WriteString(prefix)
		text.Write(digits[:])
	}
	keys := make([]string, len(sources))
	for i := range keys {
		keys[i] = text.String()[i*size : (i+1)*size]
	}
	return keys
}

// overrideHeaders returns the headers that some frameworks use to override a request's path or method. They
// are unsafe because the policy authorizes only the original path and method.
func overrideHeaders() []string {
	return []string{
		"x-http-method", "x-http-method-override", "x-method-override",
		"x-original-url", "x-rewrite-url",
	}
}
