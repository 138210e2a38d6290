package serve

import (
	"hash/maphash"
	"reflect"
	"sync/atomic"
	"weak"

	"github.com/ztmesh/ztmesh/xds"
)

// sharedClusters hashes and compares large maps of clusters. Under a wide grant, many proxies share one map, so each result is
// computed once and reused. The maps must be immutable. The zero value is ready for concurrent use.
type sharedClusters struct {
	order       nameOrder
	digests     resultsByMaps[string]
	differences resultsByMaps[[]string]
}

// The digest method returns the xds.Digest of the clusters.
func (s *sharedClusters) digest(clusters map[string]*xds.Resource) string {
	return s.digests.get(clusters, nil, func() string { return xds.DigestSorted(s.order.sortedVersions(clusters)) })
}

// differingNames is like the function of that name, but the caller must not modify the result.
func (s *sharedClusters) differingNames(old, next map[string]*xds.Resource) []string {
	if len(next) <= maxIndexedClusters {
		return differingNames(old, next)
	}
	return s.differences.get(old, next, func() []string { return differingNames(old, next) })
}

// resultsByMaps holds a fixed number of results, each for a pair of maps that it does not keep in memory.
type resultsByMaps[T any] [256]atomic.Pointer[mapResult[T]]

type mapResult[T any] struct {
	maps  [2]weak.Pointer[byte] // unlike an address, a weak pointer never identifies a later map
	value T
}

var slotSeed = maphash.MakeSeed()

func (r *resultsByMaps[T]) get(a, b map[string]*xds.Resource, compute func() T) T {
	var key [2]weak.Pointer[byte]
	for i, m := range []map[string]*xds.Resource{a, b} {
		key[i] = weak.Make((*byte)(reflect.ValueOf(m).UnsafePointer()))
	}
	slot := &r[maphash.Comparable(slotSeed, key)%uint64(len(r))]
	result := slot.Load()
	if result == nil || result.maps != key {
		result = &mapResult[T]{key, compute()}
		slot.Store(result)
	}
	return result.value
}
