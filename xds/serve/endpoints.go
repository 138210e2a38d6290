package serve

import (
	"fmt"
	"iter"
	"maps"
	"slices"
	"sync"
	"sync/atomic"

	"github.com/ztmesh/ztmesh/xds"
)

// endpoints stores the endpoints of all clusters.
type endpoints struct {
	mu          sync.RWMutex // guards the fields below
	initialized bool         // true once the endpoints have been set
	assignments map[string]*assignment
	empty       map[string]*xds.Resource // empty assignments, created on demand for clusters that are not in assignments
	pending     map[string]uint64        // the last revision before each cluster of SetPending was marked
}

// assignment holds the endpoints of one cluster.
type assignment struct {
	*xds.Assignment
	filtered sync.Map     // caches an *xds.Assignment for each filter that a proxy has needed
	arranged sync.Map     // caches an *xds.Resource for each arrangedKey that a proxy has needed
	sockets  sync.Map     // the values of Vantage.ChecksSocket that may occur in these caches
	seen     atomic.Int32 // the number of paths that were added to sockets
}

type arrangedKey struct {
	endpoints   *xds.Resource
	arrangement xds.Arrangement
}

// forProxy returns the endpoints for a proxy with the given zone, filter and arrangement.
func (a *assignment) forProxy(zone string, filter xds.EndpointFilter, arrangement xds.Arrangement) *xds.Resource {
	selected := a.Assignment
	if filter, matters := a.Relevant(filter); matters {
		a.makeRoom(filter.Vantage.ChecksSocket)
		selected = cached(&a.filtered, fmt.Sprint(filter), func() *xds.Assignment { return a.Filtered(filter) })
	}
	r := selected.ForZone(zone)
	if arrangement == (xds.Arrangement{}) {
		return r
	}
	return cached(&a.arranged, arrangedKey{r, arrangement}, func() *xds.Resource { return arrangement.Apply(r) })
}

// maxSockets limits the memory of an assignment, because each proxy chooses the path of its socket.
const maxSockets = 256

// makeRoom empties the caches if a path is one too many.
func (a *assignment) makeRoom(socket string) {
	if _, known := a.sockets.LoadOrStore(socket, nil); !known && a.seen.Add(1)%maxSockets == 0 {
		a.sockets.Clear()
		a.filtered.Clear()
		a.arranged.Clear()
	}
}

// cached returns the value for a key, and computes the value if the cache does not have it yet.
func cached[T any](cache *sync.Map, key any, compute func() T) T {
	value, ok := cache.Load(key)
	if !ok {
		value, _ = cache.LoadOrStore(key, compute())
	}
	return value.(T)
}

// The set method replaces the endpoints of the given clusters. A nil assignment removes a cluster's
// endpoints. The method returns the clusters that changed, and reports whether this was the first call.
func (e *endpoints) set(clusters map[string]*xds.Assignment) (changed []string, first bool) {
	e.mu.Lock()
	defer e.mu.Unlock()
	first = !e.initialized
	if first {
		e.initialized, e.assignments, e.empty = true, map[string]*assignment{}, map[string]*xds.Resource{}
	}
	for cluster, r := range clusters {
		var old *xds.Assignment
		if a := e.assignments[cluster]; a != nil {
			old = a.Assignment
		}
		switch {
		case r.Equal(old):
			continue
		case r == nil:
			delete(e.assignments, cluster)
		default:
			e.assignments[cluster] = &assignment{Assignment: r}
			delete(e.empty, cluster)
		}
		changed = append(changed, cluster)
	}
	return changed, first
}

// ready reports whether the endpoints have been set at least once.
func (e *endpoints) ready() bool {
	e.mu.RLock()
	defer e.mu.RUnlock()
	return e.initialized
}

// The get method returns the endpoints of an existing cluster for a proxy (see assignment.forProxy). If the
// cluster has no endpoints, the result is an empty resource instead of nil, because Envoy waits for an EDS resource
// for every cluster.
func (e *endpoints) get(cluster, zone string, filter xds.EndpointFilter, arrangement xds.Arrangement) *xds.Resource {
	e.mu.RLock()
	r := e.empty[cluster]
	if a := e.assignments[cluster]; a != nil {
		r = a.forProxy(zone, filter, arrangement)
	}
	e.mu.RUnlock()
	if r != nil {
		return r
	}
	empty := xds.Endpoints(cluster, nil)
	e.mu.Lock()
	defer e.mu.Unlock()
	if a := e.assignments[cluster]; a != nil {
		return a.forProxy(zone, filter, arrangement)
	}
	e.empty[cluster] = empty
	return empty
}

// Under a wide grant, every proxy subscribes to thousands of endpoint lists, and some list changes all the time. Such a
// proxy records which lists have changed, so that its streams do not have to compare all of them for each change.

// maxEndpointChanges is the number of changes that a proxy records. A stream that is further behind compares everything.
const maxEndpointChanges = 32

// endpointChanges lists the clusters whose endpoints changed in each of the latest generations of that type, ending with the
// current generation. Nothing else changed the proxy's endpoints in these generations, apart from changes of its clusters, which
// each stream finds by itself (see followClusters). The lists are immutable.
type endpointChanges [][]string

func (e endpointChanges) with(clusters []string) endpointChanges {
	return slices.Concat(e[max(0, len(e)+1-maxEndpointChanges):], endpointChanges{clusters})
}

// endpointChangesAfter returns the endpointChanges for the next configuration, in which the given types have changed.
func (c *proxyConfig) endpointChangesAfter(next *proxyConfig, types []string) endpointChanges {
	if c.resources == nil || next.resources == nil || !slices.Contains(types, xds.ClusterType) {
		return nil
	}
	// A cluster may leave and return between two turns of a stream, and nothing records the endpoints of an absent cluster. A
	// stream that has missed two changes of the clusters must therefore compare everything.
	previous := slices.IndexFunc(c.endpointChanges, func(clusters []string) bool { return clusters == nil })
	return c.endpointChanges[previous+1:].with(nil)
}

// followClusters compares the clusters of a configuration with those that the stream saw last, and notes the differences in the
// watches for clusters and endpoints. The watches can then skip all other names, so a new cluster among thousands costs a single
// pass instead of one for every response and ACK. mu must be held.
func (s *stream) followClusters(c *proxyConfig) {
	if c.resources == nil || sameMap(s.clusters, (*c.resources)[xds.ClusterType]) {
		return
	}
	old := s.clusters
	s.clusters = (*c.resources)[xds.ClusterType]
	clusters, endpoints := s.watches[typeIndex(xds.ClusterType)], s.watches[typeIndex(xds.EndpointType)]
	rebases, unsettles := clusters != nil && old != nil && sameMap(clusters.entries.shared, old), endpoints != nil && endpoints.settled != 0
	if !rebases && !unsettles {
		return
	}
	differing := s.fleet.clusters.differingNames(old, s.clusters)
	if rebases {
		clusters.entries.rebase(s.clusters, differing)
	}
	for n := 0; unsettles && n < len(differing); n++ {
		endpoints.unsettle(differing[n])
	}
}

// differingNames returns the names of the resources that have been added, changed or removed.
func differingNames(old, next map[string]*xds.Resource) (names []string) {
	kept := 0
	for name, r := range next {
		o := old[name]
		if o != nil {
			kept++
		}
		if o != r && (o == nil || o.Version != r.Version) {
			names = append(names, name)
		}
	}
	if kept < len(old) {
		for name := range old {
			if next[name] == nil {
				names = append(names, name)
			}
		}
	}
	return names
}

// unsettle records that the subscription, the cluster or the entry of a name has changed since the generation w.settled.
func (w *watch) unsettle(name string) {
	if w.settled == 0 || !w.subscribed.has(name) {
		return
	}
	if w.touched == nil {
		w.touched = map[string]struct{}{}
	}
	w.touched[name] = struct{}{}
}

// unsettled yields the subscribed names, but may omit endpoints that have not changed since the generation w.settled.
func (w *watch) unsettled(c *proxyConfig) iter.Seq[string] {
	w.stream.followClusters(c)
	current, recorded := c.generations[typeIndex(xds.EndpointType)], uint64(len(c.endpointChanges))
	if w.settled == 0 || w.settled > current || current-w.settled > recorded {
		return w.subscribed.all()
	}
	names := slices.AppendSeq(slices.Concat(c.endpointChanges[recorded-(current-w.settled):]...), maps.Keys(w.touched))
	slices.Sort(names)
	return slices.Values(slices.DeleteFunc(slices.Compact(names), func(name string) bool { return !w.subscribed.has(name) }))
}
