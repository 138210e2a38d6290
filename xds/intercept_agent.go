package xds

import (
	"fmt"
	"net/netip"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
)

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
)

// routeMetadataField is the number of the field RouteConfiguration.metadata.
const routeMetadataField = 17

// informsAgent reports whether the outbound routes have the result of interceptionMetadata.
func (b *builder) informsAgent() bool {
	return (b.host.Intercepts || b.host.Pod && b.host.SortsEgress) && b.c.Interception.Virtual != ""
}

// interceptedHosts returns the value of interceptHosts.
func (b *builder) interceptedHosts() string {
	if !b.informsAgent() || !b.interceptsCalls() {
		return ""
	}
	return b.c.hostsText()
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
	b.addExternalMetadata(fields)
	return &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{nodeMetadata: {Fields: fields}}}
}

// metadataOf decodes only the metadata of an encoded RouteConfiguration. Decoding the other fields could
// double the agent's memory use.
func metadataOf(routes []byte) (*corev3.Metadata, error) {
	out := &corev3.Metadata{}
	for len(routes) > 0 {
		number, kind, n := protowire.ConsumeTag(routes)
		if n < 0 {
			return nil, protowire.ParseError(n)
		}
		size := protowire.ConsumeFieldValue(number, kind, routes[n:])
		if size < 0 {
			return nil, protowire.ParseError(size)
		}
		if number == routeMetadataField {
			value, _ := protowire.ConsumeBytes(routes[n:])
			if err := proto.Unmarshal(value, out); err != nil {
				return nil, err
			}
		}
		routes = routes[n+size:]
	}
	return out, nil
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
