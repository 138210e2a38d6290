package reconcile

import (
	"sync"
	"weak"

	"github.com/ztmesh/ztmesh/xds"
)

// pool deduplicates equal xDS resources, so that proxies share one copy in memory. The pool holds weak
// pointers, so it does not prevent garbage collection.
type pool struct {
	cache  *xds.Cache               // safe for concurrent use
	layers map[uint32]*xds.Resource // the runtime layers without closed gates, by sampling percentage; guarded by Reconciler.mu

	mu        sync.Mutex // guards the fields below
	resources map[resourceKey]weak.Pointer[xds.Resource]
	sweepSize int // map size at which garbage-collected entries are removed
}

// resourceKey identifies an xDS resource by type, name and version. Two resources with the same key always
// have the same content.
type resourceKey struct{ typeURL, name, version string }

func newPool() *pool {
	return &pool{
		resources: map[resourceKey]weak.Pointer[xds.Resource]{}, layers: map[uint32]*xds.Resource{},
		cache: xds.NewCache(new(sync.Mutex)), sweepSize: 1024,
	}
}

// runtimeLayer is like xds.Runtime, but builds a layer without closed gates only once, because most proxies have none.
func (p *pool) runtimeLayer(closed []string, samplePercent uint32) *xds.Resource {
	if len(closed) > 0 {
		return xds.Runtime(closed, samplePercent)
	}
	if p.layers[samplePercent] == nil {
		p.layers[samplePercent] = xds.Runtime(nil, samplePercent)
	}
	return p.layers[samplePercent]
}

// intern returns the pooled resource that equals r. If there is none, it adds r to the pool and returns r.
func (p *pool) intern(r *xds.Resource) *xds.Resource {
	p.mu.Lock()
	defer p.mu.Unlock()
	return p.internLocked(r)
}

// internAll replaces the prepared resources with the pooled resources.
func (p *pool) internAll(prepared *xds.Prepared) {
	p.mu.Lock()
	defer p.mu.Unlock()
	prepared.Intern(p.internLocked)
}

func (p *pool) internLocked(r *xds.Resource) *xds.Resource {
	key := resourceKey{r.Type, r.Name, r.Version}
	if interned := p.resources[key].Value(); interned != nil {
		return interned
	}
	p.resources[key] = weak.Make(r)
	if len(p.resources) >= p.sweepSize {
		for key, w := range p.resources {
			if w.Value() == nil {
				delete(p.resources, key)
			}
		}
		p.sweepSize = max(1024, 2*len(p.resources))
	}
	return r
}
