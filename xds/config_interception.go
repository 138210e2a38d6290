package xds

import (
	"encoding/binary"
	"net/netip"
	"slices"
)

// This file declares and validates the settings for intercepted calls on hosts and in pods, and resolves virtual
// addresses to their targets.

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

	// ListsIPv4 and ListsIPv6 are true if the workload has further addresses in that IP family.
	ListsIPv4 bool `yaml:"listsIPv4,omitempty"`
	ListsIPv6 bool `yaml:"listsIPv6,omitempty"`

	// RefuseUDP is true if the agent rejects UDP packets other than DNS queries and those to UDPDestinations.
	RefuseUDP bool `yaml:"refuseUDP,omitempty"`
	// UDPDestinations has entries such as "10.2.0.0/16:8125" and "[fd00::/8]:514".
	UDPDestinations []string `yaml:"udpDestinations,omitempty"`
}

// Kubernetes describes the Kubernetes Services that are backed by mesh workloads, in the pod's own cluster.
// The order of its lists is deterministic.
type Kubernetes struct {
	// Calls lists the Kubernetes Service ports that the workload has a grant to call.
	Calls []KubernetesCall `yaml:"calls,omitempty"`
	// The HTTP and TCP fields list the address of every Kubernetes Service that is backed by mesh workloads.
	// The proxy stops any call to one of these addresses that no grant allows, because the call would
	// otherwise leave the pod without TLS. An HTTP call gets a 403, and a TCP connection is closed.
	//
	// An entry is either a ClusterIP, which covers all ports, or a ClusterIP:port, which takes precedence.
	HTTP []string `yaml:"http,omitempty"`
	TCP  []string `yaml:"tcp,omitempty"`
	// Excluded lists the groups of pods behind the Calls that the workload cannot call; see EndpointFilter.
	Excluded []string `yaml:"excluded,omitempty"`
	// Exposed lists the Service ports that the workload reaches at node ports or external addresses.
	Exposed []ExposedPort `yaml:"exposed,omitempty"`
	// Nodes lists the IP addresses at which the node ports apply.
	Nodes []string `yaml:"nodes,omitempty"`
	// NodeDetours applies to the ports with ViaNode.
	NodeDetours []NodeDetour `yaml:"nodeDetours,omitempty"`
}

// NodeDetour replaces an address of a dual-stack node with the node's address in the IP family in which its pods accept mutual TLS.
type NodeDetour struct {
	Dialed string `yaml:"dialed"`
	Via    string `yaml:"via"`
}

// ExposedPort describes the addresses of a Service port other than its ClusterIPs. Only proxies with Features.Transparent
// route them. ClusterIPs and the addresses of instances take precedence.
type ExposedPort struct {
	Port      uint32           `yaml:"port"` // the port at the Addresses
	Addresses []ExposedAddress `yaml:"addresses,omitempty"`
	NodePort  uint32           `yaml:"nodePort,omitempty"`
	// Call is the entry of Kubernetes.Calls for the port's ClusterIPs. If it is nil, the proxy denies the calls.
	Call *KubernetesCall `yaml:"call,omitempty"`
	// TCP is true if the proxy closes a denied connection instead of responding with a 403.
	TCP bool `yaml:"tcp,omitempty"`
	// Endpoints names the endpoints that receive the calls, if they differ from those of Call.
	Endpoints string `yaml:"endpoints,omitempty"`
	// ViaNode is true if the proxy connects to the dialed node port with mutual TLS, and lets kube-proxy choose the pod. With
	// "externalTrafficPolicy: Local", that choice depends on settings of kube-proxy and of the network that the servers cannot see.
	ViaNode bool `yaml:"viaNode,omitempty"`
}

// ExposedAddress is an external IP or a load balancer address.
type ExposedAddress struct {
	Address string `yaml:"address"`
	// Sources limits the address to the pods in these canonical CIDR ranges, unless it is empty. Other pods treat the
	// address like any destination outside the mesh.
	Sources []string `yaml:"sources,omitempty"`
}

// KubernetesCall routes outbound calls to a mesh destination. It applies to calls that are addressed to one
// port on any of a set of IP addresses.
type KubernetesCall struct {
	Name      string      `yaml:"name"` // must be unique
	Addresses []string    `yaml:"addresses"`
	Port      uint32      `yaml:"port"`
	To        Destination `yaml:"to"`
	Via       Via         `yaml:"via"`
	// Hosts lists the host names that the callee serves. If the mesh routes by name and a request's Host header
	// is not in the list, the proxy sets the header to KubernetesCall.Host.
	Hosts []string `yaml:"hosts,omitempty"`
	Host  string   `yaml:"host"`
	// ClusterIP is true if the addresses belong to a Service instead of pods. Name must then start with "kubernetes/", and
	// Hosts must have no wildcards.
	ClusterIP bool `yaml:"clusterIP,omitempty"`
}

// The cluster method returns the name of the cluster that receives the call.
func (c *KubernetesCall) cluster() string {
	if c.Via == ViaDestination {
		return c.To.Cluster()
	}
	return c.Name
}

// Via specifies which instances receive a KubernetesCall.
type Via string

// The values of Via.
const (
	ViaDestination Via = "destination" // all instances of the destination, which must be in Config.Destinations
	ViaEndpoints   Via = "endpoints"   // the endpoints whose name is KubernetesCall.Name
	ViaAddress     Via = "address"     // the instance at the original destination address
)

// InterceptsPeers reports whether a proxy with the given features receives the calls to instance addresses. Only
// such a proxy needs a PeerList.
func (c *Config) InterceptsPeers(f Features) bool {
	return f.Transparent && (f.Intercepts || f.Pod) && c.Interception.Mode != "" && c.Interception.Mode != InterceptOff
}

// SortsEgress reports whether a proxy with the given features routes intercepted calls to external services by
// their real names. If it does, the agent delivers connections to these listeners:
//
//   - On a host, OtherListener receives the connections to addresses outside the mesh. The listener exists in both
//     interception modes, and also if Interception.RefuseOthers is set. With InterceptMesh, it needs only the
//     connections to the addresses of external services.
//   - On a host, VirtualListener receives the connections to Intercepted.Nobody, even if the mesh routes by name.
//   - In a pod, PodOutboundListener receives every connection.
//
// Each listener has only an IPv4 address. For IPv6 connections, the agent adds the address ::1 with the same port,
// because only the agent can tell whether that address exists.
func (c *Config) SortsEgress(f Features) bool {
	return f.SortsEgress && f.InternalListeners && c.InterceptsPeers(f) && (c.ByAddress || c.Interception.RefuseOthers)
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

// The names of the outbound listeners that only intercepted calls reach.
const (
	VirtualListener = virtualListener // listens on Intercepted.TCP
	OtherListener   = otherListener   // listens on Intercepted.Other
)

// These constants define the ports and resource names for proxies in pods.
//
// A pod's nftables rules cannot be changed from inside the pod, so the rules do not refer to specific ports
// or services. Instead, they redirect every connection to a catch-all inbound or outbound listener. The
// catch-all listener hands the connection over to a separate listener for the original destination. Those
// per-destination listeners do not bind sockets, so applications keep their own ports. Adding a Service does
// not change existing listeners. A proxy that loads ports on demand handles ClusterIPs differently (see clusterIPsName).
const (
	PodOutboundPort = 15006 // on the egress address
	PodInboundPort  = 15008 // on the pod's address

	podOutbound = "pod/out"
	podInbound  = "pod/in"
	noCluster   = "pod/none" // a cluster that does not exist, so connections routed to it are closed

	secondSuffix = "/second" // ends the names of the listeners at Instance.SecondAddress
)

// InterceptionPorts returns the nominal ports on the egress address at which a proxy accepts intercepted calls,
// in addition to EgressPort. The proxy picks other ports if the workload itself uses these. Agents with
// Features.Transparent replace the nominal ports with free ports; see MoveListener.
//
// Deprecated: Use ReadIntercepted, which reads the ports that a proxy has received.
func InterceptionPorts() []uint16 { return []uint16{virtualPort, otherPort} }

// ListenPort returns the nominal port on which an intercepting proxy accepts connections for an application's
// port. The two ports must differ, because the application already listens on its own port. The served parameter
// lists all ports that the workload serves. The result is never one of them, and differs for each of them.
//
// The result is normally the application's port plus 20000. If the application's port is below 32768, the
// result wraps around to stay below 32768, because the host uses higher ports for outgoing connections.
func ListenPort(port uint32, served []uint32) uint32 {
	taken := map[uint32]bool{}
	for _, p := range served {
		taken[p] = true
	}
	// Ports get their preferred listener first, so that a displaced port never changes the listener of another.
	var displaced []uint32
	for _, p := range slices.Compact(slices.Sorted(slices.Values(append([]uint32{port}, served...)))) {
		switch listen := preferredListenPort(p); {
		case taken[listen]:
			displaced = append(displaced, p)
		case p == port:
			return listen
		default:
			taken[listen] = true
		}
	}
	for n := 0; ; n++ {
		listen := preferredListenPort(displaced[n])
		for taken[listen] {
			listen--
		}
		if displaced[n] == port {
			return listen
		}
		taken[listen] = true
	}
}

func preferredListenPort(port uint32) uint32 {
	const first, ephemeral, last, distance = 1024, 32768, 65535, 20000
	listen := port + distance
	if port >= ephemeral {
		return ephemeral + (listen-ephemeral)%(last+1-ephemeral)
	} else if port >= first {
		return first + (listen-first)%(ephemeral-first)
	}
	return listen
}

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
func (c *Config) virtualHosts() []virtualHost { return c.virtualHostsOf(c.Destinations) }

// virtualHostsOf is like virtualHosts for some of the services.
func (c *Config) virtualHostsOf(list []Destination) []virtualHost {
	virtual, err := netip.ParsePrefix(c.Interception.Virtual)
	if err != nil {
		return nil // the range is validated only if interception is enabled
	}
	var out []virtualHost
	for ports := range byService(list) {
		h := newVirtualHost(ports)
		if ports[0].Number > 0 {
			h.address = virtualAddress(virtual, ports[0].Number, h.tcp)
		}
		if h.address.IsValid() {
			out = append(out, h)
		}
	}
	return out
}

// newVirtualHost returns the virtualHost for the ports of one service, without its address.
func newVirtualHost(ports []Destination) (h virtualHost) {
	for i := range ports {
		d := &ports[i]
		h.ports, h.tcp = append(h.ports, d), h.tcp || d.BesideTCP || !d.Protocol.IsHTTP()
		for _, name := range d.names() {
			if !slices.Contains(h.names, name) {
				h.names = append(h.names, name)
			}
		}
	}
	return h
}

// Routed describes what a proxy does with an intercepted connection to a virtual address. The zero value means that
// the proxy closes the connection or responds with a 403.
type Routed struct {
	To     *Destination // the destination that receives the call, or nil
	ByHost bool         // the Host header selects the service, as it does on EgressPort
}

// VirtualAddress returns the virtual address of the service with the given number, or the zero Addr if the range is
// too small. The tcp parameter is true for a service that has a TCP port. The number 0 yields the address of the
// names that belong to no service that the caller may call.
func VirtualAddress(virtual netip.Prefix, number uint32, tcp bool) netip.Addr {
	return virtualAddress(virtual, number, tcp)
}

// Resolve returns the virtual address with which the workload's agents respond to a query for a service's name.
func (c *Config) Resolve(name string) (netip.Addr, bool) {
	for _, h := range c.virtualHosts() {
		if slices.Contains(h.names, name) {
			return h.address, true
		}
	}
	return netip.Addr{}, false
}

// HasName reports whether a lowercase host name is one of the destination's names.
func (d *Destination) HasName(name string) bool {
	return d.Host == name || slices.Contains(d.Aliases, name)
}

// RouteVirtual returns the route of a call to a virtual address. The host parameter is the request's Host header in
// lowercase and without a port. The transparent parameter is the proxy's Features.Transparent.
func (c *Config) RouteVirtual(dialed netip.AddrPort, host string, transparent bool) Routed {
	byAddress := c.ByAddress && transparent
	hosts := c.virtualHosts()
	at := slices.IndexFunc(hosts, func(h virtualHost) bool { return h.address == dialed.Addr() })
	if at < 0 {
		virtual, err := netip.ParsePrefix(c.Interception.Virtual)
		return Routed{ByHost: err == nil && !byAddress && netip.PrefixFrom(virtual.Addr(), virtual.Bits()+1).Contains(dialed.Addr())}
	}
	h := hosts[at]
	target, listed := h.targets(byAddress)[uint32(dialed.Port())]
	switch {
	case !listed && h.tcp, target == noGrantTarget:
		return Routed{}
	case target == loopCluster, !listed && !byAddress:
		return Routed{ByHost: true}
	}
	byPort := listed && target != addressTarget(h.address)
	for _, d := range h.ports {
		if byPort && d.target(d.Cluster()) == target || !byPort && d.Protocol.IsHTTP() && d.HasName(host) {
			return Routed{To: d}
		}
	}
	return Routed{To: h.defaultPort()}
}

// Targets of intercepted connections. See targetsName for how a proxy uses a target.
const (
	httpTarget    = "http/"                    // starts every target that selects the HTTP filter chain
	noGrantTarget = httpTarget + ReasonNoGrant // has no virtual host of its own, so every request gets a 403
)

// clusterIPsChain is the filter chain for calls to ClusterIPs in a pod that loads ports on demand. See clusterIPsName.
const clusterIPsChain = podOutbound + "/services"

// defaultHTTPPort is the port that clients dial for a URL without a port.
const defaultHTTPPort = 80

// addressTarget returns the target for the HTTP calls to a virtual address whose dialed port does not select one
// of the service's ports. The Host of each request then selects among the ports of that service.
func addressTarget(virtual netip.Addr) string { return httpTarget + virtual.String() }

// targets returns the targets of a service by dialed port. If the mesh routes by name, each target is a cluster.
func (h virtualHost) targets(byAddress bool) map[uint32]string {
	out := map[uint32]string{}
	if byAddress && !h.tcp {
		for _, port := range h.ports[0].Ungranted {
			out[port] = noGrantTarget
		}
	}
	for _, d := range h.ports {
		switch {
		case !d.Protocol.IsHTTP():
		case byAddress:
			out[d.PortNumber] = d.target(d.Cluster())
		case h.tcp:
			out[d.PortNumber], out[defaultHTTPPort] = loopCluster, loopCluster
		}
	}
	// A URL such as http://admin.orders.shop.mesh names its port only in the Host.
	if byAddress && slices.ContainsFunc(h.ports, func(d *Destination) bool { return d.Protocol.IsHTTP() }) {
		out[defaultHTTPPort] = addressTarget(h.address)
		if d := h.defaultPort(); d != nil && d.forwardsConnections() && len(h.ports)+len(d.Ungranted) == 1 {
			out[defaultHTTPPort] = d.target(d.Cluster())
		}
	}
	for _, d := range h.ports {
		if !d.Protocol.IsHTTP() {
			out[d.PortNumber] = d.Cluster()
		}
	}
	return out
}

// defaultPort returns the HTTP port for a request whose dialed port and Host select no port. That is port 80 if
// the service has it, and otherwise the lowest port that the workload may call. The result is nil if the workload
// may not call such a port.
func (h virtualHost) defaultPort() (lowest *Destination) {
	if slices.Contains(h.ports[0].Ungranted, defaultHTTPPort) {
		return nil
	}
	for _, d := range h.ports {
		switch {
		case !d.Protocol.IsHTTP():
		case d.PortNumber == defaultHTTPPort:
			return d
		case lowest == nil || d.PortNumber < lowest.PortNumber:
			lowest = d
		}
	}
	return lowest
}

// forwardsConnections reports whether the caller's proxy forwards an intercepted connection to d as a whole,
// instead of routing each request.
func (d *Destination) forwardsConnections() bool { return !d.Protocol.IsHTTP() || d.Forwarded }

// target returns the target for intercepted connections that reach d through the given cluster.
func (d *Destination) target(cluster string) string {
	if d.forwardsConnections() {
		return cluster
	}
	return httpTarget + cluster
}

// PeerTarget returns the Peer.Target for the instances of d. It returns "" for a Service, because an instance
// must have the identity of its own workload. Each member of a Service is a Destination too.
func (d *Destination) PeerTarget() string {
	if d.ID == "" {
		return ""
	}
	return d.target(d.peerCluster())
}

// SamePeerTargets reports whether the destinations in two lists have the same PeerTarget and port number, one by one.
func SamePeerTargets(a, b []Destination) bool {
	if len(a) != len(b) || len(a) == 0 || &a[0] == &b[0] {
		return len(a) == len(b)
	}
	for i := range a {
		if x, y := &a[i], &b[i]; x.Service != y.Service || x.Port != y.Port || x.PortNumber != y.PortNumber ||
			(x.ID == "") != (y.ID == "") || x.forwardsConnections() != y.forwardsConnections() {
			return false
		}
	}
	return true
}

// peerCluster returns the name of the cluster for calls to the addresses of d's instances.
func (d *Destination) peerCluster() string { return "peer/" + d.Service + "/" + d.Port }

// names returns all host names of the destination.
func (d *Destination) names() []string { return append([]string{d.Host}, d.Aliases...) }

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
