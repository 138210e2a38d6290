package xds

import (
	"strconv"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	aggregatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/clusters/aggregate/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	typev3 "github.com/envoyproxy/go-control-plane/envoy/type/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
)

// destinationCluster returns the cluster for one destination. The cluster receives its endpoints through EDS
// and health checks them. Its TLS settings accept only the callee's identity.
func (b *builder) destinationCluster(d *Destination) *clusterv3.Cluster {
	c := &clusterv3.Cluster{
		Name:                 d.Cluster(),
		ClusterDiscoveryType: &clusterv3.Cluster_Type{Type: clusterv3.Cluster_EDS},
		EdsClusterConfig:     &clusterv3.Cluster_EdsClusterConfig{EdsConfig: adsSource()},
		ConnectTimeout:       durationpb.New(connectTimeout),
		CircuitBreakers:      circuitBreakers(d.Protocol, 0), // the callee's proxy enforces the port's limit
		// Envoy calls only healthy instances, unless no instance is healthy. In that case, Envoy tries all of
		// them. Trying unhealthy instances is safe, because the callee authorizes every request.
		//
		// This fallback prevents errors right after a new grant is applied. If the last health check ran
		// before the callee began to accept this caller's connections, every instance looks unhealthy.
		// Without the fallback, calls would then get a 503 until the next health check.
		CommonLbConfig: &clusterv3.Cluster_CommonLbConfig{HealthyPanicThreshold: &typev3.Percent{Value: 1}},
		// Stop using an endpoint as soon as EDS removes it, even if it still passes health checks.
		IgnoreHealthOnHostRemoval: true,
		HealthChecks:              []*corev3.HealthCheck{healthCheck(d)},
		OutlierDetection:          outlierDetection(),
		TransportSocket:           b.clientTLS(d),
		UpstreamConnectionOptions: &clusterv3.UpstreamConnectionOptions{TcpKeepalive: tcpKeepalive()},
	}
	if d.Protocol.IsHTTP() {
		options := http2(pings(peerPingInterval, pingTimeout))
		options.GetHttp2ProtocolOptions().AllowConnect = len(d.Upgrades) > 0
		c.TypedExtensionProtocolOptions = b.httpOptions(options, b.retryPeers, isolateStreams(b.peerWindow(), peerStreams))
		b.nameHealthChecks(c)
	} else {
		c.ConnectTimeout = durationpb.New(tcpConnectTimeout)
		b.useHealthProtocol(c, d)
		b.limitTCPBuffer(&c.PerConnectionBufferLimitBytes)
	}
	if d.PerConnection {
		b.callPerConnection(c, d)
	}
	if b.checksListening() && (!d.Protocol.IsHTTP() || d.PerConnection) { // other connections have HTTP/2 pings
		c.UpstreamConnectionOptions.TcpKeepalive = lostHostKeepalive()
	}
	b.useAffinity(c, d)
	b.prepareRetries(c, d)
	side := SideCaller
	if !d.Protocol.IsHTTP() {
		side = SideTunnel
	}
	b.nameDestination(c, side, withSubset(d.Service, d.Subset), d.Port)
	b.markCluster(c, serverFirstKey, d.ServerFirst)
	return c
}

// renewUnchecked applies the uncheckedConnectionAge to a result of destinationCluster, if its calls share connections.
func (b *builder) renewUnchecked(c *clusterv3.Cluster, d *Destination) {
	if d.Protocol.IsHTTP() && !d.PerConnection {
		b.changeHTTPOptions(c, renewAfter(uncheckedConnectionAge))
	}
}

func staticCluster(name string, addresses ...*corev3.Address) *clusterv3.Cluster {
	group := &endpointv3.LocalityLbEndpoints{}
	for _, a := range addresses {
		group.LbEndpoints = append(group.LbEndpoints, lbEndpoint(a))
	}
	return &clusterv3.Cluster{
		Name:                 name,
		ClusterDiscoveryType: &clusterv3.Cluster_Type{Type: clusterv3.Cluster_STATIC},
		ConnectTimeout:       durationpb.New(connectTimeout),
		UpstreamBindConfig:   anySourceAddress(),
		LoadAssignment: &endpointv3.ClusterLoadAssignment{
			ClusterName: name,
			Endpoints:   []*endpointv3.LocalityLbEndpoints{group},
		},
	}
}

func lbEndpoint(a *corev3.Address) *endpointv3.LbEndpoint {
	return &endpointv3.LbEndpoint{HostIdentifier: &endpointv3.LbEndpoint_Endpoint{Endpoint: &endpointv3.Endpoint{Address: a}}}
}

func http2(keepalive *corev3.KeepaliveSettings) *upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig {
	o := &corev3.Http2ProtocolOptions{ConnectionKeepalive: keepalive}
	setWindows(o, localStreamWindow, localConnectionWindow)
	return &upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig{
		ProtocolConfig: &upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig_Http2ProtocolOptions{Http2ProtocolOptions: o},
	}
}

func (b *builder) httpOptions(explicit *upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig, more ...func(*upstreamhttpv3.HttpProtocolOptions)) map[string]*anypb.Any {
	m := &upstreamhttpv3.HttpProtocolOptions{
		CommonHttpProtocolOptions: responseLimits(),
		UpstreamProtocolOptions:   &upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig_{ExplicitHttpConfig: explicit},
	}
	for _, add := range more {
		add(m)
	}
	return map[string]*anypb.Any{httpOptionsKey: b.any(m)}
}

const httpOptionsKey = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"

// changeHTTPOptions modifies the options that httpOptions has built for a cluster.
func (b *builder) changeHTTPOptions(c *clusterv3.Cluster, change func(*upstreamhttpv3.HttpProtocolOptions)) {
	m := &upstreamhttpv3.HttpProtocolOptions{}
	if err := c.TypedExtensionProtocolOptions[httpOptionsKey].UnmarshalTo(m); err != nil {
		b.errs = append(b.errs, err)
		return
	}
	change(m)
	c.TypedExtensionProtocolOptions[httpOptionsKey] = b.any(m)
}

func http1() *upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig {
	return &upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig{
		ProtocolConfig: &upstreamhttpv3.HttpProtocolOptions_ExplicitHttpConfig_HttpProtocolOptions{
			HttpProtocolOptions: http1Options(),
		},
	}
}

// targetAddress converts a target such as "127.0.0.1:8080" or "unix:/path" to an Envoy address. The target
// must have passed Validate.
func targetAddress(target string) *corev3.Address {
	if path, ok := strings.CutPrefix(target, "unix:"); ok {
		return &corev3.Address{Address: &corev3.Address_Pipe{Pipe: &corev3.Pipe{Path: path}}}
	}
	i := strings.LastIndexByte(target, ':')
	port, _ := strconv.ParseUint(target[i+1:], 10, 16) // already checked by Validate
	return socketAddress(strings.Trim(target[:i], "[]"), uint32(port))
}

// anySourceAddress returns a bind configuration that lets the kernel choose the source address. Only clusters
// of mesh peers connect from the instance's address. All other clusters use this configuration, because their
// destinations may be unreachable from that address. For example, an application on loopback accepts
// connections only from loopback, and the route to an external host may require a different source address.
func anySourceAddress() *corev3.BindConfig { return &corev3.BindConfig{} }

// lateSourcePort returns the socket option with which Linux selects a bound socket's port for each destination, so that
// connections to different destinations do not compete for ports.
func lateSourcePort() *corev3.SocketOption {
	const solIP, bindAddressNoPort = 0, 24
	return &corev3.SocketOption{Level: solIP, Name: bindAddressNoPort, Value: &corev3.SocketOption_IntValue{IntValue: 1}}
}

// sameAs returns a new cluster with the given name. The new cluster is an alias for an existing cluster.
func (b *builder) sameAs(name, cluster string) *clusterv3.Cluster {
	return &clusterv3.Cluster{
		Name:           name,
		ConnectTimeout: durationpb.New(connectTimeout),
		LbPolicy:       clusterv3.Cluster_CLUSTER_PROVIDED,
		ClusterDiscoveryType: &clusterv3.Cluster_ClusterType{ClusterType: &clusterv3.Cluster_CustomClusterType{
			Name: "envoy.clusters.aggregate", TypedConfig: b.any(&aggregatev3.ClusterConfig{Clusters: []string{cluster}}),
		}},
	}
}

// newPassCluster returns a cluster that connects to the dialed address.
func newPassCluster(name string) *clusterv3.Cluster {
	return &clusterv3.Cluster{
		Name:                 name,
		ClusterDiscoveryType: &clusterv3.Cluster_Type{Type: clusterv3.Cluster_ORIGINAL_DST},
		LbPolicy:             clusterv3.Cluster_CLUSTER_PROVIDED,
		ConnectTimeout:       durationpb.New(connectTimeout),
		UpstreamBindConfig:   anySourceAddress(),
		CircuitBreakers:      circuitBreakers(TCP, 0),
	}
}

func (b *builder) transportSocket(name string, m proto.Message) *corev3.TransportSocket {
	return &corev3.TransportSocket{Name: name, ConfigType: &corev3.TransportSocket_TypedConfig{TypedConfig: b.any(m)}}
}
