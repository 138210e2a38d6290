package xds

import (
	"encoding/binary"
	"net/netip"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	aggregatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/clusters/aggregate/v3"
	setfilterstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	networkfilterstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Interception modes of a Config.
const (
	InterceptOff  = "off"
	InterceptMesh = "mesh" // intercept only calls to virtual addresses
	InterceptAll  = "all"  // intercept all outbound TCP connections
)

// Interception configures how an agent redirects its host's connections through the workload's proxy.
type Interception struct {
	Mode         string   `yaml:"mode,omitempty"` // empty means InterceptOff
	RefuseOthers bool     `yaml:"refuseOthers,omitempty"`
	Virtual      string   `yaml:"virtual,omitempty"`    // the CIDR range of virtual addresses
	Served       []uint32 `yaml:"served,omitempty"`     // the ports that the workload serves
	DNSServers   []string `yaml:"dnsServers,omitempty"` // IP addresses that may be queried although RefuseOthers is set

	// RefuseUDP is true if the agent rejects UDP packets other than DNS queries and those to UDPDestinations.
	RefuseUDP bool `yaml:"refuseUDP,omitempty"`
	// UDPDestinations has entries such as "10.2.0.0/16:8125" and "[fd00::/8]:514".
	UDPDestinations []string `yaml:"udpDestinations,omitempty"`
}

// Listeners, clusters and ports for intercepted calls. Unless both the mesh and the agent route by address, calls
// to HTTP services go to EgressPort instead, where they are routed by Host header.
const (
	virtualListener = "out/virtual" // calls that are routed by their dialed address
	otherListener   = "out/other"   // calls to any other address
	loopListener    = "out/loop"    // like OutboundHTTP, for connections from within this Envoy
	loopCluster     = "out/loop"
	passCluster     = "out/pass" // forwards a connection to its original destination

	virtualPort = 15006
	otherPort   = 15007
)

// virtualAddress returns the virtual address of the service with the given number. HTTP services use the
// lower half of the virtual address range, and TCP services use the upper half. The result is the zero Addr
// if the range is too small for the number.
//
// No service has the number 0. Its address is reserved for host names that do not belong to any reachable
// service.
func virtualAddress(virtual netip.Prefix, number uint32, tcp bool) netip.Addr {
	half := uint32(1) << (31 - virtual.Bits())
	if number+1 >= half {
		return netip.Addr{}
	}
	raw := virtual.Addr().As4()
	offset := number + 1 // the first address of a range is often reserved
	if tcp {
		offset += half
	}
	binary.BigEndian.PutUint32(raw[:], binary.BigEndian.Uint32(raw[:])+offset)
	return netip.AddrFrom4(raw)
}

// virtualHost is a service with its virtual address.
type virtualHost struct {
	address netip.Addr
	names   []string
	ports   []*Destination // the ports that the workload may call
	tcp     bool           // the service has a TCP port, whether or not the workload may call it
}

// virtualHosts returns the services that the workload may call, in the order of c.Destinations.
func (c *Config) virtualHosts() []virtualHost {
	virtual, err := netip.ParsePrefix(c.Interception.Virtual)
	if err != nil {
		return nil // the range is validated only if interception is enabled
	}
	var out []virtualHost
	for i := 0; i < len(c.Destinations); {
		var h virtualHost
		first := &c.Destinations[i]
		for ; i < len(c.Destinations) && c.Destinations[i].Service == first.Service; i++ {
			d := &c.Destinations[i]
			h.ports, h.tcp = append(h.ports, d), h.tcp || d.BesideTCP || !d.Protocol.IsHTTP()
			for _, name := range d.names() {
				if !slices.Contains(h.names, name) {
					h.names = append(h.names, name)
				}
			}
		}
		if first.Number > 0 {
			h.address = virtualAddress(virtual, first.Number, h.tcp)
		}
		if h.address.IsValid() {
			out = append(out, h)
		}
	}
	return out
}

// hostsText returns the names of all services with their virtual addresses, in the format of /etc/hosts.
func (c *Config) hostsText() string {
	var out strings.Builder
	for _, h := range c.virtualHosts() {
		out.WriteString(h.address.String())
		for _, name := range h.names {
			out.WriteByte(' ')
			out.WriteString(name)
		}
		out.WriteByte('\n')
	}
	return out.String()
}

func (v *validation) interception(i *Interception) {
	switch i.Mode {
	case "", InterceptOff:
	case InterceptMesh, InterceptAll:
		p, err := netip.ParsePrefix(i.Virtual)
		v.check(err == nil && p.Addr().Is4() && p.Bits() <= 22,
			"virtual address range %q must be an IPv4 CIDR range of size /22 or larger", i.Virtual)
	default:
		v.check(false, "unknown interception mode %q", i.Mode)
	}
}

// interceptsCalls reports whether the agent redirects the application's outbound calls through this proxy.
// Inbound calls are redirected regardless of the result whenever the agent intercepts traffic, because they
// would otherwise bypass authorization.
func (b *builder) interceptsCalls() bool {
	return b.host.Intercepts && b.c.Interception.Mode != "" && b.c.Interception.Mode != InterceptOff
}

// The loop method lets the proxy route a connection back into its own HTTP handling. It adds an internal copy
// of the OutboundHTTP listener, and a cluster that points to the copy. The cluster is needed for services
// that have both TCP and HTTP ports, because all intercepted calls to such a service arrive at the listener
// for TCP services.
func (b *builder) loop() {
	l := b.outboundHTTPListener()
	l.Name = loopListener
	b.addListener(makeInternal(l), 0, true)
	c := staticCluster(loopCluster, internalAddress(loopListener, ""))
	c.UpstreamBindConfig, c.CircuitBreakers = nil, circuitBreakers(TCP, 0)
	b.add(loopCluster, c)
}

// virtualClusterPrefix is the name prefix of clusters that are named after a virtual address and port, as in
// "vip/240.77.128.5:5432". The listener derives the cluster name from each connection's original destination.
// Adding a service therefore adds a cluster but does not change any listener. Only proxies without
// Features.Transparent have these clusters.
const virtualClusterPrefix = "vip/"

// interceptedCalls builds the listeners and clusters for intercepted calls on a host.
func (b *builder) interceptedCalls() {
	proxy := &tcpproxyv3.TcpProxy{
		MaxConnectAttempts: wrapperspb.UInt32(2), // see outboundTCPListener
		ClusterSpecifier:   &tcpproxyv3.TcpProxy_Cluster{Cluster: virtualClusterPrefix},
		// The callee's proxy enforces the service's idle timeout.
		IdleTimeout: durationpb.New(0),
	}
	if b.host.Transparent && !b.host.Pod {
		b.addVirtualTargets()
		b.addListener(b.dialedListener(virtualListener, proxy), b.freePort(virtualPort), true)
	} else {
		byCluster := b.networkFilter("envoy.filters.network.set_filter_state", chooseCluster(virtualClusterPrefix+"%DOWNSTREAM_LOCAL_ADDRESS%"))
		b.addListener(b.originalListener(virtualListener, proxy, byCluster), b.freePort(virtualPort), true)
		for _, h := range b.c.virtualHosts() {
			for port, cluster := range h.targets(false) {
				name := virtualClusterPrefix + netip.AddrPortFrom(h.address, uint16(port)).String()
				b.add(name, b.sameAs(name, cluster))
			}
		}
	}
	passes := b.c.Interception.Mode == InterceptAll && !b.c.Interception.RefuseOthers
	if !b.host.Pod && (passes || b.hasIntake()) { // podResources adds the cluster for a pod
		b.add(passCluster, newPassCluster(passCluster))
	}
	if !passes && !b.sortsEgress() {
		return
	}
	l := b.originalListener(otherListener, &tcpproxyv3.TcpProxy{
		ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: passCluster},
		IdleTimeout:      durationpb.New(0),
	})
	if b.hasIntake() {
		l.FilterChains = nil
		b.addIntake(l)
	}
	b.addListener(l, b.freePort(otherPort), true)
}

// chooseCluster returns a network filter that selects the cluster for the TCP proxy filter that follows it.
// The format parameter gives the cluster name in Envoy's access log format syntax.
func chooseCluster(format string) *networkfilterstatev3.Config {
	cluster := filterStateValue("envoy.tcp_proxy.cluster", format)
	cluster.FactoryKey = "" // use the factory that is registered for the object key
	return &networkfilterstatev3.Config{OnNewConnection: []*setfilterstatev3.FilterStateValue{cluster}}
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

// originalListener returns an outbound TCP listener that restores the original destination of redirected
// connections.
func (b *builder) originalListener(name string, proxy *tcpproxyv3.TcpProxy, filters ...*listenerv3.Filter) *listenerv3.Listener {
	proxy.StatPrefix, proxy.AccessLog = "out_tcp", b.accessLog("tcp")
	if name != podInbound && name != otherListener { // these listeners carry no calls to services
		b.countUnconnected(proxy, toDestination())
		proxy.AccessLog = append(proxy.AccessLog, b.ungrantedConnectionsLog()...)
	}
	l := newListener(name)
	l.TrafficDirection = corev3.TrafficDirection_OUTBOUND
	l.ListenerFilters = b.restoreDestination()
	l.FilterChains = []*listenerv3.FilterChain{{
		Name: name, Filters: append(filters, b.networkFilter("envoy.filters.network.tcp_proxy", proxy)),
	}}
	return l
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
