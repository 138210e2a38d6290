package portal

import (
	"crypto/sha256"
	"sync"
	"time"
)

// These constants limit the requests of an instance. The servers limit the rate of each gateway.
const (
	// requestsPerMinute applies to each client. The proxy has the same limit, but counts separately for each certificate.
	requestsPerMinute = 3000

	maxActive     = 64 // the agent's other calls share the connection, which allows 250 streams
	maxWaiting    = 1024
	maxFromClient = 48
)

const (
	returnsPeriod = 30 * time.Second
	maxReturnKeys = 10_000
)

// returnCounter counts how often a browser with a valid login has recently been sent back to one page.
type returnCounter struct {
	mu     sync.Mutex // guards the fields below
	counts map[[sha256.Size]byte]int
	since  time.Time
}

func (c *returnCounter) add(token, target string, now time.Time) int {
	c.mu.Lock()
	defer c.mu.Unlock()
	if c.counts == nil || now.Sub(c.since) > returnsPeriod || len(c.counts) >= maxReturnKeys {
		c.counts, c.since = map[[sha256.Size]byte]int{}, now
	}
	key := sha256.Sum256([]byte(token + target))
	c.counts[key]++
	return c.counts[key]
}
