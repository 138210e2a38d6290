package xds

// A Cache holds the messages that the configurations of many workloads have in common, so that they are built,
// validated, encoded and hashed once. A Cache never changes the result of a build.
type Cache struct {
	lock   Locker // guards the maps
	recent map[cacheKey]any
	older  map[cacheKey]any // dropped when recent is full
}

// Locker is a mutual exclusion lock, such as a *sync.Mutex.
type Locker interface {
	Lock()
	Unlock()
}

type cacheKey struct {
	kind, name string
	host       HostFeatures
}

// cacheGeneration is the number of entries after which a Cache drops the entries that it has not used since it last
// did so. A Cache holds at most twice this number.
const cacheGeneration = 4096

// NewCache returns an empty Cache. The lock makes it safe for concurrent use, and must have no other purpose.
func NewCache(lock Locker) *Cache { return &Cache{lock: lock, recent: map[cacheKey]any{}} }

// Prepare is like the function Prepare, but uses the cache. So do later calls to Rebuild on the result.
// The cache may retain slices of the Config, so the caller must not modify them afterward.
func (c *Cache) Prepare(config *Config, host HostFeatures) (*Prepared, error) {
	return prepare(config, host, nil, c)
}

func (c *Cache) load(key cacheKey) any {
	c.lock.Lock()
	defer c.lock.Unlock()
	value := c.recent[key]
	if value == nil {
		if value = c.older[key]; value != nil {
			c.storeLocked(key, value)
		}
	}
	return value
}

func (c *Cache) store(key cacheKey, value any) {
	c.lock.Lock()
	defer c.lock.Unlock()
	c.storeLocked(key, value)
}

func (c *Cache) storeLocked(key cacheKey, value any) {
	if len(c.recent) >= cacheGeneration {
		c.recent, c.older = map[cacheKey]any{}, c.recent
	}
	c.recent[key] = value
}
