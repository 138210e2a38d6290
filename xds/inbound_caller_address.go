package xds

import (
	"fmt"
	"maps"
	"net/netip"
	"slices"
	"strconv"
	"strings"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	setstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/common/set_filter_state/v3"
	httpstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/set_filter_state/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	networkstatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/set_filter_state/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/durationpb"
)

// This file lets applications see their callers' addresses. Envoy cannot bind to a caller's address without a
// capability, so it passes that address to the kernel as the destination. Envoy connects from CallerSource to
// the caller's address and the application's port. The interception rules then deliver the connection to the
// application, and make its original destination the source.
//
// The rules cannot translate between IPv4 and IPv6, and only the agent knows which of the two the application
// accepts. The agent therefore serves the small resources that contain the destination (see Dial).
//
// Proxies with Features.CallerAddress have the same filters whether or not a port shows its callers. Only their
// clusters differ, so showing or hiding the addresses drains no connection.

// CallerSource is the source address that marks Envoy's IPv4 connections to a caller's address. Applications
// never see this address. The IPv6 connections come from ::1.
const CallerSource = "127.122.116.1"

// callerIdleTime is how long Envoy keeps the connection pools of a caller that sends no traffic.
const callerIdleTime = time.Minute

// showsCallers reports whether the port's application sees its callers' addresses.
func (b *builder) showsCallers(in *Inbound) bool {
	return b.host.CallerAddress && b.c.ByAddress && !in.FixedTarget
}

// dialAsCaller makes a cluster connect to the address that dialFilters or dialHTTPFilters select. Envoy keeps
// separate connection pools for each address, so two callers never share a connection to the application.
// The pools share the cluster's circuit breakers, so MaxConnections still limits all callers together.
func dialAsCaller(c *clusterv3.Cluster) {
	c.ClusterDiscoveryType, c.LbPolicy = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_ORIGINAL_DST}, clusterv3.Cluster_CLUSTER_PROVIDED
	c.LoadAssignment, c.CleanupInterval, c.UpstreamBindConfig = nil, durationpb.New(callerIdleTime), bindCallerSource()
	// Keepalives prevent the kernel from forgetting the address translation of a silent connection.
	c.UpstreamConnectionOptions = &clusterv3.UpstreamConnectionOptions{TcpKeepalive: tcpKeepalive()}
}

// bindCallerSource returns the bind configuration of connections to a caller's address. Even if the interception
// rules are missing, such a connection cannot be established with another host. An IPv4 socket is bound to the
// loopback interface, and no other host can reply to ::1.
func bindCallerSource() *corev3.BindConfig {
	// These are the values on Linux, which may not be the system that builds the configuration.
	const solSocket, bindToDevice = 1, 25
	latePort := lateSourcePort()
	onLoopback := &corev3.SocketOption{Level: solSocket, Name: bindToDevice, Value: &corev3.SocketOption_BufValue{BufValue: []byte("lo")}}
	return &corev3.BindConfig{
		SourceAddress: socketAddress(CallerSource, 0).GetSocketAddress(),
		SocketOptions: []*corev3.SocketOption{latePort, onLoopback},
		ExtraSourceAddresses: []*corev3.ExtraSourceAddress{{
			Address:       socketAddress("::1", 0).GetSocketAddress(),
			SocketOptions: &corev3.SocketOptionsOverride{SocketOptions: []*corev3.SocketOption{latePort}},
		}},
	}
}

// appHealthCluster returns the cluster named AppHealthCluster. It reaches the application in the same way as the
// port's traffic. The cluster for traffic cannot run health checks, because it has no fixed host.
func (b *builder) appHealthCluster(in *Inbound) *clusterv3.Cluster {
	c := staticCluster(AppHealthCluster(in.Name), targetAddress(in.Target))
	c.HealthChecks = appHealthChecks(in)
	if b.showsCallers(in) {
		c.ClusterDiscoveryType, c.LoadAssignment, c.UpstreamBindConfig = &clusterv3.Cluster_Type{Type: clusterv3.Cluster_EDS}, nil, bindCallerSource()
		c.EdsClusterConfig = &clusterv3.Cluster_EdsClusterConfig{ServiceName: in.dialName(DialHealth), EdsConfig: dialSource()}
		c.IgnoreHealthOnHostRemoval = true
	}
	return c
}

// dialFilters returns the network filters that select the destination of appCluster for a TCP connection.
func (b *builder) dialFilters(in *Inbound) []*listenerv3.Filter {
	if !b.host.CallerAddress {
		return nil
	}
	source := &corev3.ExtensionConfigSource{ConfigSource: dialSource(), TypeUrls: []string{typeURL(&networkstatev3.Config{})}}
	return []*listenerv3.Filter{{Name: in.dialName(DialTCP), ConfigType: &listenerv3.Filter_ConfigDiscovery{ConfigDiscovery: source}}}
}

// dialHTTPFilters returns the HTTP filters that select the destination of appCluster for a request.
func (b *builder) dialHTTPFilters(in *Inbound) []*hcmv3.HttpFilter {
	if !b.host.CallerAddress {
		return nil
	}
	source := &corev3.ExtensionConfigSource{ConfigSource: dialSource(), TypeUrls: []string{typeURL(&httpstatev3.Config{})}}
	return []*hcmv3.HttpFilter{{Name: in.dialName(DialHTTP), ConfigType: &hcmv3.HttpFilter_ConfigDiscovery{ConfigDiscovery: source}}}
}

// dialSource returns the config source of the resources that a Dial names. Envoy opens one state-of-the-world
// stream to the agent for each resource.
func dialSource() *corev3.ConfigSource {
	source := agentSource()
	source.GetApiConfigSource().ApiType = corev3.ApiConfigSource_GRPC
	return source
}

// Dial identifies a resource that tells Envoy which address to dial to reach an application. The agent serves
// these resources.
type Dial struct {
	Kind DialKind
	Port uint16 // the application's port
}

// DialKind is the kind of resource that a Dial identifies.
type DialKind string

// The values of DialKind.
const (
	DialTCP  DialKind = "tcp"  // a network filter (ECDS)
	DialHTTP DialKind = "http" // an HTTP filter (ECDS)
	// DialHealth is the endpoint for health checks (EDS). Envoy requests this resource only while the application
	// is meant to see its callers' addresses.
	DialHealth DialKind = "health"
)

const dialPrefix = "dial/"

// dialName returns the name of the port's Dial.
func (in *Inbound) dialName(kind DialKind) string { return kind.name(portOrHole(in.Port)) }

func (k DialKind) name(port string) string { return dialPrefix + string(k) + "/" + port }

// String returns the resource's name.
func (d Dial) String() string { return d.Kind.name(strconv.Itoa(int(d.Port))) }

// ParseDial returns the Dial with the given resource name, and reports whether the name is valid.
func ParseDial(name string) (Dial, bool) {
	rest, ok := strings.CutPrefix(name, dialPrefix)
	kind, number, _ := strings.Cut(rest, "/")
	port, err := strconv.ParseUint(number, 10, 16)
	d := Dial{DialKind(kind), uint16(port)}
	return d, ok && err == nil && (d.Kind == DialTCP || d.Kind == DialHTTP || d.Kind == DialHealth)
}

// Resource returns the resource for a proxy at the given instance address. The standIn parameter is the address
// to dial if there is no usable caller address, and must be in the IP family that the application accepts. Health
// checks always dial standIn. Traffic dials standIn only if the callers, which use the instance's IP family, are
// in the other family.
func (d Dial) Resource(instance, standIn netip.Addr) *Resource {
	if d.Kind == DialHealth {
		return mustResource(d.String(), staticCluster(d.String(), socketAddress(standIn.String(), uint32(d.Port))).LoadAssignment)
	}
	if instance.Is4() != standIn.Is4() {
		return d.filter(netip.AddrPortFrom(standIn, d.Port).String())
	}
	return d.filter(callerAt(standIn.Is6(), strconv.Itoa(int(d.Port))))
}

// HostResource is like Resource, for a proxy that accepts calls in both IP families. The aliases parameter maps a further
// address of the host to the port that Envoy dials instead of the application's port if the caller has dialed that address.
func (d Dial) HostResource(standIn netip.Addr, aliases map[netip.Addr]uint16) *Resource {
	if d.Kind == DialHealth {
		return d.Resource(standIn, standIn)
	}
	formats := []string{netip.AddrPortFrom(standIn, d.Port).String(), callerAt(standIn.Is6(), strconv.Itoa(int(d.Port)))}
	for _, ipv6 := range []bool{false, true} {
		var entries []string
		for _, a := range slices.SortedFunc(maps.Keys(aliases), netip.Addr.Compare) {
			if a.Is6() == ipv6 {
				entries = append(entries, fmt.Sprintf("'%s':'%d'", netip.AddrPortFrom(a, d.Port), aliases[a]))
			}
		}
		if entries != nil {
			formats = append(formats, callerAt(ipv6, "%CEL({"+strings.Join(entries, ",")+"}[destination.address])%"))
		}
	}
	return d.filter(formats...)
}

// callerAt returns the format of the caller's address with a port. The result is not a valid address for a caller in the
// other IP family.
func callerAt(ipv6 bool, port string) string {
	const caller = "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS_WITHOUT_PORT%"
	if ipv6 {
		return "[" + caller + "]:" + port
	}
	return caller + ":" + port
}

// filter returns the filter that selects the address to dial. The last format that yields a valid address and port wins,
// because Envoy skips the others.
func (d Dial) filter(formats ...string) *Resource {
	var values []*setstatev3.FilterStateValue
	for _, format := range formats {
		values = append(values, forEnvoy(filterStateValue("envoy.network.transport_socket.original_dst_address", format)))
	}
	var filter proto.Message = &networkstatev3.Config{OnNewConnection: values}
	if d.Kind == DialHTTP {
		filter = &httpstatev3.Config{OnRequestHeaders: values}
	}
	return mustResource(d.String(), &corev3.TypedExtensionConfig{Name: d.String(), TypedConfig: new(builder).any(filter)})
}
