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
	overloadv3 "github.com/envoyproxy/go-control-plane/envoy/config/overload/v3"
	internallistenerv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/bootstrap/internal_listener/v3"
	downstreamv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/resource_monitors/downstream_connections/v3"
	tlsv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/transport_sockets/tls/v3"
	typematcherv3 "github.com/envoyproxy/go-control-plane/envoy/type/matcher/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
)

// DefaultMaxConnections limits the downstream connections of one proxy.
const DefaultMaxConnections = 50_000

// How an Envoy calls the control plane. Servers use these values to decide how long a handshake
// is still worth finishing.
const (
	// ServerTimeout is how long an Envoy waits for TCP and TLS together when it connects to a
	// server. It is longer than for peers, because a server that its whole fleet calls at the
	// same time takes a while to answer the last ones. A dead server is ejected after the first
	// failed attempt (ejectDeadServers), so the long timeout does not delay every call.
	ServerTimeout = 5 * time.Second
	// ServerName is the SNI of an Envoy's calls to a server. It proves nothing, but callers
	// with another SNI may time out earlier than ServerTimeout.
	ServerName = "proxy.ztmesh"
	// RetryBase and RetryMax limit the random pauses between attempts to connect. The first
	// pause is at most RetryBase. Each following limit is twice the previous one, up to
	// RetryMax.
	RetryBase = 250 * time.Millisecond
	RetryMax  = 3 * time.Second
)

// BootstrapConfig describes the bootstrap of one Envoy. All paths are those that the Envoy
// sees; this package does not open them.
type BootstrapConfig struct {
	TrustDomain string   `yaml:"trustDomain"` // of the mesh; the control plane's is "control." plus this
	Workload    string   `yaml:"workload"`    // "shop/web"; becomes node.cluster, which is informational
	Instance    Instance `yaml:"instance"`
	AdminSocket string   `yaml:"adminSocket"` // a Unix socket, created with mode 0600

	// AgentSocket and RelaySocket are the agent's Unix sockets, if the secrets come FromAgent. The
	// first one serves SVIDSecret by delta SDS. The second one hands all calls on to a server,
	// without TLS.
	AgentSocket string `yaml:"agentSocket"`
	RelaySocket string `yaml:"relaySocket"`

	// Servers are the node ports of all servers, "host:port", if the secrets come FromADS. The
	// first NearServers of them are preferred while one of them responds.
	Servers     []string `yaml:"servers"`
	NearServers int      `yaml:"near"`
	// NodeDir is the directory with NodeFile and ControlBundleFile, if the secrets come
	// FromADS. File renders them. Envoy watches the directory; to renew a file, rename a new
	// one into it.
	NodeDir string `yaml:"nodeDir"`

	// SPIRESocket is the Unix socket of the SPIRE agent; empty: the host has none.
	SPIRESocket string `yaml:"spireSocket"`

	// BindAddress makes the Envoy call the control plane and peers from the instance's address.
	// On a host with several addresses, the control plane and the peers then see the right one.
	BindAddress bool `yaml:"bindAddress"`
	// PublicRoots is a PEM file of root certificates. They verify external servers whose
	// configuration has no CA of its own. Without the file, Envoy rejects the clusters of such
	// servers.
	PublicRoots string `yaml:"publicRoots"`
	// MaxConnections limits downstream connections; 0 means DefaultMaxConnections.
	MaxConnections int64 `yaml:"maxConnections"`
}

// The files in BootstrapConfig.NodeDir.
const (
	NodeFile          = "node.json"
	ControlBundleFile = "control-bundle.json"
)

// Validate reports everything that is missing or contradictory.
func (c *BootstrapConfig) Validate() error {
	v := &validation{location: location{"the", "bootstrap", ""}}
	v.check(names.TrustDomain(c.TrustDomain), "%q is not a trust domain", c.TrustDomain)
	v.check(isRef(c.Workload), "workload %q is not namespace/name", c.Workload)
	v.check(strings.HasPrefix(c.AdminSocket, "/"), "admin socket %q is not an absolute path", c.AdminSocket)
	switch c.Instance.Secrets {
	case FromAgent:
		v.check(strings.HasPrefix(c.AgentSocket, "/"), "agent socket %q is not an absolute path", c.AgentSocket)
		v.check(strings.HasPrefix(c.RelaySocket, "/"), "relay socket %q is not an absolute path", c.RelaySocket)
	case FromADS:
		v.check(len(c.Servers) > 0, "no servers")
		for _, s := range c.Servers {
			_, _, err := splitServer(s)
			v.check(err == nil, "server %q is not host:port", s)
		}
		v.check(c.NearServers >= 0 && c.NearServers <= len(c.Servers), "%d near servers of %d", c.NearServers, len(c.Servers))
		v.check(strings.HasPrefix(c.NodeDir, "/"), "node directory %q is not an absolute path", c.NodeDir)
	}
	v.check(c.SPIRESocket == "" || strings.HasPrefix(c.SPIRESocket, "/"), "SPIRE's socket %q is not an absolute path", c.SPIRESocket)
	v.check(c.Instance.SPIRE == (c.SPIRESocket != ""), "only one of the instance and the bootstrap knows SPIRE")
	v.check(c.PublicRoots == "" || strings.HasPrefix(c.PublicRoots, "/"), "public roots %q are not an absolute path", c.PublicRoots)
	v.check(c.MaxConnections >= 0, "max connections %d is negative", c.MaxConnections)
	return errors.Join(append(v.errs, c.Instance.Validate())...)
}

// Bootstrap returns the JSON configuration to start an Envoy with: its identity, and how to
// reach and verify the control plane. Nothing in it depends on the spec.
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
	if c.Instance.Secrets == FromAgent {
		static = append(static, b.socketCluster(XDSCluster, c.RelaySocket), b.socketCluster(AgentCluster, c.AgentSocket))
	} else {
		static = append(static, b.xdsCluster(c))
	}
	if c.SPIRESocket != "" {
		static = append(static, b.socketCluster(SPIRECluster, c.SPIRESocket))
	}
	return &bootstrapv3.Bootstrap{
		Node: c.node(),
		Admin: &bootstrapv3.Admin{
			Address: &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: c.AdminSocket, Mode: 0o600}}},
			// An operator must get in to find out why a proxy is full.
			IgnoreGlobalConnLimit: true,
		},
		StaticResources: &bootstrapv3.Bootstrap_StaticResources{Clusters: static, Secrets: c.publicRoots()},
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
		// There is no admin layer, so that the admin socket cannot open gates that the control
		// plane has closed.
		LayeredRuntime: &bootstrapv3.LayeredRuntime{Layers: []*bootstrapv3.RuntimeLayer{{
			Name: "zt/limits",
			LayerSpecifier: &bootstrapv3.RuntimeLayer_StaticLayer{StaticLayer: &structpb.Struct{Fields: map[string]*structpb.Value{
				// Gates sets this too, but earlier releases do not.
				expressionLimit: structpb.NewNumberValue(maxExpression),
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
}

func (b *builder) extensions() []*corev3.TypedExtensionConfig {
	if !b.host.InternalListeners {
		return nil
	}
	return []*corev3.TypedExtensionConfig{{Name: "envoy.bootstrap.internal_listener", TypedConfig: b.any(&internallistenerv3.InternalListener{})}}
}

// bindPeers makes Envoy call peers from the instance's address, because callees compare it
// (Conditions.Sources). The kernel chooses the address for peers of the other IP version, and
// for clusters with anySourceAddress.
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

// anySourceAddress lets the kernel choose the source address. It is for every cluster except
// those of peers: an application on loopback can only be called from loopback, and a route may
// lead to an external host from another address.
func anySourceAddress() *corev3.BindConfig { return &corev3.BindConfig{} }

// nodeMetadata is the name of the metadata with Features.
const nodeMetadata = "ztmesh"

// byKey returns the features by their keys in the metadata.
func (f *Features) byKey() map[string]*bool {
	return map[string]*bool{"cuts_silent": &f.CutsSilent, "internal_listeners": &f.InternalListeners, "intercepts": &f.Intercepts, "spire": &f.SPIRE, "pod": &f.Pod}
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

// FeaturesOf returns the features that the node's bootstrap has.
func FeaturesOf(n *corev3.Node) Features {
	var f Features
	fields := n.GetMetadata().GetFields()[nodeMetadata].GetStructValue().GetFields()
	for key, on := range f.byKey() {
		*on = fields[key].GetBoolValue()
	}
	return f
}

// expressionLimit is the runtime key for the largest compiled regular expression that Envoy
// accepts. The default only allows about 90 characters.
const (
	expressionLimit = "re2.max_program_size.error_level"
	maxExpression   = 1 << 16
)

// xdsCluster returns the cluster of all control plane servers. Pings detect a dead server
// within 3 s. A server's certificate must have a SPIFFE ID below control.<trust
// domain>/server/.
func (b *builder) xdsCluster(c *BootstrapConfig) *clusterv3.Cluster {
	var addresses []*corev3.Address
	discovery := clusterv3.Cluster_STATIC
	for _, s := range c.Servers {
		host, port, _ := splitServer(s) // Validate has checked it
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

// dnsFamily returns which addresses of a server name are tried: those that can be reached from
// the instance's address if it is bound, and otherwise all, because one IP version may not
// work.
func (c *BootstrapConfig) dnsFamily() clusterv3.Cluster_DnsLookupFamily {
	switch {
	case !c.BindAddress:
		return clusterv3.Cluster_ALL
	case strings.Contains(c.Instance.Address, ":"):
		return clusterv3.Cluster_V6_ONLY
	}
	return clusterv3.Cluster_V4_ONLY
}

// ejectDeadServers makes Envoy avoid a server for a while if it cannot be reached, if its
// connection breaks or does not answer pings, or if it responds twice in a row that it is
// unavailable. There are no other health checks of servers. When all servers are ejected, Envoy
// tries all of them.
func ejectDeadServers(c *clusterv3.Cluster) {
	o := outlierDetection()
	o.ConsecutiveLocalOriginFailure, o.ConsecutiveGatewayFailure = wrapperspb.UInt32(1), wrapperspb.UInt32(2)
	o.MaxEjectionPercent = wrapperspb.UInt32(100)
	c.OutlierDetection = o
	// By default Envoy returns to ejected hosts when half of them are ejected.
	c.CommonLbConfig = &clusterv3.Cluster_CommonLbConfig{HealthyPanicThreshold: &typev3.Percent{Value: 1}}
}

// preferFirst moves all but the first n endpoints of a cluster to a lower priority. Envoy uses
// those only when all of the first n are ejected.
func preferFirst(c *clusterv3.Cluster, n int) {
	near := c.LoadAssignment.Endpoints[0]
	far := &endpointv3.LocalityLbEndpoints{Priority: 1, LbEndpoints: near.LbEndpoints[n:]}
	near.LbEndpoints = near.LbEndpoints[:n]
	c.LoadAssignment.Endpoints = append(c.LoadAssignment.Endpoints, far)
}

// fileSource returns the source of the secrets for the ADS stream itself, which cannot come
// from ADS.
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

// overloadManager limits the connections of all listeners together.
func (b *builder) overloadManager(limit int64) *overloadv3.OverloadManager {
	if limit == 0 {
		limit = DefaultMaxConnections
	}
	return &overloadv3.OverloadManager{ResourceMonitors: []*overloadv3.ResourceMonitor{{
		Name: "envoy.resource_monitors.global_downstream_max_connections",
		ConfigType: &overloadv3.ResourceMonitor_TypedConfig{TypedConfig: b.any(&downstreamv3.DownstreamConnectionsConfig{
			MaxActiveDownstreamConnections: limit,
		})},
	}}}
}

// statsConfig keeps the statistics that operators need: whether configuration arrives, whether
// policies deny, and how calls perform.
func statsConfig() *metricsv3.StatsConfig {
	keep := &typematcherv3.ListStringMatcher{}
	for _, p := range []string{
		"server.", "runtime.", "control_plane.", "listener_manager.", "cluster_manager.",
		"sds.", "cluster." + XDSCluster + ".", "extension_config_discovery.",
	} {
		keep.Patterns = append(keep.Patterns, &typematcherv3.StringMatcher{MatchPattern: &typematcherv3.StringMatcher_Prefix{Prefix: p}})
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
		return "", 0, fmt.Errorf("%q is not host:port", s)
	}
	return host, uint32(n), nil
}
