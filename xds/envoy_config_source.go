package xds

import (
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
)

// This file tells Envoy where its resources come from: the ADS and SDS config sources, and the cluster for the control
// plane.

// adsSource returns the config source for the ADS stream. It has no initial fetch timeout, so that Envoy
// never starts with a partial configuration.
func adsSource() *corev3.ConfigSource {
	return &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_Ads{Ads: &corev3.AggregatedConfigSource{}},
		InitialFetchTimeout:   durationpb.New(0),
		ResourceApiVersion:    corev3.ApiVersion_V3,
	}
}

// agentSource returns the config source that fetches secrets from the agent's socket over delta SDS.
func agentSource() *corev3.ConfigSource {
	return &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_ApiConfigSource{ApiConfigSource: &corev3.ApiConfigSource{
			ApiType:                   corev3.ApiConfigSource_DELTA_GRPC,
			TransportApiVersion:       corev3.ApiVersion_V3,
			GrpcServices:              []*corev3.GrpcService{grpcService(AgentCluster)},
			SetNodeOnFirstMessageOnly: true,
		}},
		InitialFetchTimeout: durationpb.New(0),
		ResourceApiVersion:  corev3.ApiVersion_V3,
	}
}

// svid returns the SDS reference to the workload's certificate. If SPIRE issues the certificate, the
// reference uses state-of-the-world SDS, because the SPIRE agent does not support delta SDS. In that case,
// the secret's name is the workload's SPIFFE ID. SPIRE's secret name "default" is not used, because SPIRE
// could return any of the process's identities for that name.
func (b *builder) svid() *tlsv3.SdsSecretConfig {
	if !b.c.SPIRE || !b.host.SPIRE {
		return sdsSecret(SVIDSecret, b.host.Secrets.source())
	}
	return sdsSecret(b.c.ID, &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_ApiConfigSource{ApiConfigSource: &corev3.ApiConfigSource{
			ApiType:             corev3.ApiConfigSource_GRPC,
			TransportApiVersion: corev3.ApiVersion_V3,
			GrpcServices:        []*corev3.GrpcService{grpcService(SPIRECluster)},
		}},
		InitialFetchTimeout: durationpb.New(0),
		ResourceApiVersion:  corev3.ApiVersion_V3,
	})
}

func (s SecretSource) source() *corev3.ConfigSource {
	if s == FromAgent {
		return agentSource()
	}
	return adsSource()
}

func sdsSecret(name string, from *corev3.ConfigSource) *tlsv3.SdsSecretConfig {
	return &tlsv3.SdsSecretConfig{Name: name, SdsConfig: from}
}

// grpcService returns a gRPC service configuration for the given cluster. The configuration shortens the
// reconnection backoff to at most RetryMax. With Envoy's default backoff, a proxy could stay disconnected for
// up to 30 s and would not receive revocations during that time.
func grpcService(cluster string) *corev3.GrpcService {
	return &corev3.GrpcService{TargetSpecifier: &corev3.GrpcService_EnvoyGrpc_{EnvoyGrpc: &corev3.GrpcService_EnvoyGrpc{
		ClusterName: cluster,
		RetryPolicy: &corev3.RetryPolicy{RetryBackOff: &corev3.BackoffStrategy{
			BaseInterval: durationpb.New(RetryBase),
			MaxInterval:  durationpb.New(RetryMax),
		}},
	}}}
}

// These constants configure a proxy's connections to the control plane. Servers also use them to estimate how
// long a connecting proxy will wait for its TLS handshake.
const (
	// ServerTimeout is the total time that a proxy allows for the TCP and TLS handshakes with a server. It is
	// longer than the timeout for peers, because a server needs time to accept every connection when the
	// whole fleet connects at once. A dead server causes this delay only once, because it is ejected after
	// the first failed attempt (see ejectDeadServers).
	ServerTimeout = 5 * time.Second
	// ServerName is the SNI that proxies send when they connect to a server. It is not used for
	// authentication. The name tells the server that the client is a proxy, which waits for the full
	// ServerTimeout. A busy server can therefore queue this client's TLS handshake for longer than the
	// handshakes of other clients, which may time out sooner.
	ServerName = "proxy.ztmesh"
	// RetryBase and RetryMax bound the randomized backoff between connection attempts. The first delay is at
	// most RetryBase, and the upper bound doubles after each attempt until it reaches RetryMax.
	RetryBase = 250 * time.Millisecond
	RetryMax  = 3 * time.Second
)

// BootstrapConfig describes the bootstrap configuration of one proxy. All paths refer to the file system that
// Envoy sees. This package does not open them.
type BootstrapConfig struct {
	TrustDomain string   `yaml:"trustDomain"` // the mesh's trust domain; the control plane's trust domain is this name with the prefix "control."
	Workload    string   `yaml:"workload"`    // for example "shop/web"; used as node.cluster, which is only informational
	Instance    Instance `yaml:"instance"`
	AdminSocket string   `yaml:"adminSocket"` // path of Envoy's admin Unix socket, created with mode 0600

	// AgentSocket and RelaySocket are the paths of the agent's Unix sockets. They are used when
	// Instance.Secrets is FromAgent. AgentSocket serves SVIDSecret over delta SDS. RelaySocket accepts
	// plaintext connections and forwards all RPCs to a server.
	AgentSocket string `yaml:"agentSocket"`
	RelaySocket string `yaml:"relaySocket"`

	// TerminateSocket is the path of a Unix socket on which Envoy accepts requests to reset its connections (see
	// TerminateLine and TerminateStalled). Envoy creates the socket with mode 0600. The path may be empty, and must be
	// empty unless Envoy runs on Linux.
	TerminateSocket string `yaml:"terminateSocket,omitempty"`

	// PortalSocket is the path of the Unix socket on which the agent of a gateway serves the login pages over HTTP/1.1.
	// A gateway needs it if Instance.ServesEdge is true. Other proxies do not use it.
	PortalSocket string `yaml:"portalSocket,omitempty"`

	// Servers lists the node address ("host:port") of every server. It is used when Instance.Secrets is
	// FromADS. The proxy prefers the first NearServers entries as long as at least one of those servers
	// responds.
	Servers     []string `yaml:"servers"`
	NearServers int      `yaml:"near"`
	// NodeDir is the directory that contains NodeFile and ControlBundleFile. It is used when Instance.Secrets
	// is FromADS. Use File to render both files. Envoy watches the directory, so update a file by renaming
	// its replacement into the directory.
	NodeDir string `yaml:"nodeDir"`

	// SPIRESocket is the path of the SPIRE agent's Unix socket, or empty if the host has no SPIRE agent.
	SPIRESocket string `yaml:"spireSocket"`

	// If BindAddress is true, the proxy connects to the control plane and to peers from the instance's
	// address. Servers and peers then see the correct source address even if the host has several addresses.
	BindAddress bool `yaml:"bindAddress"`
	// PublicRoots is the path of a PEM file of root certificates. The proxy uses these roots for any external
	// server that has no CA of its own configured. If the path is empty, Envoy rejects the clusters of such
	// servers.
	PublicRoots string `yaml:"publicRoots"`
	// MaxConnections limits downstream connections; 0 means DefaultMaxConnections.
	MaxConnections int64 `yaml:"maxConnections"`
	// MaxHeap limits Envoy's heap, in bytes; 0 means no limit. As the heap nears the limit, Envoy resets the streams that
	// buffer the most data, and finally rejects new connections and requests.
	MaxHeap uint64 `yaml:"maxHeap,omitempty"`
	// FlushInterval replaces the constant FlushInterval if it is positive. It is meant for tests.
	FlushInterval time.Duration `yaml:"flushInterval,omitempty"`
	// If FlushOnAdmin is true, the proxy has no flush timer. It sends its traffic counts whenever a client of the admin
	// interface reads statistics, which the agent must then do every FlushInterval.
	FlushOnAdmin bool `yaml:"flushOnAdmin,omitempty"`
}

// Names of the files in BootstrapConfig.NodeDir.
const (
	NodeFile          = "node.json"
	ControlBundleFile = "control-bundle.json"
)

// xdsCluster returns the cluster that contains all control plane servers. HTTP/2 pings detect a dead server
// within 3 s. Each server must present a SPIFFE ID that starts with spiffe://control.<trust domain>/server/.
func (b *builder) xdsCluster(c *BootstrapConfig) *clusterv3.Cluster {
	var addresses []*corev3.Address
	discovery := clusterv3.Cluster_STATIC
	for _, s := range c.Servers {
		host, port, _ := splitServer(s) // already checked by Validate
		if !isAddr(host) {
			discovery = clusterv3.Cluster_STRICT_DNS
		}
		addresses = append(addresses, socketAddress(host, port))
	}
	out := staticCluster(XDSCluster, addresses...)
	out.ConnectTimeout = durationpb.New(ServerTimeout)
	if len(addresses) > 1 || discovery == clusterv3.Cluster_STRICT_DNS {
		ejectDeadServers(out)
	}
	if c.NearServers > 0 && c.NearServers < len(addresses) {
		preferFirst(out, c.NearServers)
	}
	out.ClusterDiscoveryType = &clusterv3.Cluster_Type{Type: discovery}
	out.DnsLookupFamily = c.dnsFamily()
	out.TypedExtensionProtocolOptions = b.httpOptions(http2(&corev3.KeepaliveSettings{
		Interval: durationpb.New(2 * time.Second),
		Timeout:  durationpb.New(time.Second),
	}))
	if c.BindAddress {
		out.UpstreamBindConfig = &corev3.BindConfig{SourceAddress: socketAddress(c.Instance.Address, 0).GetSocketAddress()}
	}
	tls := upstreamTLS(
		sdsSecret(NodeSecret, c.fileSource(NodeFile)),
		sdsSecret(ControlBundleSecret, c.fileSource(ControlBundleFile)),
		&typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{
			Prefix: "spiffe://control." + c.TrustDomain + "/server/",
		}},
	)
	tls.Sni = ServerName
	out.TransportSocket = b.tlsSocket(tls)
	return out
}

// dnsFamily returns the IP families to use when resolving a server name. A proxy with a fixed source address
// can reach only servers in that address's family. Any other proxy tries both IPv4 and IPv6, because one
// family may not work.
func (c *BootstrapConfig) dnsFamily() clusterv3.Cluster_DnsLookupFamily {
	switch {
	case !c.BindAddress:
		return clusterv3.Cluster_ALL
	case strings.Contains(c.Instance.Address, ":"):
		return clusterv3.Cluster_V6_ONLY
	}
	return clusterv3.Cluster_V4_ONLY
}

// ejectDeadServers configures Envoy to eject a server temporarily in any of these cases:
//   - The server is unreachable.
//   - The connection to the server breaks.
//   - The server stops responding to pings.
//   - The server reports twice in a row that it is unavailable.
//
// Servers have no other health checks. If every server is ejected, Envoy tries all of them.
func ejectDeadServers(c *clusterv3.Cluster) {
	o := outlierDetection()
	o.ConsecutiveLocalOriginFailure, o.ConsecutiveGatewayFailure = wrapperspb.UInt32(1), wrapperspb.UInt32(2)
	o.MaxEjectionPercent = wrapperspb.UInt32(100)
	c.OutlierDetection = o
	// Lower the panic threshold to 1%, so that Envoy uses ejected servers only if all servers are ejected.
	// With the default threshold, Envoy would use them again once half of the servers are ejected.
	c.CommonLbConfig = &clusterv3.Cluster_CommonLbConfig{HealthyPanicThreshold: &typev3.Percent{Value: 1}}
}

// preferFirst makes Envoy prefer the first n endpoints of a cluster. It moves the remaining endpoints to a
// lower priority, which Envoy uses only when all preferred endpoints are ejected.
func preferFirst(c *clusterv3.Cluster, n int) {
	near := c.LoadAssignment.Endpoints[0]
	far := &endpointv3.LocalityLbEndpoints{Priority: 1, LbEndpoints: near.LbEndpoints[n:]}
	near.LbEndpoints = near.LbEndpoints[:n]
	c.LoadAssignment.Endpoints = append(c.LoadAssignment.Endpoints, far)
}

// fileSource returns a config source that reads a file in NodeDir. The secrets that protect the ADS stream
// come from files, because they cannot be delivered over that stream.
func (c *BootstrapConfig) fileSource(file string) *corev3.ConfigSource {
	dir := strings.TrimSuffix(c.NodeDir, "/")
	return &corev3.ConfigSource{
		ConfigSourceSpecifier: &corev3.ConfigSource_PathConfigSource{PathConfigSource: &corev3.PathConfigSource{
			Path:             dir + "/" + file,
			WatchedDirectory: &corev3.WatchedDirectory{Path: dir},
		}},
		ResourceApiVersion: corev3.ApiVersion_V3,
	}
}

// splitServer parses "host:port", where the host is an IP address or a DNS name.
func splitServer(s string) (host string, port uint32, err error) {
	if ap, err := netip.ParseAddrPort(s); err == nil && ap.Port() > 0 {
		return ap.Addr().String(), uint32(ap.Port()), nil
	}
	host, p, ok := strings.Cut(s, ":")
	n, perr := strconv.ParseUint(p, 10, 16)
	if !ok || perr != nil || n == 0 || !names.Host(host) {
		return "", 0, fmt.Errorf("%q must have the form host:port", s)
	}
	return host, uint32(n), nil
}
