package xds

import (
	"cmp"
	"crypto/sha256"
	"encoding/binary"
	"fmt"
	"hash/crc32"
	"math"
	"slices"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	endpointv3 "github.com/envoyproxy/go-control-plane/envoy/config/endpoint/v3"
	routev3 "github.com/envoyproxy/go-control-plane/envoy/config/route/v3"
	statefulv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/stateful_session/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	cookiestatev3 "github.com/envoyproxy/go-control-plane/envoy/extensions/http/stateful_session/cookie/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	httptypev3 "github.com/envoyproxy/go-control-plane/envoy/type/http/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
)

// Each kind of Affinity has its own mechanism:
//
//   - Cookie: the proxy stores the instance in a cookie of its own. A request that has only the cookie named in the
//     spec is routed by the hash of that cookie. With Opaque, the proxy routes by the hash of its own cookie too.
//   - Header: the request is routed by the hash of the header.
//   - Caller: each proxy receives the instances in its own order of priority (see Arrangement).

// sessionFilter is the name of the filter that routes a request to the instance in its cookie.
const sessionFilter = "envoy.filters.http.stateful_session"

// sessionCookie returns the name of the cookie that the proxy sets for a destination with cookie affinity.
//
// The proxy never sets the cookie that the spec names, which may be the application's own, such as JSESSIONID.
// Hashing that cookie would not be enough either, because the instance that creates a session is chosen before the
// cookie exists. The name differs for each port, because browsers share cookies among the ports of a host and among
// the services behind a reverse proxy.
func (d *Destination) sessionCookie() string {
	return "ztmesh-" + d.Affinity.Cookie + "-" + version([]byte(d.Cluster()))[:8]
}

// sessionFilters returns the filters that cookie affinity needs. Only the routes to such destinations enable them.
// Proxies without Features.Transparent keep their listeners, so they route by the hash of sessionCookie instead.
func (b *builder) sessionFilters() []*hcmv3.HttpFilter {
	if !b.host.Transparent {
		return nil
	}
	filter := b.httpFilter(sessionFilter, &statefulv3.StatefulSession{})
	filter.Disabled = true
	return []*hcmv3.HttpFilter{filter}
}

// storesAddress reports whether the proxy's cookie for a destination holds an instance's address.
// The two kinds of cookie select instances differently, so a change of Opaque can move each session once.
func (b *builder) storesAddress(d *Destination) bool {
	return d.Affinity.Cookie != "" && !d.Affinity.Opaque && b.host.Transparent
}

// useAffinity configures the load balancing of a destination's cluster.
func (b *builder) useAffinity(c *clusterv3.Cluster, d *Destination) {
	switch a := d.Affinity; {
	case a.Caller:
		c.Metadata = arrangement(byCaller)
	case a.Header != "":
		c.Metadata = arrangement(withoutZones)
		b.balanceByHash(c, hashHeader(a.Header))
	case b.storesAddress(d):
		b.balanceByHash(c, hashCookie(&routev3.RouteAction_HashPolicy_Cookie{Name: a.Cookie}))
	case a.Cookie != "":
		c.Metadata = arrangement(withoutZones)
		b.balanceByHash(c,
			hashCookie(&routev3.RouteAction_HashPolicy_Cookie{Name: d.sessionCookie()}),
			hashCookie(&routev3.RouteAction_HashPolicy_Cookie{Name: a.Cookie}),
			hashCookie(&routev3.RouteAction_HashPolicy_Cookie{Name: d.sessionCookie(), Path: "/", Ttl: durationpb.New(0)}), // sets the cookie
		)
	}
}

// balanceByHash makes a cluster choose an instance by the first policy that applies to a request, or at random if
// none applies. Maglev moves fewer sessions between the remaining instances than Envoy's ring hash, whose number of
// entries for each instance changes with the number of instances.
func (b *builder) balanceByHash(c *clusterv3.Cluster, policies ...*routev3.RouteAction_HashPolicy) {
	c.LbPolicy = clusterv3.Cluster_MAGLEV
	b.changeHTTPOptions(c, func(o *upstreamhttpv3.HttpProtocolOptions) { o.HashPolicy = policies })
}

func hashHeader(name string) *routev3.RouteAction_HashPolicy {
	return &routev3.RouteAction_HashPolicy{PolicySpecifier: &routev3.RouteAction_HashPolicy_Header_{
		Header: &routev3.RouteAction_HashPolicy_Header{HeaderName: name},
	}}
}

func hashCookie(cookie *routev3.RouteAction_HashPolicy_Cookie) *routev3.RouteAction_HashPolicy {
	return &routev3.RouteAction_HashPolicy{Terminal: true, PolicySpecifier: &routev3.RouteAction_HashPolicy_Cookie_{Cookie: cookie}}
}

// destinationRoutes returns the routes that forward all requests for a destination to the action's cluster.
func (b *builder) destinationRoutes(d *Destination, action *routev3.RouteAction) []*routev3.Route {
	b.keepDefaultRetry(action, d)
	routes := clusterRoutes(action.GetCluster(), d.Protocol, action)
	for _, r := range routes {
		if d.PerConnection {
			r.RequestHeadersToAdd = append(r.RequestHeadersToAdd, setHeader(connectionHeader, "%CONNECTION_ID%"))
		}
		// A cookie must not divert a call that is addressed to one instance.
		if b.storesAddress(d) && action.GetCluster() != d.peerCluster() {
			r.TypedPerFilterConfig = map[string]*anypb.Any{sessionFilter: b.any(b.sessionByCookie(d))}
		}
	}
	return routes
}

// sessionByCookie returns the route settings of sessionFilter. Envoy honors the cookie only if it names a healthy
// endpoint of the cluster, and ignores the cookie for a retry. It replaces the cookie when the instance changes.
func (b *builder) sessionByCookie(d *Destination) *statefulv3.StatefulSessionPerRoute {
	return &statefulv3.StatefulSessionPerRoute{Override: &statefulv3.StatefulSessionPerRoute_StatefulSession{
		StatefulSession: &statefulv3.StatefulSession{SessionState: b.filterConfig("envoy.http.stateful_session.cookie", &cookiestatev3.CookieBasedSessionState{
			Cookie: &httptypev3.Cookie{Name: d.sessionCookie(), Path: "/"},
		})},
	}}
}

// A cluster with affinity names an arrangement of its endpoints in its metadata.
const (
	arrangementNamespace, arrangementKey = "ztmesh", "endpoints"

	// withoutZones gives all endpoints the same priority, so that callers in different zones hash a session to the
	// same instance.
	withoutZones = "without-zones"
	// byCaller gives each endpoint its own priority, in an order that depends on the calling instance. Envoy uses the
	// first healthy endpoint, on all of its threads and for both HTTP and TCP. A hash policy could not do this without
	// changing listeners, because all local clients have the same address.
	byCaller = "by-caller"
)

const (
	// callerGroups is the number of different orders for byCaller. It limits the memory for each cluster.
	callerGroups = 1024
	// lowestPriority is shared by all endpoints that follow a caller's first choices. Envoy supports only 129
	// priorities, and each of them costs memory.
	lowestPriority = 8
)

func arrangement(name string) *corev3.Metadata {
	return &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{
		arrangementNamespace: {Fields: map[string]*structpb.Value{arrangementKey: structpb.NewStringValue(name)}},
	}}
}

// arrangementOf returns the name of the arrangement that a resource needs, or "" unless the resource is a cluster
// with affinity.
func arrangementOf(m proto.Message) string {
	c, _ := m.(*clusterv3.Cluster)
	return c.GetMetadata().GetFilterMetadata()[arrangementNamespace].GetFields()[arrangementKey].GetStringValue()
}

// An Arrangement changes the priorities of a cluster's endpoints to provide session affinity. Arrangements are
// comparable, and the zero value changes nothing.
type Arrangement struct {
	name  string
	group uint32 // set for byCaller
}

// Arrangement returns the arrangement of endpoints that the given instance needs for the cluster r.
func (r *Resource) Arrangement(instance string) Arrangement {
	a := Arrangement{name: r.arrangement}
	if a.name == byCaller {
		a.group = crc32.ChecksumIEEE([]byte(instance)) % callerGroups
	}
	return a
}

// placedEndpoint is an endpoint with its position in a ClusterLoadAssignment.
type placedEndpoint struct {
	*endpointv3.LbEndpoint
	locality *corev3.Locality
	priority uint32
	distance float64 // see callerDistance
}

// Apply returns the endpoints in this arrangement.
func (a Arrangement) Apply(endpoints *Resource) *Resource {
	if a.name == "" {
		return endpoints
	}
	cla := &endpointv3.ClusterLoadAssignment{}
	if err := endpoints.Body.UnmarshalTo(cla); err != nil {
		panic(err) // this package encoded the resource
	}
	var all []placedEndpoint
	for _, group := range cla.Endpoints {
		for _, e := range group.LbEndpoints {
			all = append(all, placedEndpoint{e, group.Locality, group.Priority, callerDistance(a.group, e)})
		}
	}
	if a.name == byCaller { // the caller's own zone still comes first
		slices.SortStableFunc(all, func(x, y placedEndpoint) int {
			return cmp.Or(cmp.Compare(x.priority, y.priority), cmp.Compare(x.distance, y.distance))
		})
	}
	cla.Endpoints = nil
	var priority uint32
	for rank, e := range all {
		if a.name == byCaller && !isStandby(e.LbEndpoint) { // standby endpoints share the last priority
			priority = uint32(min(rank, lowestPriority))
		}
		group := endpointGroup(cla, priority, e.locality)
		group.LbEndpoints = append(group.LbEndpoints, e.LbEndpoint)
	}
	return mustResource(endpoints.Name, cla)
}

// callerDistance returns the weighted rendezvous hash of an endpoint for a group of callers, which prefer the
// endpoint with the lowest value. Adding or removing an endpoint therefore moves only that endpoint's callers. The
// port is not hashed, so a caller uses the same instance for all ports of a service.
func callerDistance(group uint32, e *endpointv3.LbEndpoint) float64 {
	if isStandby(e) {
		return math.Inf(1)
	}
	address := e.GetEndpoint().GetAddress()
	id := address.GetEnvoyInternalAddress().GetEndpointId()
	if _, instance, _, tunnel := ReadTunnelName(id); tunnel {
		id = instance
	}
	sum := sha256.Sum256(fmt.Append(nil, group, " ", address.GetSocketAddress().GetAddress(), id))
	uniform := (float64(binary.BigEndian.Uint32(sum[:])) + 1) / (1 << 32)
	return -math.Log(uniform) / float64(cmp.Or(e.GetLoadBalancingWeight().GetValue(), DefaultWeight))
}
