package xds

import (
	"strconv"
	"strings"

	"github.com/ztmesh/ztmesh/identity/names"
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

// ExternalPort is the name of the only port of an external service.
const ExternalPort = "external"

// InboundListener returns the name of the listener of a served port.
func InboundListener(port string) string { return "in/" + port }

// TCPListener returns the name of the outbound listener of a TCPCall.
func TCPListener(localPort uint32) string {
	return "out/tcp/" + strconv.FormatUint(uint64(localPort), 10)
}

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

// CalledCluster returns the cluster that the named ECDS filter calls while it processes a request, or "" if
// the filter calls no cluster.
func CalledCluster(extension string) string {
	if strings.HasPrefix(extension, authorizerPrefix) {
		return AuthorizerCluster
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

// JWKSCluster returns the name of the cluster and endpoints from which a provider's keys are
// fetched.
func JWKSCluster(provider string) string { return "jwks/" + provider }

// PeersSecret returns the name of the SDS secret that lists the identities allowed to connect to a
// server-first port.
func PeersSecret(port string) string { return "zt/peers/" + port }

// decisionKey is the runtime key that overrides the decision log's sample percentage. See Runtime.
const decisionKey = "zt_log.decision"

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
	// "service" and "port".
	IngressMetadata = "zt.edge"
	// IngressUserKey is the key under which a gateway stores the claims of a verified login token or bearer token, in
	// the dynamic metadata of jwt_authn. The iss claim identifies the provider.
	IngressUserKey = "user"
)

// tunnelPath is the path of the request that carries a tunnel from an edge gateway to the callee's proxy.
const tunnelPath = "/.well-known/ztmesh/tunnel"
