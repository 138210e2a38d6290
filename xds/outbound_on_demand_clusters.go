package xds

import (
	"bytes"
	"cmp"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	ondemandv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/http/on_demand/v3"
	hcmv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/http_connection_manager/v3"
	tcpproxyv3 "github.com/envoyproxy/go-control-plane/envoy/extensions/filters/network/tcp_proxy/v3"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/durationpb"
	"google.golang.org/protobuf/types/known/structpb"
)

// For a proxy with Features.OnDemand, the server marks the clusters of mesh destinations. The agent withholds a marked
// cluster until a call selects it and Envoy asks for it. Envoy always knows the names and addresses of all granted
// destinations, so it denies the same calls as without the feature, and can ask only for names that the server has chosen.

const (
	// onDemandMetadata is the metadata key that marks a cluster.
	onDemandMetadata = "ztmesh.on_demand"
	// clusterHost is the format of the host name in the metadata of a request's cluster.
	clusterHost = "%CLUSTER_METADATA(" + onDemandMetadata + ":host)%"
	// groupKey is the field of the mark that holds the result of OnDemandGroup.
	groupKey = "group"
)

// onDemandFilters returns the filter that holds a request until the cluster of its route is loaded. The filter does
// not depend on the destinations, so that no grant changes a listener.
// Envoy fails a request with 503 if its trailers arrive during that wait. There is no workaround.
// Envoy also asks for no other cluster while one awaits its first health check, so an unresponsive instance can delay
// the first calls to other ports by a few seconds.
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

// mayWithhold reports whether the clusters of d can load on demand. That excludes the ports in Config.TCPCalls, which the
// workload is known to call, and the clusters that aliases from sameAs refer to.
func (b *builder) mayWithhold(d *Destination) bool {
	aliased := !b.host.Transparent && d.forwardsConnections() && b.host.Intercepts
	return b.loadsOnDemand() && !aliased && !b.c.hasTCPCall(d)
}

// markOnDemand marks a cluster of d if it can load on demand, and stores the value of clusterHost.
func (b *builder) markOnDemand(c *clusterv3.Cluster, d *Destination, host string) {
	if !b.mayWithhold(d) {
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

// OnDemandGroup returns the cluster that receives a destination's calls without a ServiceRoute, given the name and the encoding
// of a marked cluster for one of the route's backends. It returns "" for any other cluster. Envoy should get all clusters of a
// group as soon as it has one of them, so that no change of the route makes a request wait for a cluster.
func OnDemandGroup(name string, cluster *anypb.Any) string {
	var c clusterv3.Cluster
	if !strings.HasPrefix(name, BackendPrefix) || proto.Unmarshal(cluster.GetValue(), &c) != nil {
		return ""
	}
	return c.GetMetadata().GetFilterMetadata()[onDemandMetadata].GetFields()[groupKey].GetStringValue()
}

// PreloadListName is the name of a cluster without endpoints, whose metadata lists the health-checked clusters that an
// agent may load in advance. The list exists only while the workload has a Temporary destination, and omits the clusters
// of such destinations. Without the list, an agent may load any cluster in advance.
//
// A mark in each cluster would make Envoy replace the cluster, and drain its connections, when a permanent grant takes over
// from a temporary one. The list is itself a cluster so that it arrives in the same response as the clusters that it
// names. An agent that does not know the list passes it to Envoy, where it has no effect.
const PreloadListName = "out/preload"

const preloadMetadata = "ztmesh.preload"

// maxPreloaded limits the length of the list. A workload with more ports needs no list, because its agent loads all of
// them on demand anyway.
const maxPreloaded = 50

func (c *Config) hasTemporaryDestination() bool {
	for i := range c.Destinations {
		if c.Destinations[i].Temporary {
			return true
		}
	}
	return false
}

// addPreloadList adds the PreloadListName cluster for a workload that has a Temporary destination, if the proxy needs it.
func (b *builder) addPreloadList() {
	if !b.loadsOnDemand() {
		return
	}
	names := map[string]*structpb.Value{}
	for i := range b.c.Destinations {
		if d := &b.c.Destinations[i]; !d.Temporary && b.mayWithhold(d) && len(names) <= maxPreloaded {
			names[d.Cluster()] = structpb.NewBoolValue(true)
		}
	}
	for _, p := range b.kubernetesClusters() {
		if !p.byAddress && !p.to.Temporary && b.mayWithhold(p.to) && len(names) <= maxPreloaded {
			names[p.name] = structpb.NewBoolValue(true)
		}
	}
	if len(names) > maxPreloaded {
		return
	}
	list := staticCluster(PreloadListName)
	list.Metadata = &corev3.Metadata{FilterMetadata: map[string]*structpb.Struct{onDemandMetadata: {}, preloadMetadata: {Fields: names}}}
	b.add(PreloadListName, list)
}

// ReadPreloadList returns the set of names in an encoded PreloadListName cluster. The result is nil only if the argument is
// not a cluster.
func ReadPreloadList(cluster *anypb.Any) map[string]bool {
	var c clusterv3.Cluster
	if cluster.UnmarshalTo(&c) != nil {
		return nil
	}
	names := map[string]bool{}
	for name := range c.GetMetadata().GetFilterMetadata()[preloadMetadata].GetFields() {
		names[name] = true
	}
	return names
}
