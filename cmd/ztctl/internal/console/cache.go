package console

import (
	"context"
	"maps"
	"sync"
	"time"

	"github.com/ztmesh/ztmesh/client"
)

// cache shares recent results between requests. The servers limit the rate of each admin's expensive queries, so
// without a cache, a few open tabs could slow down the user's other ztctl commands.
type cache struct {
	mu      sync.Mutex
	entries map[cacheKey]*cacheEntry
}

// cacheKey includes the client, so that a result is never shown under another credential.
type cacheKey struct {
	client *client.Client
	name   string
}

type cacheEntry struct {
	done    chan struct{} // closed when value and err are set
	value   any
	err     error
	expires time.Time // zero until the result is known; guarded by cache.mu
}

// maxLoadTime limits the computation of one cache entry.
const maxLoadTime = 2 * time.Minute

// cached returns the result of load, which it calls only if no result with the same name is younger than maxAge or
// still being computed. Errors are not kept. Callers share the result and must not modify it.
//
// The computation continues if ctx is canceled, so a slow query still finishes if the page repeats it.
func cached[T any](ctx context.Context, v *views, name string, maxAge time.Duration, load func(context.Context) (T, error)) (T, error) {
	c, key := &v.cache, cacheKey{v.cluster.current(), name}
	c.mu.Lock()
	now := time.Now()
	maps.DeleteFunc(c.entries, func(_ cacheKey, e *cacheEntry) bool { return !e.expires.IsZero() && !now.Before(e.expires) })
	e, found := c.entries[key]
	if !found {
		if c.entries == nil {
			c.entries = map[cacheKey]*cacheEntry{}
		}
		e = &cacheEntry{done: make(chan struct{}), err: context.Canceled} // the error remains if load panics
		c.entries[key] = e
	}
	c.mu.Unlock()
	if !found {
		c.fill(ctx, e, maxAge, func(ctx context.Context) (any, error) { return load(ctx) })
	}
	select {
	case <-e.done:
		value, _ := e.value.(T)
		return value, e.err
	case <-ctx.Done():
		var none T
		return none, ctx.Err()
	}
}

func (c *cache) fill(ctx context.Context, e *cacheEntry, maxAge time.Duration, load func(context.Context) (any, error)) {
	defer func() {
		c.mu.Lock()
		defer c.mu.Unlock()
		if e.expires = time.Now(); e.err == nil {
			e.expires = e.expires.Add(maxAge)
		}
		close(e.done)
	}()
	ctx, cancel := context.WithTimeout(context.WithoutCancel(ctx), maxLoadTime)
	defer cancel()
	e.value, e.err = load(ctx)
}
