package serve

import (
	"sync"

	"github.com/ztmesh/ztmesh/xds"
)

// maxIndexedClusters is the largest number of clusters for which a proxy is indexed by cluster. The limit keeps the
// index from growing with the square of a mesh in which every workload may call every service.
const maxIndexedClusters = 64

// The callers type finds the proxies that have a cluster, so that a change to the cluster's endpoints does not have
// to visit the whole fleet.
type callers struct {
	mu        sync.Mutex // guards the fields below; acquire after proxy.mu
	byCluster map[string]map[*proxy]struct{}
	wide      map[*proxy]struct{} // the proxies with more than maxIndexedClusters
}

func newCallers() *callers {
	return &callers{byCluster: map[string]map[*proxy]struct{}{}, wide: map[*proxy]struct{}{}}
}

// move records that a proxy's clusters have changed.
func (c *callers) move(p *proxy, from, to map[string]*xds.Resource) {
	if sameMap(from, to) {
		return
	}
	c.mu.Lock()
	defer c.mu.Unlock()
	if len(from) > maxIndexedClusters {
		delete(c.wide, p)
		from = nil
	}
	for name := range from {
		if delete(c.byCluster[name], p); len(c.byCluster[name]) == 0 {
			delete(c.byCluster, name)
		}
	}
	if len(to) > maxIndexedClusters {
		c.wide[p] = struct{}{}
		return
	}
	for name := range to {
		if c.byCluster[name] == nil {
			c.byCluster[name] = map[*proxy]struct{}{}
		}
		c.byCluster[name][p] = struct{}{}
	}
}

// The of method returns the proxies that may have any of the given clusters, each with the clusters that it may have.
func (c *callers) of(clusters []string) map[*proxy][]string {
	c.mu.Lock()
	defer c.mu.Unlock()
	out := make(map[*proxy][]string, len(c.wide))
	for p := range c.wide {
		out[p] = clusters
	}
	for _, name := range clusters {
		for p := range c.byCluster[name] {
			out[p] = append(out[p], name)
		}
	}
	return out
}

// indexClusters records the proxy's clusters in the fleet's index. p.mu must be held, so that no stream can read the
// endpoints of a cluster before the index lists the proxy for it.
func (p *proxy) indexClusters() {
	var clusters map[string]*xds.Resource
	if p.config.resources != nil && !p.retired {
		clusters = (*p.config.resources)[xds.ClusterType]
	}
	p.callers.move(p, p.indexed, clusters)
	p.indexed = clusters
}

// retire removes a proxy that the fleet has dropped from the index, even if a setter is still using the proxy.
func (p *proxy) retire() {
	p.mu.Lock()
	defer p.mu.Unlock()
	p.retired = true
	p.indexClusters()
}
