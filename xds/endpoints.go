package xds

import (
	"cmp"
	"maps"
	"slices"
	"strings"

	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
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
// a zone without instances distribute calls across all instances by weight.
func NewAssignment(cluster string, eps []Endpoint) *Assignment {
	a := newAssignment(cluster, EndpointFilter{}.apply(eps))
	a.variants = newVariants(cluster, eps)
	return a
}

func newAssignment(cluster string, eps []Endpoint) *Assignment {
	zones := map[string][]Endpoint{}
	for _, e := range sortedEndpoints(eps) {
		zones[e.Zone] = append(zones[e.Zone], e)
	}
	// Omit the weights if they are all equal.
	weighted := slices.ContainsFunc(eps, func(e Endpoint) bool { return e.weight() != eps[0].weight() })
	a := &Assignment{anyZone: loadAssignment(cluster, zones, "", weighted)}
	if len(zones) > 1 {
		a.zones = map[string]*Resource{}
		for zone := range zones {
			if zone != "" {
				a.zones[zone] = loadAssignment(cluster, zones, zone, weighted)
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

// loadAssignment returns an endpoints resource that prioritizes the instances in callerZone over all others.
func loadAssignment(cluster string, zones map[string][]Endpoint, callerZone string, weighted bool) *Resource {
	cla := &endpointv3.ClusterLoadAssignment{ClusterName: cluster}
	for _, zone := range slices.Sorted(maps.Keys(zones)) {
		group := &endpointv3.LocalityLbEndpoints{}
		if zone != "" {
			group.Locality = &corev3.Locality{Zone: zone}
		}
		if callerZone != "" && zone != callerZone {
			group.Priority = 1
		}
		for _, e := range zones[zone] {
			ep := lbEndpoint(socketAddress(e.Address, e.Port))
			if e.Permit != "" {
				ep = plainEndpoint(e)
			}
			if e.Proxyless || e.Permit != "" {
				ep.GetEndpoint().HealthCheckConfig = &endpointv3.Endpoint_HealthCheckConfig{DisableActiveHealthCheck: true}
			}
			if weighted {
				ep.LoadBalancingWeight = wrapperspb.UInt32(e.weight())
			}
			group.LbEndpoints = append(group.LbEndpoints, ep)
		}
		cla.Endpoints = append(cla.Endpoints, group)
	}
	return mustResource(cluster, cla)
}

func sortedEndpoints(eps []Endpoint) []Endpoint {
	s := slices.SortedFunc(slices.Values(eps), func(a, b Endpoint) int {
		return cmp.Or(strings.Compare(a.Zone, b.Zone), strings.Compare(a.Address, b.Address), cmp.Compare(a.Port, b.Port),
			strings.Compare(a.Group, b.Group), strings.Compare(a.Permit, b.Permit))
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
	// other endpoints.
	LastResort bool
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
