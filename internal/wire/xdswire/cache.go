package xdswire

import (
	"hash/maphash"
	"math/rand/v2"
	"sync"
	"sync/atomic"
	"weak"
)

// A Cache holds the patches that a server has computed recently. It does not keep any resource in memory. The zero value is ready
// for concurrent use.
type Cache struct {
	records recent[recordKey]
	tails   recent[tailKey]
	seen    [1 << 14][4]atomic.Uint32 // the hashes of recent versions
}

var seed = maphash.MakeSeed()

// isNew records a version, and reports whether it has probably not been recorded recently.
func (c *Cache) isNew(version string) bool {
	hash := maphash.String(seed, version)
	slots, tag := &c.seen[hash%uint64(len(c.seen))], uint32(hash>>32)
	for i := range slots {
		if slots[i].Load() == tag {
			return false
		}
	}
	slots[rand.N(len(slots))].Store(tag)
	return true
}

type recordKey struct {
	name, version, baseVersion string
	dictionary                 *dictionary
}

type tailKey struct {
	tail, base sliceID
	dictionary *dictionary
}

// sliceID identifies an immutable slice by its address, which saves reading it.
type sliceID struct {
	first  weak.Pointer[byte]
	length int
}

func identify(b []byte) sliceID {
	if len(b) == 0 {
		return sliceID{}
	}
	return sliceID{weak.Make(&b[0]), len(b)}
}

// These constants limit the memory of a cache, in bytes.
const (
	generationSize = 8 << 20
	entryOverhead  = 200
)

// recent caches values in two generations. When the young generation is full, it replaces the old one.
type recent[K comparable] struct {
	mu         sync.Mutex // guards the fields below
	young, old map[K]*cached
	size       int // of the young generation
}

type cached struct {
	once  sync.Once
	value []byte
}

// get returns the value for a key. Concurrent calls compute a missing value only once.
func (c *recent[K]) get(key K, compute func() []byte) []byte {
	c.mu.Lock()
	entry, counted := c.young[key]
	if !counted {
		if entry = c.old[key]; entry == nil {
			entry = new(cached)
		}
		if c.young == nil || c.size >= generationSize {
			c.young, c.old, c.size = map[K]*cached{}, c.young, 0
		}
		c.young[key] = entry
	}
	c.mu.Unlock()
	entry.once.Do(func() { entry.value = compute() })
	if !counted {
		c.mu.Lock()
		c.size += entryOverhead + len(entry.value)
		c.mu.Unlock()
	}
	return entry.value
}
