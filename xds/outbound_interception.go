package xds

import (
	"fmt"
	"net/netip"
	"slices"
	"strconv"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	listenerv3 "github.com/envoyproxy/go-control-plane/envoy/config/listener/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"

	"github.com/ztmesh/ztmesh/identity/names"
	"github.com/ztmesh/ztmesh/internal/wire/reason"
)

// This file builds the listeners for intercepted calls on a host, and the metadata that passes interception settings to
// the agent.

// hostsText returns the names of some services with their virtual addresses, in the format of /etc/hosts.
func (c *Config) hostsText(list []Destination) string {
	var out strings.Builder
	for _, h := range c.virtualHostsOf(list) {
		out.WriteString(h.address.String())
		for _, name := range h.names {
			out.WriteByte(' ')
			out.WriteString(name)
		}
		out.WriteByte('\n')
	}
	return out.String()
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

// addVirtualAddresses builds the resources with which the listener of interceptedCalls selects a service.
func (b *builder) addVirtualAddresses(services []*serviceCatalog) {
	if b.host.Transparent && !b.host.Pod {
		b.addVirtualTargets(services)
		return
	}
	for _, aliases := range fromServices(b, services, "aliases", b.c.routeSettings(), (*builder).virtualClusters) {
		b.addCached(aliases...)
	}
}

// virtualClusters returns the clusters with virtualClusterPrefix for the ports of one service.
func (b *builder) virtualClusters(ports []Destination) (out []*Resource) {
	for _, h := range b.c.virtualHostsOf(ports) {
		targets := h.targets(false)
		for _, port := range sortedPorts(targets) {
			name := virtualClusterPrefix + netip.AddrPortFrom(h.address, uint16(port)).String()
			out = append(out, b.piecedResource(ClusterType, name, pieces{b.encode(b.sameAs(name, targets[port]))}))
		}
	}
	return out
}

// interceptedCalls builds the listeners for intercepted calls on a host, and the cluster for the calls that pass.
func (b *builder) interceptedCalls() {
	proxy := &tcpproxyv3.TcpProxy{
		MaxConnectAttempts: wrapperspb.UInt32(2), // see outboundTCPListener
		ClusterSpecifier:   &tcpproxyv3.TcpProxy_Cluster{Cluster: virtualClusterPrefix},
		// The callee's proxy enforces the service's idle timeout.
		IdleTimeout: durationpb.New(0),
	}
	if b.host.Transparent && !b.host.Pod {
		b.addListener(b.dialedListener(virtualListener, proxy), b.freePort(virtualPort), true)
	} else {
		byCluster := b.networkFilter("envoy.filters.network.set_filter_state", chooseCluster(virtualClusterPrefix+"%DOWNSTREAM_LOCAL_ADDRESS%"))
		b.addListener(b.originalListener(virtualListener, proxy, byCluster), b.freePort(virtualPort), true)
	}
	passes := b.c.Interception.Mode == InterceptAll && !b.c.Interception.RefuseOthers
	if !b.host.Pod && (passes || b.hasFirstStage()) { // podResources adds the cluster for a pod
		b.add(passCluster, passedCluster(passCluster))
	}
	if !passes && !b.classifiesEgress() {
		return
	}
	l := b.originalListener(otherListener, &tcpproxyv3.TcpProxy{
		ClusterSpecifier: &tcpproxyv3.TcpProxy_Cluster{Cluster: passCluster},
		IdleTimeout:      durationpb.New(0),
	})
	if b.hasFirstStage() {
		l.FilterChains = nil
		b.addFirstStage(l)
	}
	b.addListener(l, b.freePort(otherPort), true)
}

// originalListener returns an outbound TCP listener that restores the original destination of redirected
// connections.
func (b *builder) originalListener(name string, proxy *tcpproxyv3.TcpProxy, filters ...*listenerv3.Filter) *listenerv3.Listener {
	proxy.StatPrefix, proxy.AccessLog = "out_tcp", b.accessLog("tcp")
	if name != podInbound && name != otherListener { // these listeners carry no calls to services
		b.countUnconnected(proxy, toDestination())
		b.countCallersAnswers(proxy)
		proxy.AccessLog = append(proxy.AccessLog, b.ungrantedConnectionsLog()...)
		proxy.AccessLog = append(proxy.AccessLog, b.closedLog(reason.Default, connectionEnded(), responseFlags("NC", "NR"))...)
	}
	l := newListener(name)
	l.TrafficDirection = corev3.TrafficDirection_OUTBOUND
	l.ListenerFilters = b.restoreDestination()
	l.FilterChains = []*listenerv3.FilterChain{{
		Name: name, Filters: append(filters, b.networkFilter("envoy.filters.network.tcp_proxy", proxy)),
	}}
	return l
}

// These metadata keys pass interception settings to agents. The metadata is attached to the OutboundHTTP
// route configuration, because routes can change without draining connections.
const (
	interceptMode    = "intercept"
	interceptVirtual = "virtual"
	interceptHosts   = "hosts"
	interceptTCP     = "tcp"
	interceptOther   = "other"
	interceptServed  = "served"
	interceptRefuse  = "refuse"
	interceptAddress = "byAddress"
	interceptDNS     = "dnsServers"
	interceptIPv4    = "listsIPv4"
	interceptIPv6    = "listsIPv6"
)

// informsAgent reports whether the outbound routes have the result of interceptionMetadata.
func (b *builder) informsAgent() bool {
	return (b.host.Intercepts || b.host.Pod && b.host.SortsEgress) && b.c.Interception.Virtual != ""
}

// interceptedHosts returns the lines of some services in the value of interceptHosts.
func (b *builder) interceptedHosts(list []Destination) string {
	if !b.informsAgent() || !b.interceptsCalls() {
		return ""
	}
	return b.c.hostsText(list)
}

// interceptionMetadata returns the settings for the agent, or nil if the agent needs none.
func (b *builder) interceptionMetadata(hosts string) *corev3.Metadata {
	if !b.informsAgent() {
		return nil
	}
	number := func(n uint32) *structpb.Value { return structpb.NewNumberValue(float64(n)) }
	i := &b.c.Interception
	served := &structpb.ListValue{}
	for _, p := range i.Served {
		served.Values = append(served.Values, number(p))
	}
	fields := map[string]*structpb.Value{
		interceptMode:    structpb.NewStringValue(i.Mode),
		interceptVirtual: structpb.NewStringValue(i.Virtual),
		interceptHosts:   structpb.NewStringValue(hosts),
		interceptTCP:     number(b.freePort(virtualPort)),
		interceptOther:   number(b.freePort(otherPort)),
		interceptServed:  structpb.NewListValue(served),
		interceptRefuse:  structpb.NewBoolValue(i.RefuseOthers),
	}
	if b.c.ByAddress && b.host.Transparent {
		fields[interceptAddress] = structpb.NewBoolValue(true)
	}
	if len(i.DNSServers) > 0 {
		fields[interceptDNS] = words(i.DNSServers)
	}
	if i.ListsIPv4 {
		fields[interceptIPv4] = structpb.NewBoolValue(true)
	}
	if i.ListsIPv6 {
		fields[interceptIPv6] = structpb.NewBoolValue(true)
	}
	b.addExternalMetadata(fields)
	return &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{nodeMetadata: {Fields: fields}}}
}

// Intercepted describes the connections that an agent redirects through its proxy.
type Intercepted struct {
	Calls   bool              // intercept the application's outbound calls as well as inbound ones
	All     bool              // intercept all outbound TCP connections, not only those to virtual addresses
	Virtual netip.Prefix      // the range of virtual addresses; the upper half is for TCP services
	Nobody  netip.Addr        // the virtual address for names that do not belong to any reachable service
	Hosts   string            // service names and their virtual addresses, in /etc/hosts format
	TCP     uint16            // the egress port for calls to the upper half of Virtual; the lower half uses EgressPort
	Other   uint16            // the egress port for all other calls; unless Sorts is set, Envoy does not listen on it if Refuse is set
	Refuse  bool              // deny calls to addresses outside Virtual
	Served  map[uint16]uint16 // maps each application port to the port on which the proxy listens for it

	// DNSServers lists the DNS servers that may be queried although Refuse is set.
	DNSServers []netip.Addr
	// ByAddress is true if the mesh routes by address. The TCP port then receives both halves of Virtual.
	ByAddress bool
	// ListsIPv4 and ListsIPv6 are true if the workload has further addresses in that IP family.
	ListsIPv4, ListsIPv6 bool
	// Peers lists the instance addresses that the workload may call. The TCP port receives these calls too.
	// ReadIntercepted leaves the field empty. Fill it with ReadPeers from the extension named PeersName.
	Peers []netip.AddrPort

	// Sorts is the result of Config.SortsEgress. External is empty unless Sorts is true.
	Sorts    bool
	External []InterceptedService
	// RefuseUDP is true if the agent rejects UDP packets other than DNS queries and those to UDPDestinations.
	RefuseUDP       bool
	UDPDestinations []UDPDestination
}

// ReadIntercepted returns the interception settings stored in the OutboundHTTP route configuration, or nil if
// the proxy does not use interception.
func ReadIntercepted(routes *anypb.Any) (*Intercepted, error) {
	metadata, err := metadataOf(routes.GetValue())
	if err != nil {
		return nil, err
	}
	fields := metadata.GetFilterMetadata()[nodeMetadata].GetFields()
	if fields == nil {
		return nil, nil
	}
	virtual, err := netip.ParsePrefix(fields[interceptVirtual].GetStringValue())
	if err != nil {
		return nil, fmt.Errorf("virtual addresses: %w", err)
	}
	mode := fields[interceptMode].GetStringValue()
	out := &Intercepted{
		Calls: mode != InterceptOff, All: mode == InterceptAll, Virtual: virtual, Nobody: virtualAddress(virtual, 0, false),
		Hosts: fields[interceptHosts].GetStringValue(), Served: map[uint16]uint16{}, Refuse: fields[interceptRefuse].GetBoolValue(),
		TCP: uint16(fields[interceptTCP].GetNumberValue()), Other: uint16(fields[interceptOther].GetNumberValue()),
		ByAddress: fields[interceptAddress].GetBoolValue(),
		ListsIPv4: fields[interceptIPv4].GetBoolValue(), ListsIPv6: fields[interceptIPv6].GetBoolValue(),
	}
	for text := range strings.FieldsSeq(fields[interceptDNS].GetStringValue()) {
		if server, err := netip.ParseAddr(text); err == nil { // an invalid address allows nothing
			out.DNSServers = append(out.DNSServers, server.Unmap().WithZone(""))
		}
	}
	out.readExternal(fields)
	var ports []uint32
	for _, p := range fields[interceptServed].GetListValue().GetValues() {
		ports = append(ports, uint32(p.GetNumberValue()))
	}
	for _, p := range ports {
		out.Served[uint16(p)] = uint16(ListenPort(p, ports))
	}
	return out, nil
}

// openHostsMetadata returns the metadata field of a RouteConfiguration. The value of interceptHosts has the given length, and
// must follow the result. The function modifies m.
func (b *builder) openHostsMetadata(m *corev3.Metadata, length int) []byte {
	const entries, key, value, stringValue = 1, 1, 2, 3 // of Metadata and Struct, of a map entry, and of Value
	settings := m.FilterMetadata[nodeMetadata]
	delete(m.FilterMetadata, nodeMetadata)
	delete(settings.Fields, interceptHosts)
	withEntry := func(others proto.Message, name string, start []byte) []byte {
		return openField(b.encode(others), entries, openField(stringField(key, name), value, start, length), length)
	}
	hosts := withEntry(settings, interceptHosts, openField(nil, stringValue, nil, length))
	return openField(nil, routeMetadataField, withEntry(m, nodeMetadata, hosts), length)
}

// These metadata keys pass the settings for traffic that leaves the mesh to agents with Features.SortsEgress.
const (
	interceptExternal = "external" // present only if the proxy classifies egress
	interceptUDP      = "udp"      // present only if other UDP traffic is refused

	externalHosts     = "hosts"
	externalAddresses = "addresses"
	externalPorts     = "ports"
	externalRanges    = "portRanges"
	externalTCP       = "tcp"
	externalGranted   = "granted"
	externalIndirect  = "indirect"
)

// InterceptedService describes an external service whose calls an agent delivers to its proxy.
type InterceptedService struct {
	Hosts      []string // see Egress.Hosts
	Addresses  []netip.Prefix
	Ports      []uint16      // the ports that applications dial, which include port 80 for an HTTP service
	PortRanges names.PortSet // see Egress.PortRanges
	TCP        bool          // the service's connections may carry no host name
	Granted    bool          // the workload may call the service
	Indirect   bool          // a gateway or a forward proxy may resolve the hosts on the proxy's behalf
}

// UDPDestination is a range of addresses with a port.
type UDPDestination struct {
	Addresses netip.Prefix
	Port      uint16
}

// addExternalMetadata adds the settings for traffic that leaves the mesh to the fields of the interception metadata.
func (b *builder) addExternalMetadata(fields map[string]*structpb.Value) {
	if i := &b.c.Interception; b.host.SortsEgress && i.RefuseUDP {
		fields[interceptUDP] = words(i.UDPDestinations)
	}
	if !b.classifiesEgress() {
		return
	}
	services := &structpb.ListValue{}
	add := func(list []Egress, granted bool) {
		for i := range list {
			if e := &list[i]; !e.ExplicitOnly {
				services.Values = append(services.Values, b.externalMetadata(e, granted))
			}
		}
	}
	add(b.c.Egress, true)
	add(b.c.UngrantedEgress, false)
	fields[interceptExternal] = structpb.NewListValue(services)
}

func (b *builder) externalMetadata(e *Egress, granted bool) *structpb.Value {
	var ports []string
	for _, p := range e.ports() {
		ports = append(ports, strconv.Itoa(int(p)))
	}
	if e.Protocol != TCP && len(e.Hosts) > 0 && !slices.Contains(e.ports(), defaultHTTPPort) {
		ports = append(ports, strconv.Itoa(defaultHTTPPort))
	}
	fields := map[string]*structpb.Value{
		externalHosts: words(e.Hosts), externalAddresses: words(e.Addresses), externalPorts: words(ports),
		externalTCP:      structpb.NewBoolValue(e.Protocol == TCP || e.Protocol == ""),
		externalGranted:  structpb.NewBoolValue(granted),
		externalIndirect: structpb.NewBoolValue(e.Gateway != nil || b.c.ForwardProxy != nil),
	}
	if e.hasPortRanges() {
		fields[externalRanges] = words(e.PortRanges.Strings())
	}
	return structpb.NewStructValue(&structpb.Struct{Fields: fields})
}

func words(list []string) *structpb.Value { return structpb.NewStringValue(strings.Join(list, " ")) }

// readExternal is the inverse of addExternalMetadata. It skips invalid entries, which therefore allow nothing.
func (out *Intercepted) readExternal(fields map[string]*structpb.Value) {
	out.Sorts, out.RefuseUDP = fields[interceptExternal] != nil, fields[interceptUDP] != nil
	for text := range strings.FieldsSeq(fields[interceptUDP].GetStringValue()) {
		if addresses, port, ok := names.RangeAndPort(text); ok {
			out.UDPDestinations = append(out.UDPDestinations, UDPDestination{addresses, port})
		}
	}
	for _, value := range fields[interceptExternal].GetListValue().GetValues() {
		f := value.GetStructValue().GetFields()
		s := InterceptedService{
			Hosts: strings.Fields(f[externalHosts].GetStringValue()),
			TCP:   f[externalTCP].GetBoolValue(), Granted: f[externalGranted].GetBoolValue(), Indirect: f[externalIndirect].GetBoolValue(),
		}
		for text := range strings.FieldsSeq(f[externalAddresses].GetStringValue()) {
			if addresses, err := netip.ParsePrefix(text); err == nil {
				s.Addresses = append(s.Addresses, addresses.Masked())
			}
		}
		for text := range strings.FieldsSeq(f[externalPorts].GetStringValue()) {
			if port, err := strconv.ParseUint(text, 10, 16); err == nil {
				s.Ports = append(s.Ports, uint16(port))
			}
		}
		for text := range strings.FieldsSeq(f[externalRanges].GetStringValue()) {
			if r, ok := names.ParsePortRange(text); ok {
				s.PortRanges = append(s.PortRanges, r)
			}
		}
		out.External = append(out.External, s)
	}
}
