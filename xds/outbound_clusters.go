package xds

import (
	"fmt"
	"slices"
	"strings"
	"time"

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

	backend *plannedBackend // nil unless only a ServiceRoute leads to the cluster
}

// destinationClusters returns the clusters for some of Config.Destinations.
func (b *builder) destinationClusters(list []Destination) (out []plannedCluster) {
	for i := range list {
		d := &list[i]
		p := plannedCluster{name: d.Cluster(), to: d, host: d.Host}
		out = append(append(out, p), p.backendClusters()...)
		if b.routesDialed() && d.ID != "" { // see PeerTarget
			out = append(out, plannedCluster{name: d.peerCluster(), to: d, host: d.Host, byAddress: true})
		}
	}
	return out
}

// kubernetesClusters returns the clusters for Config.Kubernetes.
func (b *builder) kubernetesClusters() (out []plannedCluster) {
	calls := b.intercepted().Calls
	for i := range calls {
		c := &calls[i]
		p := plannedCluster{name: c.cluster(), to: &c.To, host: c.Host, byAddress: c.Via == ViaAddress}
		if out = append(out, p.backendClusters()...); c.Via != ViaDestination {
			out = append(out, p)
		}
	}
	return append(out, b.exposedClusters()...)
}

// kubernetesPrefix starts the names of the clusters for Kubernetes Services. The other calls by address go to pods.
const kubernetesPrefix = "kubernetes/"

func (b *builder) plannedCluster(p plannedCluster) (c *clusterv3.Cluster) {
	if p.byAddress {
		if c = b.originalCluster(p.name, p.to); p.name == p.to.peerCluster() {
			c.CleanupInterval = durationpb.New(peerIdleTimeout)
			b.callFurtherAddresses(c, p.to)
		} else if strings.HasPrefix(p.name, kubernetesPrefix) {
			b.connectViaNode(c, p.to)
		}
	} else {
		c = b.destinationCluster(p.to)
		c.Name = p.name
		b.allowPlainPods(c, p.to)
		b.allowTunnels(c, p.to)
	}
	if b.markOnDemand(c, p.to, p.host); p.backend != nil {
		p.backend.describe(c, p.to)
	}
	return c
}

// standIn returns a copy of p that has holes for its names.
func (p plannedCluster) standIn(h *holes) plannedCluster {
	out := plannedCluster{to: new(p.to.standIn(h)), host: h.of(p.host), byAddress: p.byAddress}
	h.unfit = h.unfit || p.backend != nil
	switch rest, ofService := strings.CutPrefix(p.name, kubernetesPrefix); {
	case p.name == p.to.peerCluster():
		out.name = out.to.peerCluster()
	case ofService:
		out.name = kubernetesPrefix + h.of(rest)
	default:
		out.name = h.of(p.name)
	}
	return out
}

// clusterSettings returns the settings that every planned cluster depends on.
func (b *builder) clusterSettings() *Config {
	out := &Config{TrustDomain: b.c.TrustDomain, ByAddress: b.c.ByAddress}
	if b.c.SPIRE && b.host.SPIRE { // the name of a SPIRE certificate is the workload's identity
		out.SPIRE, out.ID = true, b.c.ID
	}
	if len(b.c.Networks) > 0 { // see crossesNetworks
		out.Networks = make([]Network, 1)
	}
	if b.choosesGateways() {
		out.Networks[0].Addresses = make([]string, 2)
	}
	if b.c.Gateway != nil { // see loadsOnDemand
		out.Gateway = new(Gateway)
	}
	return out
}

// addCallerSettings adds the settings to c that affect only the clusters of the given destination. They are taken from
// another Config, in which the destination may have other names.
func (c *Config) addCallerSettings(d *Destination, from *Config, named *Destination) {
	if from.hasTCPCall(named) {
		c.TCPCalls = []TCPCall{{Service: d.Service, Port: d.Port}}
	}
	if from.hasPermit(named) {
		c.Permits = []Permit{{ID: d.identities()[0], Port: d.Port}}
	}
	if d.Affinity != (Affinity{}) {
		c.Drained = from.Drained
	}
}

// hasCallerSettings reports whether addCallerSettings adds anything for one of the destinations.
func (c *Config) hasCallerSettings(list []Destination) bool {
	for i := range list {
		if d := &list[i]; c.hasTCPCall(d) || c.hasPermit(d) || c.Drained != "" && d.Affinity != (Affinity{}) {
			return true
		}
	}
	return false
}

// buildClusters returns the planned clusters. With a Cache, it builds only those that no other workload has.
//
// Such a cluster is built from only the settings that identify it, so TestCache fails if a cluster reads another one.
func (b *builder) buildClusters(planned []plannedCluster) []*Resource {
	out := make([]*Resource, 0, len(planned))
	for _, p := range planned {
		own, name := b.with(b.c), ""
		if b.cache != nil {
			own.c, p.to = b.clusterSettings(), new(p.to.withoutSelectors())
			own.c.addCallerSettings(p.to, b.c, p.to)
			name = fingerprint(own.c, p, &b.host).name()
		}
		r := findShared(b.cache, "cluster", name, nil, func() *Resource {
			addSharedFor(own, "cluster", p, func(c *Config, h *holes) plannedCluster {
				standIn := p.standIn(h)
				c.addCallerSettings(standIn.to, own.c, p.to)
				return standIn
			}, func(b *builder, p plannedCluster) { b.add(p.name, b.plannedCluster(p)) })
			if b.errs = append(b.errs, own.errs...); len(own.errs) > 0 {
				return nil
			}
			return own.out[0].Resource
		})
		if r != nil {
			out = append(out, r)
		}
	}
	return out
}

// serviceClusters holds the clusters of one service.
type serviceClusters struct {
	all []*Resource
	id  digest
}

// clustersOf returns the clusters of each service. A service's catalog holds the clusters that most callers have.
func (b *builder) clustersOf(services []*serviceCatalog) []*serviceClusters {
	build := func(b *builder, ports []Destination) *serviceClusters {
		all := b.buildClusters(b.destinationClusters(ports))
		return &serviceClusters{all, versionsOf(all)}
	}
	var own []*serviceClusters
	settings := b.clusterSettings()
	settings.Interception.Mode = b.c.Interception.Mode
	if settings.SPIRE || len(b.c.TCPCalls)+len(b.c.Permits)+len(b.c.Drained) > 0 {
		services = slices.DeleteFunc(slices.Clone(services), func(s *serviceCatalog) bool {
			differs := settings.SPIRE || b.c.hasCallerSettings(s.ports)
			if differs {
				own = append(own, build(b, s.ports))
			}
			return differs
		})
	}
	return append(fromServices(b, services, "clusters", settings, build), own...)
}

// addDestinationClusters adds the clusters for Config.Destinations.
func (b *builder) addDestinationClusters(services []*serviceCatalog) {
	if k := b.catalogs.destinations; k != nil {
		b.addClusterList(&k.memo, func() []*serviceClusters { return b.clustersOf(services) })
		return
	}
	for _, s := range b.clustersOf(services) {
		b.addCached(s.all...)
	}
}

// addKubernetesClusters adds the clusters for Config.Kubernetes.
func (b *builder) addKubernetesClusters() {
	k := b.catalogs.kubernetes
	if k == nil {
		b.addCached(b.buildClusters(b.kubernetesClusters())...)
		return
	}
	b.addClusterList(&k.memo, func() []*serviceClusters {
		all := b.buildClusters(b.kubernetesClusters())
		return []*serviceClusters{{all, versionsOf(all)}}
	})
}

// A clusterList holds the clusters of the catalog that has the given memo, for one variant of the settings. It is not a
// value in that memo, so that the clusters of an obsolete variant are released.
type clusterList struct {
	source *memo
	table  *clusterTable
}

// addClusterList adds the clusters of the catalog that has the given memo, as one table.
func (b *builder) addClusterList(source *memo, build func() []*serviceClusters) {
	c := b.clusterSettings()
	c.Interception.Mode, c.TCPCalls, c.Drained = b.c.Interception.Mode, b.c.TCPCalls, b.c.Drained
	for _, p := range b.c.Permits {
		c.Permits = append(c.Permits, Permit{ID: p.ID, Port: p.Port})
	}
	name := fingerprint(fmt.Sprintf("%p", source), c, &b.host).name()
	list := findShared(b.cache, "cluster list", name, func(l *clusterList) bool { return l.source == source }, func() *clusterList {
		entries := build()
		table := b.extendClusters(nil, joinDigests(entries, func(s *serviceClusters) *digest { return &s.id }), func() (all []*Resource) {
			for _, s := range entries {
				all = append(all, s.all...)
			}
			return all
		})
		if len(b.errs) > 0 {
			return nil
		}
		return &clusterList{source, table}
	})
	if list != nil {
		b.clusters, b.kept = list.table, append(b.kept, list)
	}
}

// hasPermit reports whether Config.Permits covers a destination.
func (c *Config) hasPermit(d *Destination) bool {
	ids := d.identities()
	return slices.ContainsFunc(c.Permits, func(p Permit) bool { return p.Port == d.Port && slices.Contains(ids, p.ID) })
}

// floatingConnectionAge is how long a connection to an address that may move accepts new requests. Envoy cannot notice
// the move, and the new holder's firewall may silently drop the packets of a connection to the former holder. Open
// requests continue on the old connection. TCP calls need no limit, because they do not share connections.
const floatingConnectionAge = 2 * time.Second

// callFurtherAddresses adapts the cluster for calls to the addresses of d's instances.
func (b *builder) callFurtherAddresses(c *clusterv3.Cluster, d *Destination) {
	if d.Further { // a host on a second network may have no route back to the instance's own address
		c.UpstreamBindConfig = anySourceAddress()
	}
	if d.Floating && d.Protocol.IsHTTP() && !d.PerConnection {
		b.changeHTTPOptions(c, renewAfter(floatingConnectionAge))
	}
}
