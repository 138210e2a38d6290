package xds

import (
	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	corev3 "github.com/envoyproxy/go-control-plane/envoy/config/core/v3"
	"google.golang.org/protobuf/types/known/anypb"
	"google.golang.org/protobuf/types/known/structpb"
)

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
