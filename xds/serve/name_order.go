package serve

import (
	"iter"
	"maps"
	"slices"
	"sync/atomic"

	"github.com/ztmesh/ztmesh/xds"
)

// A nameOrder sorts long lists of resources that have mostly the same names, as the clusters of all proxies do under a wide grant.
// It remembers the order of earlier names, so that it has to sort only the others. The zero value is ready for concurrent use.
type nameOrder struct{ known atomic.Pointer[rankedNames] }

// rankedNames is immutable.
type rankedNames struct {
	sorted []string
	rank   map[string]int // the position in sorted
}

// sortedVersions yields the name and version of each resource, sorted by name.
func (o *nameOrder) sortedVersions(resources map[string]*xds.Resource) iter.Seq2[string, string] {
	known := o.known.Load()
	if known == nil {
		known = new(rankedNames)
	}
	ranked, others := make([]*xds.Resource, len(known.sorted)), []string(nil)
	for name, r := range resources {
		if n, ok := known.rank[name]; ok {
			ranked[n] = r
		} else {
			others = append(others, name)
		}
	}
	slices.Sort(others)
	if len(others) > len(resources)/8 {
		o.learn(known, resources)
	}
	return func(yield func(string, string) bool) {
		rest := others
		for n := 0; n < len(ranked) || len(rest) > 0; {
			var name string
			var r *xds.Resource
			if len(rest) > 0 && (n == len(ranked) || rest[0] < known.sorted[n]) {
				name, r, rest = rest[0], resources[rest[0]], rest[1:]
			} else {
				name, r, n = known.sorted[n], ranked[n], n+1
			}
			if r != nil && !yield(name, r.Version) {
				return
			}
		}
	}
}

// learn remembers the names of the resources. It keeps the known names too, unless there are many more of them, because pods and
// hosts have different clusters.
func (o *nameOrder) learn(known *rankedNames, resources map[string]*xds.Resource) {
	names := slices.Collect(maps.Keys(resources))
	if len(known.sorted) <= 2*len(names) {
		names = append(names, known.sorted...)
	}
	slices.Sort(names)
	next := &rankedNames{slices.Compact(names), make(map[string]int, len(resources))}
	for n, name := range next.sorted {
		next.rank[name] = n
	}
	o.known.Store(next)
}
