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
	out := &Config{TrustDomain: b.c.TrustDomain, ByAddress: b.c.ByAddress}
	if b.c.SPIRE && b.host.SPIRE { // the name of a SPIRE certificate is the workload's identity
		out.SPIRE, out.ID = true, b.c.ID
	}
	return out
}

// A clusterCatalog holds the clusters of another catalog, which its list field identifies, for one variant of the settings. It is
// a separate catalog so that the clusters of an obsolete variant are released.
type clusterCatalog = catalog[*memo]

// clusterList is the only value in a clusterCatalog.
type clusterList struct {
	byName map[string]*Resource
	store  *catalog[clusterStore] // keeps the store alive
}

// A clusterStore holds the clusters with the same clusterSettings and host features. It lets catalogs share the
// clusters that they have in common. The lock of the store's own catalog guards the map.
type clusterStore map[clusterKey]*storedCluster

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
		list := own.listClusters(plan(own))
		b.errs = append(b.errs, own.errs...)
		return list, len(own.errs) == 0
	})
	others := b.out[ClusterType]
	b.out[ClusterType] = maps.Clone(list.byName) // faster than adding each cluster
	for _, r := range others {
		b.addResource(r)
	}
	return k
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
		to.Aliases, to.ServiceNames = nil, nil // they differ between namespaces, and no cluster depends on them
		key := clusterKey{p.name, b.c.hasTCPCall(&to), !p.byAddress && !b.alwaysAllowsPlainPods() && b.c.hasPermit(&to)}
		if s := store.list[key]; s != nil && s.host == p.host && s.byAddress == p.byAddress && s.to.equal(&to) {
			b.addResource(s.resource)
			continue
		}
		p.to = new(to)
		if b.add(p.name, b.plannedCluster(p)); len(b.errs) == 0 {
			store.list[key] = &storedCluster{p, b.out[ClusterType][p.name]}
		}
	}
	return clusterList{b.out[ClusterType], store}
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
