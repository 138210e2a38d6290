package xds

import (
	"errors"
	"fmt"
	"net/netip"
	"strconv"
	"strings"
	"time"

	bootstrapv3 "github.com/envoyproxy/go-control-plane/envoy/config/bootstrap/v3"
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	metricsv3 "github.com/envoyproxy/go-control-plane/envoy/config/metrics/v3"
	internallistenerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/bootstrap/internal_listener/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/heaplimit"
)

// DefaultMaxConnections is the default limit on a proxy's downstream connections.
const DefaultMaxConnections = 50_000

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

// Validate returns an error that lists every missing, invalid or conflicting setting.
func (c *BootstrapConfig) Validate() error {
	v := &validation{location: location{"the", "bootstrap", ""}}
	v.check(names.TrustDomain(c.TrustDomain), "%q is not a valid trust domain", c.TrustDomain)
	v.check(isRef(c.Workload), "workload %q must have the form namespace/name", c.Workload)
	v.check(strings.HasPrefix(c.AdminSocket, "/"), "admin socket %q must be an absolute path", c.AdminSocket)
	switch c.Instance.Secrets {
	case FromAgent:
		v.check(strings.HasPrefix(c.AgentSocket, "/"), "agent socket %q must be an absolute path", c.AgentSocket)
		v.check(strings.HasPrefix(c.RelaySocket, "/"), "relay socket %q must be an absolute path", c.RelaySocket)
	case FromADS:
		v.check(len(c.Servers) > 0, "at least one server is required")
		for _, s := range c.Servers {
			_, _, err := splitServer(s)
			v.check(err == nil, "server %q must have the form host:port", s)
		}
		v.check(c.NearServers >= 0 && c.NearServers <= len(c.Servers),
			"the number of preferred (near) servers is %d, but must be between 0 and the total number of servers (%d)", c.NearServers, len(c.Servers))
		v.check(strings.HasPrefix(c.NodeDir, "/"), "node directory %q must be an absolute path", c.NodeDir)
	}
	v.check(c.SPIRESocket == "" || strings.HasPrefix(c.SPIRESocket, "/"), "SPIRE socket %q must be an absolute path", c.SPIRESocket)
	v.check(c.Instance.SPIRE == (c.SPIRESocket != ""), "a SPIRE socket must be set if the instance uses SPIRE, and must be empty otherwise")
	v.check(c.TerminateSocket == "" || strings.HasPrefix(c.TerminateSocket, "/"), "terminate socket %q must be an absolute path", c.TerminateSocket)
	v.check(c.PortalSocket == "" || strings.HasPrefix(c.PortalSocket, "/"), "portal socket %q must be an absolute path", c.PortalSocket)
	v.check(c.PublicRoots == "" || strings.HasPrefix(c.PublicRoots, "/"), "public roots file %q must be an absolute path", c.PublicRoots)
	v.check(c.MaxConnections >= 0, "max connections must not be negative, got %d", c.MaxConnections)
	return errors.Join(append(v.errs, c.Instance.Validate())...)
}

// Bootstrap returns a proxy's Envoy bootstrap configuration as JSON. The configuration contains the proxy's
// identity and the settings for reaching and verifying the control plane. It does not depend on the spec.
func Bootstrap(c BootstrapConfig) ([]byte, error) {
	if err := c.Validate(); err != nil {
		return nil, err
	}
	b := &builder{host: c.Instance.HostFeatures()}
	bs := b.bootstrap(&c)
	if err := bs.ValidateAll(); err != nil {
		b.errs = append(b.errs, err)
	}
	if err := errors.Join(b.errs...); err != nil {
		return nil, fmt.Errorf("bootstrap: %w", err)
	}
	return renderJSON(bs)
}

func (b *builder) bootstrap(c *BootstrapConfig) *bootstrapv3.Bootstrap {
	var static []*clusterv3.Cluster
	listeners := b.terminateListeners(c.TerminateSocket)
	if c.Instance.Secrets == FromAgent {
		agent := b.socketCluster(AgentCluster, c.AgentSocket)
		if c.Instance.HoldsCredentials { // each credential takes a stream, and Envoy allows only 1,024 by default
			agent.CircuitBreakers = circuitBreakers(GRPC, 0)
		}
		static = append(static, b.socketCluster(XDSCluster, c.RelaySocket), agent)
		if c.Instance.ServesEdge {
			static = append(static, b.leaseCluster(c.AgentSocket))
		}
		if c.Instance.LeasesResponses {
			static, listeners = append(static, b.delayedLeaseCluster(c.AgentSocket)), append(listeners, b.silentListener())
		}
	} else {
		static = append(static, b.xdsCluster(c))
	}
	if c.SPIRESocket != "" {
		static = append(static, b.socketCluster(SPIRECluster, c.SPIRESocket))
	}
	if c.PortalSocket != "" {
		portal := staticCluster(PortalCluster, targetAddress("unix:"+c.PortalSocket))
		portal.TypedExtensionProtocolOptions = b.httpOptions(http1(), closeIdleAfter(appIdleTimeout))
		static = append(static, portal)
	}
	bs := &bootstrapv3.Bootstrap{
		Node: c.node(),
		Admin: &bootstrapv3.Admin{
			Address: &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: c.AdminSocket, Mode: 0o600}}},
			// Operators need the admin interface even when the proxy has reached its connection limit.
			IgnoreGlobalConnLimit: true,
		},
		StaticResources: &bootstrapv3.Bootstrap_StaticResources{
			Listeners: listeners, Clusters: static, Secrets: c.publicRoots(),
		},
		DynamicResources: &bootstrapv3.Bootstrap_DynamicResources{
			LdsConfig: adsSource(),
			CdsConfig: adsSource(),
			AdsConfig: &corev3.ApiConfigSource{
				ApiType:                   corev3.ApiConfigSource_DELTA_GRPC,
				TransportApiVersion:       corev3.ApiVersion_V3,
				GrpcServices:              []*corev3.GrpcService{grpcService(XDSCluster)},
				SetNodeOnFirstMessageOnly: true,
			},
		},
		// Leave the admin layer out of Envoy's runtime. The control plane revokes a caller's access by
		// setting a runtime key. With an admin layer, anyone who can use the admin socket could override that
		// key and restore the access.
		LayeredRuntime: &bootstrapv3.LayeredRuntime{Layers: []*bootstrapv3.RuntimeLayer{{
			Name: "zt/limits",
			LayerSpecifier: &bootstrapv3.RuntimeLayer_StaticLayer{StaticLayer: &structpb.Struct{Fields: map[string]*structpb.Value{
				// Raise the size limit for regular expressions. Current servers also raise the limit in the
				// runtime layer that they send (see Runtime). Servers of earlier releases do not, so the
				// bootstrap configuration must raise it too.
				expressionLimit: structpb.NewNumberValue(maxExpression),
				// Current servers send values that need no such protection (see literal), but earlier releases do not.
				legacyFormats: structpb.NewBoolValue(true),
			}}},
		}, {
			Name: GatesName,
			LayerSpecifier: &bootstrapv3.RuntimeLayer_RtdsLayer_{RtdsLayer: &bootstrapv3.RuntimeLayer_RtdsLayer{
				Name: GatesName, RtdsConfig: adsSource(),
			}},
		}}},
		ClusterManager:      c.bindPeers(),
		OverloadManager:     b.overloadManager(c.MaxConnections),
		StatsConfig:         statsConfig(),
		BootstrapExtensions: b.extensions(),
	}
	b.limitHeap(bs, c.MaxHeap)
	b.reportTraffic(bs, c)
	return bs
}

func (b *builder) extensions() []*corev3.TypedExtensionConfig {
	if !b.host.InternalListeners {
		return nil
	}
	return []*corev3.TypedExtensionConfig{{Name: "envoy.bootstrap.internal_listener", TypedConfig: b.any(&internallistenerv3.InternalListener{})}}
}

// bindPeers makes the proxy connect to peers from the instance's address. The source address matters because
// callees check it against Conditions.Sources. The kernel still chooses the source address for peers in a
// different IP family, and for clusters that use anySourceAddress.
func (c *BootstrapConfig) bindPeers() *bootstrapv3.ClusterManager {
	if !c.BindAddress {
		return nil
	}
	other := "::"
	if strings.Contains(c.Instance.Address, ":") {
		other = "0.0.0.0"
	}
	return &bootstrapv3.ClusterManager{UpstreamBindConfig: &corev3.BindConfig{
		SourceAddress:        socketAddress(c.Instance.Address, 0).GetSocketAddress(),
		ExtraSourceAddresses: []*corev3.ExtraSourceAddress{{Address: socketAddress(other, 0).GetSocketAddress()}},
	}}
}

// anySourceAddress returns a bind configuration that lets the kernel choose the source address. Only clusters
// of mesh peers connect from the instance's address. All other clusters use this configuration, because their
// destinations may be unreachable from that address. For example, an application on loopback accepts
// connections only from loopback, and the route to an external host may require a different source address.
func anySourceAddress() *corev3.BindConfig { return &corev3.BindConfig{} }

// nodeMetadata is the key of the node metadata that contains Features.
const nodeMetadata = "ztmesh"

// byKey maps each node metadata key to the corresponding field of f.
func (f *Features) byKey() map[string]*bool {
	return map[string]*bool{
		"cuts_silent": &f.CutsSilent, "internal_listeners": &f.InternalListeners, "intercepts": &f.Intercepts, "spire": &f.SPIRE, "pod": &f.Pod,
		"transparent": &f.Transparent, "caller_address": &f.CallerAddress, "counts_traffic": &f.CountsTraffic,
		"sorts_egress": &f.SortsEgress, "holds_credentials": &f.HoldsCredentials, "serves_edge": &f.ServesEdge,
		"socket_load_balancing": &f.SocketLoadBalancing, "on_demand": &f.OnDemand, "isolates_streams": &f.IsolatesStreams,
		"leases_responses": &f.LeasesResponses,
	}
}

func (c *BootstrapConfig) node() *corev3.Node {
	n := &corev3.Node{Id: c.Instance.ID, Cluster: c.Workload}
	fields := map[string]*structpb.Value{}
	for key, on := range c.Instance.byKey() {
		if *on {
			fields[key] = structpb.NewBoolValue(true)
		}
	}
	if len(fields) > 0 {
		n.Metadata = &structpb.Struct{Fields: map[string]*structpb.Value{nodeMetadata: structpb.NewStructValue(&structpb.Struct{Fields: fields})}}
	}
	return n
}

// FeaturesOf returns the features that a proxy's bootstrap declares in its node metadata.
func FeaturesOf(n *corev3.Node) Features {
	var f Features
	fields := n.GetMetadata().GetFields()[nodeMetadata].GetStructValue().GetFields()
	for key, on := range f.byKey() {
		*on = fields[key].GetBoolValue()
	}
	return f
}

// expressionLimit is the runtime key that limits the compiled size of regular expressions in Envoy. Envoy's
// default allows expressions of only about 90 characters.
const (
	expressionLimit = "re2.max_program_size.error_level"
	maxExpression   = 1 << 16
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

func (c *BootstrapConfig) publicRoots() []*tlsv3.Secret {
	if c.PublicRoots == "" {
		return nil
	}
	return []*tlsv3.Secret{{
		Name: PublicRootsSecret,
		Type: &tlsv3.Secret_ValidationContext{ValidationContext: &tlsv3.CertificateValidationContext{
			TrustedCa: &corev3.DataSource{Specifier: &corev3.DataSource_Filename{Filename: c.PublicRoots}},
		}},
	}}
}

func (b *builder) socketCluster(name, socket string) *clusterv3.Cluster {
	out := staticCluster(name, &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: socket}}})
	out.TypedExtensionProtocolOptions = b.httpOptions(http2(nil))
	return out
}

// statsConfig restricts Envoy's statistics to the ones that operators need: configuration updates, policy
// denials and request performance.
func statsConfig() *metricsv3.StatsConfig {
	keep := &typematcherv3.ListStringMatcher{}
	for _, p := range []string{
		"server.", "runtime.", "control_plane.", "listener_manager.", "cluster_manager.",
		"sds.", "cluster." + XDSCluster + ".", "extension_config_discovery.", heaplimit.ResetStreamsCounter,
	} {
		keep.Patterns = append(keep.Patterns, hasPrefix(p))
	}
	for _, s := range []string{
		"rbac.", "zt_gate_", ".upstream_rq_", ".upstream_cx_", ".downstream_rq_", ".downstream_cx_",
		".membership_", ".update_", ".ssl.",
	} {
		keep.Patterns = append(keep.Patterns, &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Contains{Contains: s}})
	}
	return &metricsv3.StatsConfig{StatsMatcher: &metricsv3.StatsMatcher{
		StatsMatcher: &metricsv3.StatsMatcher_InclusionList{InclusionList: keep},
	}}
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
