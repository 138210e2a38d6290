package xds

// RejectedTemplates returns the kinds of the stand-ins whose templates did not reproduce an ordinary build.
func (c *Cache) RejectedTemplates() (kinds []string) {
	c.lock.Lock()
	defer c.lock.Unlock()
	for _, entries := range []map[cacheKey]cacheEntry{c.older, c.recent} {
		for key, entry := range entries {
			if entry.value == (unsuitable{}) {
				kinds = append(kinds, key.kind)
			}
		}
	}
	return kinds
}
