package xds

import (
	"fmt"
	"maps"
	"slices"
	"strings"

	clusterv3 "github.com/envoyproxy/go-control-plane/envoy/config/cluster/v3"
	"google.golang.org/protobuf/types/known/durationpb"
)

// This file builds the clusters for mesh destinations.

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
	return append(out, b.exposedClusters()...)
}

func (b *builder) plannedCluster(p plannedCluster) (c *clusterv3.Cluster) {
	if p.byAddress {
		if c = b.originalCluster(p.name, p.to); p.name == p.to.peerCluster() {
			c.CleanupInterval = durationpb.New(peerIdleTimeout)
			b.callFurtherAddresses(c, p.to)
		} else if strings.HasPrefix(p.name, "kubernetes/") { // other calls by address go to pods
			b.connectViaNode(c, p.to)
		}
	} else {
		c = b.destinationCluster(p.to)
		c.Name = p.name
		b.allowPlainPods(c, p.to)
		b.allowTunnels(c, p.to)
	}
	b.markOnDemand(c, p.to, p.host)
	return c
}

// clusterSettings returns the settings that every planned cluster depends on.
func (b *builder) clusterSettings() *Config {
	out := &Config{TrustDomain: b.c.TrustDomain, ByAddress: b.c.ByAddress, Networks: b.c.Networks, Drained: b.c.Drained}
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
	to.Aliases, to.ServiceNames, to.Temporary = nil, nil, false // they differ between callers, and no cluster depends on them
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
