package xds

import (
	"fmt"
	"maps"
	"slices"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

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
	out := &Config{TrustDomain: b.c.TrustDomain, ByAddress: b.c.ByAddress, Permits: b.c.Permits}
	if b.c.SPIRE && b.host.SPIRE { // the name of a SPIRE certificate is the workload's identity
		out.SPIRE, out.ID = true, b.c.ID
	}
	return out
}

// clusterList holds the clusters of a catalog.
type clusterList struct {
	byName map[string]*Resource
	store  *catalog[clusterStore] // keeps the store alive
}

// A clusterStore holds the clusters with the same settings and host features, by name. It lets catalogs share the
// clusters that they have in common. The lock of the store's own catalog guards the map.
type clusterStore map[string]*storedCluster

// maxStoredClusters limits a clusterStore, which does not notice when a service is deleted.
const maxStoredClusters = 1 << 16

type storedCluster struct {
	plannedCluster
	resource *Resource
}

// addCatalogClusters adds the clusters of the lists that have a catalog. The parts add the clusters of the other lists.
func (b *builder) addCatalogClusters() {
	if b.catalogs.destinations == nil && b.catalogs.kubernetes == nil {
		return
	}
	settings := b.clusterSettings()
	settings.Interception = b.c.routeSettings().Interception
	if k := b.catalogs.kubernetes; k != nil {
		b.addClusterList(fromCatalog(b, k, "clusters", settings, func(b *builder) clusterList { return b.listClusters(b.kubernetesClusters()) }))
	}
	if k := b.catalogs.destinations; k != nil {
		settings.TCPCalls = b.c.TCPCalls
		b.addClusterList(fromCatalog(b, k, "clusters", settings, func(b *builder) clusterList { return b.listClusters(b.destinationClusters()) }))
	}
}

// addClusterList copies the list's map as a whole, which is faster than adding each cluster.
func (b *builder) addClusterList(l clusterList) {
	others := b.out[ClusterType]
	b.out[ClusterType] = maps.Clone(l.byName)
	for _, r := range others {
		b.addResource(r)
	}
}

// listClusters builds those of the planned clusters that no other catalog has, and returns all of them.
func (b *builder) listClusters(planned []plannedCluster) clusterList {
	group := fmt.Sprint(settingsKey(b.clusterSettings()), b.host)
	store := findCatalog(b.cache, "cluster store", group, clusterStore{}, func(_, _ clusterStore) bool { return true })
	store.lock.Lock()
	defer store.lock.Unlock()
	if len(store.list) > max(maxStoredClusters, 4*len(planned)) {
		clear(store.list)
	}
	b.out = Resources{ClusterType: make(map[string]*Resource, len(planned))}
	for _, p := range planned {
		to := *p.to
		to.Aliases = nil // differs between namespaces, and no cluster depends on it
		called := b.c.hasTCPCall(&to)
		if s := store.list[p.name]; !called && s != nil && s.host == p.host && s.byAddress == p.byAddress && s.to.equal(&to) {
			b.addResource(s.resource)
			continue
		}
		p.to = new(to)
		if b.add(p.name, b.plannedCluster(p)); !called && len(b.errs) == 0 {
			store.list[p.name] = &storedCluster{p, b.out[ClusterType][p.name]}
		}
	}
	return clusterList{b.out[ClusterType], store}
}

// hasTCPCall reports whether Config.TCPCalls lists a destination.
func (c *Config) hasTCPCall(d *Destination) bool {
	return slices.ContainsFunc(c.TCPCalls, func(t TCPCall) bool { return t.Service == d.Service && t.Port == d.Port })
}
