package xds

import (
	"cmp"
	"maps"
	"net/netip"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// Assignment holds a cluster's endpoints. It has a separate set of endpoint priorities for callers in each
// zone. An Assignment is immutable.
type Assignment struct {
	anyZone *Resource
	zones   map[string]*Resource // keyed by the caller's zone; has no entry for a zone that contains all or none of the instances

	variants *variants // nil if no endpoint depends on a proxy's EndpointFilter
}

// UniformAssignment returns an Assignment that serves r to proxies in every zone.
func UniformAssignment(r *Resource) *Assignment { return &Assignment{anyZone: r} }

// Endpoints returns the endpoints of a cluster for a proxy whose zone is unknown.
func Endpoints(cluster string, eps []Endpoint) *Resource {
	return NewAssignment(cluster, eps).ForZone("")
}

// NewAssignment returns the Assignment for a cluster. If eps is empty, the cluster has no instances. The
// order of eps is not significant. Addresses must be valid IP addresses, which is checked when an instance
// registers.
//
// Callers prefer instances in their own zone as long as about 71% of those instances are healthy (Envoy's
// overprovisioning factor of 140). Below that level, a growing share of calls goes to other zones. Callers in
// a zone without instances distribute calls across all instances by weight. In the same way, callers prefer their own
// network to all others.
func NewAssignment(cluster string, eps []Endpoint) *Assignment {
	eps = markAmbiguous(eps)
	a := newAssignment(cluster, EndpointFilter{}.apply(eps))
	a.variants = newVariants(cluster, eps)
	return a
}

func newAssignment(cluster string, eps []Endpoint) *Assignment {
	zones := map[locality][]Endpoint{}
	for _, e := range sortedEndpoints(eps) {
		zones[e.locality()] = append(zones[e.locality()], e)
	}
	// Omit the weights if they are all equal.
	weighted := slices.ContainsFunc(eps, func(e Endpoint) bool { return e.weight() != eps[0].weight() })
	a := &Assignment{anyZone: loadAssignment(cluster, zones, "", weighted)}
	if len(zones) > 1 {
		a.zones = map[string]*Resource{}
		for l := range zones {
			if l.zone != "" && l.network == "" && l.standby == 0 {
				a.zones[l.zone] = loadAssignment(cluster, zones, l.zone, weighted)
			}
		}
	}
	return a
}

// ForZone returns the endpoints for a proxy in the given zone. An empty zone means that the proxy's zone is
// unknown. The proxy has the zero EndpointFilter.
func (a *Assignment) ForZone(zone string) *Resource {
	if r := a.zones[zone]; r != nil {
		return r
	}
	return a.anyZone
}

// Equal reports whether all proxies get the same endpoints from a and b.
func (a *Assignment) Equal(b *Assignment) bool {
	if a == nil || b == nil {
		return a == b
	}
	same := func(x, y *Resource) bool { return x.Version == y.Version }
	return same(a.anyZone, b.anyZone) && maps.EqualFunc(a.zones, b.zones, same) && a.variants.equal(b.variants)
}

func (e Endpoint) weight() uint32 { return cmp.Or(e.Weight, DefaultWeight) }

// locality identifies a group of endpoints. The network is empty for the caller's own network.
type locality struct {
	network, zone, drained string
	standby                int // 1 for the standby endpoints
}

func (e Endpoint) locality() locality {
	l := locality{zone: e.Zone}
	if e.demoted {
		l.standby = 1
	}
	if e.remote {
		l.network = e.Network
	}
	if e.checksSocket != "" {
		l.drained = e.Drained
	}
	return l
}

// distance is 0 for the caller's zone, 1 for the rest of its network, and 2 for other networks.
func (l locality) distance(callerZone string) int {
	switch {
	case l.network != "":
		return 2
	case callerZone != "" && l.zone != callerZone:
		return 1
	}
	return 0
}

// loadAssignment returns an endpoints resource that prioritizes the instances by their distance from callerZone.
func loadAssignment(cluster string, zones map[locality][]Endpoint, callerZone string, weighted bool) *Resource {
	cla := &endpointv3.ClusterLoadAssignment{ClusterName: cluster}
	var distances []int // Envoy requires consecutive priorities
	for l := range zones {
		if l.standby == 0 {
			distances = append(distances, l.distance(callerZone))
		}
	}
	distances = sortedSetBy(distances, cmp.Compare[int])
	for _, l := range slices.SortedFunc(maps.Keys(zones), func(a, b locality) int {
		return cmp.Or(cmp.Compare(a.standby, b.standby), strings.Compare(a.network, b.network), strings.Compare(a.zone, b.zone), strings.Compare(a.drained, b.drained))
	}) {
		priority := len(distances) - 1
		if l.standby == 0 {
			priority = slices.Index(distances, l.distance(callerZone))
		}
		var where *corev3.Locality
		if l.network != "" || l.zone != "" || l.drained != "" {
			where = &corev3.Locality{Region: l.network, Zone: l.zone, SubZone: l.drained}
		}
		group := endpointGroup(cla, uint32(priority), where)
		for _, e := range zones[l] {
			ep := lbEndpoint(socketAddress(e.Address, e.Port))
			if e.Permit != "" {
				ep = plainEndpoint(e)
			} else if e.checksSocket != "" {
				ep = tunnelEndpoint(e)
			}
			setHashKey(ep, e)
			setInstance(ep, e)
			if e.demoted && e.Instance == "" { // a selectable instance has no health checks, and must never be left out
				setEndpointMetadata(ep, standbyMetadata, &structpb.Struct{})
			}
			if e.Proxyless || e.Permit != "" {
				ep.GetEndpoint().HealthCheckConfig = &endpointv3.Endpoint_HealthCheckConfig{DisableActiveHealthCheck: true}
			}
			if weighted {
				ep.LoadBalancingWeight = wrapperspb.UInt32(e.weight())
			}
			group.LbEndpoints = append(group.LbEndpoints, ep)
		}
	}
	return mustResource(cluster, cla)
}

// endpointGroup returns the group with the given priority and locality, which it adds if necessary.
func endpointGroup(cla *endpointv3.ClusterLoadAssignment, priority uint32, where *corev3.Locality) *endpointv3.LocalityLbEndpoints {
	for _, g := range cla.Endpoints {
		if g.Priority == priority && proto.Equal(g.Locality, where) {
			return g
		}
	}
	g := &endpointv3.LocalityLbEndpoints{Locality: where, Priority: priority}
	cla.Endpoints = append(cla.Endpoints, g)
	return g
}

func sortedEndpoints(eps []Endpoint) []Endpoint {
	s := slices.SortedFunc(slices.Values(eps), func(a, b Endpoint) int {
		return cmp.Or(strings.Compare(a.Zone, b.Zone), strings.Compare(a.Address, b.Address), cmp.Compare(a.Port, b.Port),
			strings.Compare(a.Group, b.Group), strings.Compare(a.Permit, b.Permit), strings.Compare(a.Network, b.Network), strings.Compare(a.Tunnel, b.Tunnel),
			strings.Compare(a.Instance, b.Instance), cmp.Compare(a.Standby, b.Standby))
	})
	return slices.Compact(s)
}

// Endpoint is one address of a cluster.
type Endpoint struct {
	Address string // IP address
	Port    uint32
	Zone    string // the instance's zone; empty if unknown
	Weight  uint32 // relative share of calls; 0 means DefaultWeight
	// Proxyless is true if the application listens on this address directly. Such an endpoint has no proxy to
	// respond to health checks.
	Proxyless bool

	// Group names a set of endpoints that a proxy's EndpointFilter can exclude. It may be empty.
	Group string
	// Permit is set for a pod that has no sidecar. Only proxies that hold the named Permit receive the endpoint,
	// and they call it without TLS, using the given Protocol.
	Permit   string
	Protocol Protocol
	// LastResort is true for an instance that is not ready. A proxy uses such an instance only if the proxy has no
	// other endpoints, apart from those with a positive Standby.
	LastResort bool
	// Standby ranks the endpoints. Those above the lowest value receive calls only while none with the lowest value is healthy.
	Standby int
	// Node, if set, limits the endpoint to the proxies on that Kubernetes node; see EndpointFilter.
	Node string

	// Network is the instance's network. It is empty if the mesh declares none.
	Network string
	// InRanges is true if that network declares a range that contains Address.
	InRanges bool
	// Tunnel is the endpoint's TunnelName if the gateway of its network forwards to it, and empty otherwise.
	Tunnel string
	// Drained changes whenever an instance of that gateway starts to drain. Envoy then replaces the endpoint, and closes its
	// pooled connections when their requests have finished. The new endpoint counts as unhealthy until its first check, which
	// would move sessions. For a port with affinity, leave the field empty, because Config.Drained replaces the whole
	// cluster instead.
	Drained string

	// Instance is the instance's ID. It is set only in a cluster with InstancesSuffix.
	Instance string

	demoted      bool   // see demoteStandby
	ambiguous    bool   // an endpoint in another network has the same address
	remote       bool   // the caller is in another network
	checksSocket string // set if the caller uses Tunnel; see Vantage
}

// DefaultWeight is the load balancing weight of an instance that does not specify one.
const DefaultWeight = 100

// Names and keys for the endpoints of pods that have no sidecar. See plainGate.
const (
	plainPrefix = "out/plain/" // followed by a protocol, names a listener and its cluster and routes

	// Endpoint metadata and filter state keys. Envoy defines the first two.
	socketMatchKey = "envoy.transport_socket_match"
	destinationKey = "envoy.filters.listener.original_dst"
	permitKey      = "zt.permit"
)

// EndpointFilter selects the endpoints that one proxy may use. The zero value selects all endpoints that need no
// Permit. Both lists must be sorted.
//
// Groups are excluded instead of included, so that a proxy keeps its usual endpoints regardless of whether a new
// filter or a new Assignment takes effect first.
type EndpointFilter struct {
	Permits  []string // the names of the permits that the proxy holds
	Excluded []string // the values of Endpoint.Group that the proxy must not call
	Node     string   // the proxy's Kubernetes node; if it is unknown, the proxy uses the endpoints of all nodes
	Vantage  Vantage
}

// Equal reports whether two filters are the same.
func (f EndpointFilter) Equal(o EndpointFilter) bool {
	return slices.Equal(f.Permits, o.Permits) && slices.Equal(f.Excluded, o.Excluded) && f.Node == o.Node && f.Vantage.Equal(o.Vantage)
}

// apply returns the endpoints that the filter selects.
func (f EndpointFilter) apply(eps []Endpoint) []Endpoint {
	out := slices.DeleteFunc(slices.Clone(eps), func(e Endpoint) bool {
		return slices.Contains(f.Excluded, e.Group) || e.Permit != "" && !slices.Contains(f.Permits, e.Permit) ||
			e.Node != "" && f.Node != "" && e.Node != f.Node
	})
	if f.Vantage.Network != "" {
		out = f.Vantage.route(out)
	}
	if slices.ContainsFunc(out, func(e Endpoint) bool { return !e.LastResort && e.Standby == 0 }) {
		out = slices.DeleteFunc(out, func(e Endpoint) bool { return e.LastResort })
	}
	return withoutSharedAddresses(demoteStandby(out))
}

// The metadata with which a request selects an endpoint by its Instance. Envoy defines the namespace.
const balancerMetadata, instanceKey = "envoy.lb", "instance"

// setInstance makes an endpoint selectable. It replaces the hash key, which a cluster with InstancesSuffix does not use.
func setInstance(ep *endpointv3.LbEndpoint, e Endpoint) {
	if e.Instance != "" {
		setEndpointMetadata(ep, balancerMetadata, &structpb.Struct{Fields: map[string]*structpb.Value{instanceKey: structpb.NewStringValue(e.Instance)}})
	}
}

// withoutSharedAddresses removes the selectable instances that a proxy would dial at the same address, because a tunnel
// for one of them could reach another.
func withoutSharedAddresses(eps []Endpoint) []Endpoint {
	if len(eps) == 0 || eps[0].Instance == "" {
		return eps
	}
	dialed := map[string]int{}
	for _, e := range eps {
		if e.checksSocket == "" {
			dialed[e.Address]++
		}
	}
	return slices.DeleteFunc(eps, func(e Endpoint) bool { return e.checksSocket == "" && dialed[e.Address] > 1 })
}

// variants holds the input for the filtered versions of an Assignment. These versions are built on demand, because
// there are too many possible filters to build them in advance.
type variants struct {
	cluster   string
	endpoints []Endpoint     // sorted
	relevant  EndpointFilter // all permits and groups that the endpoints name
	byNode    bool           // some endpoints are limited to a node
	networks  []string       // the networks of the endpoints; sorted
}

// newVariants returns nil if no filter can affect the endpoints.
func newVariants(cluster string, eps []Endpoint) *variants {
	var permits, groups, networks []string
	for _, e := range eps {
		if e.Network != "" && !slices.Contains(networks, e.Network) {
			networks = append(networks, e.Network)
		}
		if e.Permit != "" {
			permits = append(permits, e.Permit)
		}
		if e.Group != "" {
			groups = append(groups, e.Group)
		}
	}
	byNode := slices.ContainsFunc(eps, func(e Endpoint) bool { return e.Node != "" })
	if permits == nil && groups == nil && !byNode && networks == nil {
		return nil
	}
	return &variants{
		cluster: cluster, endpoints: sortedEndpoints(eps), relevant: EndpointFilter{Permits: sortedSet(permits), Excluded: sortedSet(groups)},
		byNode: byNode, networks: sortedSet(networks),
	}
}

func (v *variants) equal(o *variants) bool {
	if v == nil || o == nil {
		return v == o
	}
	return slices.Equal(v.endpoints, o.endpoints)
}

// Relevant returns the part of a filter that can affect the Assignment, and reports whether there is any. Filters
// with the same relevant part can share one result of Filtered.
func (a *Assignment) Relevant(f EndpointFilter) (EndpointFilter, bool) {
	if a.variants == nil {
		return EndpointFilter{}, false
	}
	all := a.variants.relevant
	f.Permits, f.Excluded = intersection(all.Permits, f.Permits), intersection(all.Excluded, f.Excluded)
	if !a.variants.byNode {
		f.Node = ""
	}
	if !slices.ContainsFunc(a.variants.networks, func(network string) bool { return network != f.Vantage.Network }) {
		f.Vantage = Vantage{}
	} else if !slices.ContainsFunc(a.variants.endpoints, func(e Endpoint) bool { return e.Tunnel != "" && !f.Vantage.Dials(e) }) {
		f.Vantage.ChecksSocket = ""
	}
	return f, f.Permits != nil || f.Excluded != nil || f.Node != "" || f.Vantage.Network != ""
}

// Filtered builds the Assignment for proxies that have the given filter. Call ForZone on the result.
func (a *Assignment) Filtered(f EndpointFilter) *Assignment {
	if a.variants == nil {
		return a
	}
	return newAssignment(a.variants.cluster, f.apply(a.variants.endpoints))
}

// intersection returns the names that also appear in a sorted list.
func intersection(names, sorted []string) (out []string) {
	for _, name := range names {
		if _, found := slices.BinarySearch(sorted, name); found {
			out = append(out, name)
		}
	}
	return out
}

// EndpointFilter returns the filter for the workload's proxy that has the given features and runs at the given
// addresses.
func (c *Config) EndpointFilter(f Features, addresses []netip.Addr) EndpointFilter {
	out := EndpointFilter{Excluded: sortedSet(c.Kubernetes.Excluded)}
	for _, p := range c.Permits {
		if f.InternalListeners && slices.ContainsFunc(p.Peers, func(peers netip.Prefix) bool { return slices.ContainsFunc(addresses, peers.Contains) }) {
			out.Permits = append(out.Permits, p.Name)
		}
	}
	slices.Sort(out.Permits)
	return out
}

// plainListener returns the name of the internal listener for pods that speak the given protocol.
func plainListener(p Protocol) string {
	if p == GRPC {
		p = HTTP2
	}
	return plainPrefix + string(p)
}

// plainEndpoint returns the endpoint of a pod that has no sidecar.
func plainEndpoint(e Endpoint) *endpointv3.LbEndpoint {
	address := joinPort(e.Address, e.Port)
	out := lbEndpoint(internalAddress(plainListener(e.Protocol), address+"/"+e.Permit))
	out.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{
		socketMatchKey: plainSocketMatch(),
		destinationKey: {Fields: map[string]*structpb.Value{"local": structpb.NewStringValue(address)}},
		permitKey:      {Fields: map[string]*structpb.Value{"name": structpb.NewStringValue(e.Permit)}},
	}}
	return out
}

func plainSocketMatch() *structpb.Struct {
	return &structpb.Struct{Fields: map[string]*structpb.Value{"plain": structpb.NewBoolValue(true)}}
}

// ReadEndpoints returns the addresses of the proxies in an encoded endpoints resource. The complete result is false if
// the resource is missing, or if it also has endpoints without a proxy.
func ReadEndpoints(resource *anypb.Any) (proxies []netip.AddrPort, complete bool) {
	var assignment endpointv3.ClusterLoadAssignment
	if resource.UnmarshalTo(&assignment) != nil {
		return nil, false
	}
	return readEndpoints(&assignment)
}

func readEndpoints(assignment *endpointv3.ClusterLoadAssignment) (proxies []netip.AddrPort, complete bool) {
	complete = true
	for _, group := range assignment.GetEndpoints() {
		for _, e := range group.LbEndpoints {
			at := e.GetEndpoint().GetAddress().GetSocketAddress()
			if address, err := netip.ParseAddr(at.GetAddress()); err == nil && !e.GetEndpoint().GetHealthCheckConfig().GetDisableActiveHealthCheck() {
				proxies = append(proxies, netip.AddrPortFrom(address, uint16(at.GetPortValue())))
			} else {
				complete = false
			}
		}
	}
	return proxies, complete
}
