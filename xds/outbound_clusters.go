package xds

import (
	"bytes"
	"cmp"
	"fmt"
	"maps"
	"slices"
	"time"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	luav3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/lua/v3"
	ondemandv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/on_demand/v3"
	codecv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/upstream_codec/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	upstreamhttpv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/upstreams/http/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
	"google.golang.org/protobuf/types/known/wrapperspb"
)

// This file builds the clusters for mesh destinations and for the trace collector, and marks clusters for on-demand
// loading.

// plannedCluster describes a cluster that leads to a mesh destination.
type plannedCluster struct {
	name      string
	to        *Destination
	host      string // see markOnDemand
	byAddress bool   // connects to the dialed address instead of endpoints
}

// destinationClusters returns the clusters for Config.Destinations.
func (b *builder) destinationClusters() (out []plannedCluster) {
	for i := range b.c.Destinations {
		d := &b.c.Destinations[i]
		out = append(out, plannedCluster{d.Cluster(), d, d.Host, false})
		if b.routesDialed() && d.ID != "" { // see PeerTarget
			out = append(out, plannedCluster{d.peerCluster(), d, d.Host, true})
		}
	}
	return out
}

// kubernetesClusters returns the clusters for Config.Kubernetes.
func (b *builder) kubernetesClusters() (out []plannedCluster) {
	calls := b.intercepted().Calls
	for i := range calls {
		if c := &calls[i]; c.Via != ViaDestination {
			out = append(out, plannedCluster{c.Name, &c.To, c.Host, c.Via == ViaAddress})
		}
	}
	return out
}

func (b *builder) plannedCluster(p plannedCluster) (c *clusterv3.Cluster) {
	if p.byAddress {
		if c = b.originalCluster(p.name, p.to); p.name == p.to.peerCluster() {
			c.CleanupInterval = durationpb.New(peerIdleTimeout)
		}
	} else {
		c = b.destinationCluster(p.to)
		c.Name = p.name
		b.allowPlainPods(c, p.to)
	}
	b.markOnDemand(c, p.to, p.host)
	return c
}

// clusterSettings returns the settings that every planned cluster depends on.
func (b *builder) clusterSettings() *Config {
	out := &Config{TrustDomain: b.c.TrustDomain, ByAddress: b.c.ByAddress}
	if b.c.SPIRE && b.host.SPIRE { // the name of a SPIRE certificate is the workload's identity
		out.SPIRE, out.ID = true, b.c.ID
	}
	if b.c.Gateway != nil { // see loadsOnDemand
		out.Gateway = new(Gateway)
	}
	return out
}

// A clusterCatalog holds the clusters of another catalog, which its list field identifies, for one variant of the settings. It is
// a separate catalog so that the clusters of an obsolete variant are released.
type clusterCatalog = catalog[*memo]

// clusterList is the only value in a clusterCatalog.
type clusterList struct {
	byName map[string]*Resource
	stored any // see builder.stored
}

// A clusterStore holds the clusters with the same clusterSettings and host features. It lets all lists of destinations,
// short or long, share the clusters that they have in common. The lock of the store's own catalog guards the fields.
type clusterStore struct {
	byKey   map[clusterKey]*storedCluster
	longest int // the length of the longest list
}

type clusterKey struct {
	name              string
	called, permitted bool // see hasTCPCall and hasPermit
}

// maxStoredClusters limits a clusterStore, which does not notice when a service is deleted.
const maxStoredClusters = 1 << 15

type storedCluster struct {
	plannedCluster
	resource *Resource
}

// addCatalogClusters adds the clusters of the lists that have a catalog. The parts add the clusters of the other lists. The
// caller must keep the results for as long as it wants to share the clusters.
func (b *builder) addCatalogClusters() (used [2]*clusterCatalog) {
	if k := b.catalogs.kubernetes; k != nil {
		used[0] = b.addClusterList(&k.memo, nil, (*builder).kubernetesClusters)
	}
	if k := b.catalogs.destinations; k != nil {
		used[1] = b.addClusterList(&k.memo, b.c.TCPCalls, (*builder).destinationClusters)
	}
	return used
}

// addClusterList adds the planned clusters of the catalog that has the given memo.
func (b *builder) addClusterList(source *memo, calls []TCPCall, plan func(*builder) []plannedCluster) *clusterCatalog {
	c := b.clusterSettings()
	c.Interception.Mode, c.TCPCalls = b.c.Interception.Mode, calls
	for _, p := range b.c.Permits {
		c.Permits = append(c.Permits, Permit{ID: p.ID, Port: p.Port})
	}
	group := fmt.Sprint(b.c.namespace(), " ", settingsKey(c), b.host)
	k := findCatalog(b.cache, "clusters", group, source, func(x, y *memo) bool { return x == y })
	list := remember(&k.memo, cacheKey{}, func() (clusterList, bool) {
		c.Destinations, c.Kubernetes = b.c.Destinations, b.c.Kubernetes
		own := &builder{c: c, host: b.host, cache: b.cache}
		planned := plan(own)
		own.out = Resources{ClusterType: make(map[string]*Resource, len(planned))}
		own.addClusters(planned)
		b.errs = append(b.errs, own.errs...)
		return clusterList{own.out[ClusterType], own.stored}, len(own.errs) == 0
	})
	others := b.out[ClusterType]
	b.out[ClusterType] = maps.Clone(list.byName) // faster than adding each cluster
	for _, r := range others {
		b.addResource(r)
	}
	return k
}

// addClusters adds the planned clusters. With a Cache, it builds only the clusters that the clusterStore lacks.
//
// A stored cluster is built from only the settings that identify it, so TestCache fails if a cluster reads another one.
func (b *builder) addClusters(planned []plannedCluster) {
	if b.cache == nil || len(planned) == 0 {
		for _, p := range planned {
			b.add(p.name, b.plannedCluster(p))
		}
		return
	}
	c := b.clusterSettings()
	store := findCatalog(b.cache, "cluster store", fmt.Sprint(settingsKey(c), b.host), new(clusterStore), func(_, _ *clusterStore) bool { return true })
	c.TCPCalls, c.Permits = b.c.TCPCalls, b.c.Permits
	own := &builder{c: c, host: b.host, cache: b.cache, out: b.out}
	for _, p := range planned {
		own.addStoredCluster(store, p, len(planned))
	}
	b.errs, b.stored = append(b.errs, own.errs...), store
}

// addStoredCluster adds one cluster of a list with the given length. It locks the store for only this cluster, so that a
// long list does not delay the builds of other workloads.
func (b *builder) addStoredCluster(k *catalog[*clusterStore], p plannedCluster, length int) {
	to := *p.to
	to.Aliases, to.ServiceNames = nil, nil // they differ between namespaces, and no cluster depends on them
	key := clusterKey{p.name, b.c.hasTCPCall(&to), !p.byAddress && !b.alwaysAllowsPlainPods() && b.c.hasPermit(&to)}
	k.lock.Lock()
	defer k.lock.Unlock()
	store := k.list
	if s := store.byKey[key]; s != nil && s.host == p.host && s.byAddress == p.byAddress && s.to.equal(&to) {
		b.addResource(s.resource)
		return
	}
	store.longest = max(store.longest, length)
	if store.byKey == nil || len(store.byKey) > max(maxStoredClusters, 4*store.longest) {
		store.byKey = map[clusterKey]*storedCluster{}
	}
	p.to = new(to)
	if b.add(p.name, b.plannedCluster(p)); len(b.errs) == 0 {
		store.byKey[key] = &storedCluster{p, b.out[ClusterType][p.name]}
	}
}

// hasPermit reports whether Config.Permits covers a destination.
func (c *Config) hasPermit(d *Destination) bool {
	ids := d.identities()
	return slices.ContainsFunc(c.Permits, func(p Permit) bool { return p.Port == d.Port && slices.Contains(ids, p.ID) })
}

// hasTCPCall reports whether Config.TCPCalls lists a destination.
func (c *Config) hasTCPCall(d *Destination) bool {
	return slices.ContainsFunc(c.TCPCalls, func(t TCPCall) bool { return t.Service == d.Service && t.Port == d.Port })
}

// For a proxy with Features.OnDemand, the server marks the clusters of mesh destinations. The agent withholds a marked
// cluster until a call selects it and Envoy asks for it. Envoy always knows the names and addresses of all granted
// destinations, so it denies the same calls as without the feature, and can ask only for names that the server has chosen.

const (
	// onDemandMetadata is the metadata key that marks a cluster.
	onDemandMetadata = "ztmesh.on_demand"
	// clusterHost is the format of the host name in the metadata of a request's cluster.
	clusterHost = "%CLUSTER_METADATA(" + onDemandMetadata + ":host)%"
)

// onDemandTimeout is how long a call waits for its cluster. It covers a failover of the agent to another server
// and the cluster's first health check.
const onDemandTimeout = 30 * time.Second

// onDemandFilters returns the filter that holds a request until the cluster of its route is loaded. The filter does
// not depend on the destinations, so that no grant changes a listener.
func (b *builder) onDemandFilters() []*hcmv3.HttpFilter {
	if !b.loadsOnDemand() {
		return nil
	}
	return []*hcmv3.HttpFilter{b.httpFilter("envoy.filters.http.on_demand", &ondemandv3.OnDemand{
		Odcds: &ondemandv3.OnDemandCds{Source: adsSource(), Timeout: durationpb.New(onDemandTimeout)},
	})}
}

// onDemandConnections returns the setting with which a TCP proxy holds a connection until its cluster is loaded.
func (b *builder) onDemandConnections() *tcpproxyv3.TcpProxy_OnDemand {
	if !b.loadsOnDemand() {
		return nil
	}
	return &tcpproxyv3.TcpProxy_OnDemand{OdcdsConfig: adsSource(), Timeout: durationpb.New(onDemandTimeout)}
}

// markOnDemand marks a cluster of d, and stores the value of clusterHost. It skips the ports in Config.TCPCalls, which the
// workload is known to call, and the clusters that aliases from sameAs refer to.
func (b *builder) markOnDemand(c *clusterv3.Cluster, d *Destination, host string) {
	if !b.loadsOnDemand() || !b.host.Transparent && d.forwardsConnections() && b.host.Intercepts || b.c.hasTCPCall(d) {
		return
	}
	if c.Metadata == nil {
		c.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{}}
	}
	c.Metadata.FilterMetadata[onDemandMetadata] = &structpb.Struct{Fields: map[string]*structpb.Value{"host": structpb.NewStringValue(host)}}
}

// ReadOnDemand reports whether an agent may withhold an encoded cluster until Envoy asks for it. It also returns the
// name of the cluster's endpoints, or "" if the cluster does not use EDS.
func ReadOnDemand(cluster *anypb.Any) (endpoints string, onDemand bool) {
	var c clusterv3.Cluster
	if !bytes.Contains(cluster.GetValue(), []byte(onDemandMetadata)) || proto.Unmarshal(cluster.GetValue(), &c) != nil {
		return "", false
	}
	if _, marked := c.GetMetadata().GetFilterMetadata()[onDemandMetadata]; !marked {
		return "", false
	}
	if c.EdsClusterConfig == nil {
		return "", true
	}
	return cmp.Or(c.EdsClusterConfig.ServiceName, c.Name), true
}

// notSampled is the trace context of every export. It stops a proxy in front of the collector from creating spans for
// the exports, which would cause further exports.
const notSampled = "00-00000000000000000000000000000001-0000000000000001-00"

// tracingClusters builds the clusters that carry spans to the collector.
func (b *builder) tracingClusters() {
	t := b.c.Tracing
	if t == nil {
		return
	}
	entry := staticCluster(TracingCluster) // has no endpoints, so it drops all spans
	if t.Cluster != "" {
		entry = b.sameAs(TracingCluster, t.Cluster)
		b.add(t.Cluster, b.collectorCluster(t))
	}
	entry.TypedExtensionProtocolOptions = b.httpOptions(http2(nil), func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.HttpFilters = []*hcmv3.HttpFilter{
			b.httpFilter("envoy.filters.http.lua", t.addressExports()),
			b.httpFilter("envoy.filters.http.upstream_codec", &codecv3.UpstreamCodec{}),
		}
	})
	b.add(TracingCluster, entry)
}

// addressExports returns an upstream filter that sets the host and the path of each export. The tracer could set them
// too, but the tracer is part of every listener. The filter is written in Lua, because Envoy's header mutations
// cannot change these headers.
func (t *Tracing) addressExports() *luav3.Lua {
	script := "function envoy_on_request(request)\n"
	for _, h := range [][2]string{{":authority", t.authority()}, {":path", t.Path}, {"traceparent", notSampled}} {
		if h[1] != "" {
			script += fmt.Sprintf("  request:headers():replace(%q, %q)\n", h[0], h[1])
		}
	}
	return &luav3.Lua{DefaultSourceCode: &corev3.DataSource{Specifier: &corev3.DataSource_InlineString{InlineString: script + "end\n"}}}
}

// collectorCluster returns the cluster that connects to the collector. A collector in the mesh also has an ordinary
// cluster, but that cluster's limits would let a slow collector use up the proxy's memory.
//
// The cluster has no health checks and gets its addresses from the servers, so Envoy never waits for the collector
// or for DNS before it activates a configuration.
func (b *builder) collectorCluster(t *Tracing) *clusterv3.Cluster {
	var c *clusterv3.Cluster
	useHTTP2 := t.Protocol == GRPC
	if t.To == nil {
		c = b.externalCluster(t.Cluster, externalServer{host: t.Host, port: t.Port, ca: t.CA, plaintext: !t.TLS, protocol: t.Protocol})
	} else {
		c = b.destinationCluster(t.To)
		c.Name, c.HealthChecks, c.TransportSocketMatches = t.Cluster, nil, nil
		b.allowPlainPods(c, t.To)
		useHTTP2 = useHTTP2 || t.To.Protocol.IsHTTP()
	}
	protocol, idle := http1(), externalIdleTimeout
	if useHTTP2 {
		protocol, idle = http2(nil), idleTimeout
	}
	c.TypedExtensionProtocolOptions = b.httpOptions(protocol, closeIdleAfter(idle), func(o *upstreamhttpv3.HttpProtocolOptions) {
		o.CommonHttpProtocolOptions.MaxStreamDuration = durationpb.New(exportTimeout) // the gRPC exporter has no timeout of its own
		o.CommonHttpProtocolOptions.MaxConnectionDuration = durationpb.New(exportConnectionAge)
	})
	c.OutlierDetection = outlierDetection()
	c.CircuitBreakers = circuitBreakers(HTTP, maxExports)
	c.CircuitBreakers.Thresholds[0].MaxPendingRequests = wrapperspb.UInt32(maxExports)
	return c
}
