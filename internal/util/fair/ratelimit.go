// Package fair divides a limited capacity among clients that the internet can supply in any number. When the capacity runs
// short, the clients that have recently asked for the most are refused first.
//
// All types are safe for concurrent use, and need a bounded amount of memory.
package fair

import (
	"math"
	"net/netip"
	"sync"
	"time"

	"golang.org/x/time/rate"
)

const (
	// generation is the number of clients after which a table forgets those that have not returned.
	generation = 10_000
	// halfLife is the time after which a request counts half toward the weight of its client.
	halfLife = 30 * time.Second
	// heavy is the weight at which a client must leave a quarter of a Budget to others.
	heavy = 20
)

// Client returns the name of the client with an address. One IPv6 client has a whole /64 network.
func Client(a netip.Addr) string {
	a = a.Unmap()
	network, _ := a.Prefix(min(a.BitLen(), 64)) // unknown addresses share the zero prefix
	return network.String()
}

// A table holds a value for each of the most recently seen clients.
type table[V any] struct{ current, previous map[string]*V }

// get returns a client's value, which is zero for a new client.
func (t *table[V]) get(client string) *V {
	if v := t.current[client]; v != nil {
		return v
	}
	v := t.previous[client]
	if v == nil {
		v = new(V)
	}
	if t.current == nil || len(t.current) >= generation {
		t.previous, t.current = t.current, map[string]*V{}
	}
	t.current[client] = v
	return v
}

// A weight counts a client's recent requests. Refused requests count too, so a client stays heavy while it floods.
type weight struct {
	value float64
	at    time.Time
}

// add counts some requests, and returns the new weight.
func (w *weight) add(now time.Time, n int) float64 {
	if now.After(w.at) {
		w.value, w.at = w.value*math.Exp2(-float64(now.Sub(w.at))/float64(halfLife)), now
	}
	w.value += float64(n)
	return w.value
}

// Limit limits the rate of each client separately.
type Limit struct {
	perMinute int

	mu      sync.Mutex // guards buckets
	buckets table[*rate.Limiter]
}

// NewLimit returns a Limit that lets a client send a minute's requests at once.
func NewLimit(perMinute int) *Limit { return &Limit{perMinute: perMinute} }

// Allow reports whether a client may send another request.
func (l *Limit) Allow(client string, now time.Time) bool {
	l.mu.Lock()
	defer l.mu.Unlock()
	bucket := l.buckets.get(client)
	if *bucket == nil {
		*bucket = rate.NewLimiter(rate.Limit(l.perMinute)/60, l.perMinute)
	}
	return (*bucket).AllowN(now, 1)
}

// Budget limits the total rate of all clients. The heavier a client is, the more of the bucket it must leave to others,
// up to half. A flood therefore drains the bucket only to a level at which every lighter client still passes.
// A flood hurts other clients only if it has so many addresses that each stays light, such as a whole IPv6 /48.
type Budget struct {
	mu      sync.Mutex // guards the fields below
	bucket  *rate.Limiter
	weights table[weight]
}

// NewBudget returns a Budget that allows a single client at least the given burst.
func NewBudget(perSecond, burst int) *Budget {
	return &Budget{bucket: rate.NewLimiter(rate.Limit(perSecond), 2*burst)}
}

// Allow reports whether a client may send another request.
func (b *Budget) Allow(client string, now time.Time) bool { return b.AllowN(client, now, 1) }

// AllowN is like Allow for a request that counts n times. A refused request takes nothing from the bucket.
func (b *Budget) AllowN(client string, now time.Time, n int) bool {
	b.mu.Lock()
	defer b.mu.Unlock()
	w := b.weights.get(client).add(now, n)
	reserve := float64(b.bucket.Burst()) / 2 * w / (w + heavy)
	return b.bucket.TokensAt(now) >= reserve+float64(n-1) && b.bucket.AllowN(now, n)
}
