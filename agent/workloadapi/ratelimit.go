package workloadapi

import (
	"errors"
	"time"
)

const (
	// These constants mirror the servers' limit on one instance's authorization requests (see package
	// controlplane/admission).
	instanceRate  = 500
	instanceBurst = 2000
	// These constants define each caller's share of that limit. A caller may exceed its share while enough of
	// the instance's limit is unused.
	callerRate  = 50
	callerBurst = 100
	// allowedMemory is how long a caller still counts as allowed if its later requests are denied.
	allowedMemory = time.Minute
	// maxCallers is the maximum number of tracked callers.
	maxCallers = 10_000
)

// errOverBudget is returned instead of a verdict if the agent does not query a server for a caller's request.
var errOverBudget = errors.New("the instance is close to its rate limit for authorization requests, and the remainder is reserved for other callers")

// A budget divides the instance's authorization requests among its callers, so that one caller cannot use up the
// servers' rate limit. It is not safe for concurrent use.
type budget struct {
	instance bucket
	callers  map[string]*caller // keyed by SPIFFE ID
}

// A caller holds one caller's recent usage and verdicts.
type caller struct {
	bucket
	denied  bool      // the last verdict was a denial
	allowed time.Time // when a request was last allowed
}

// A bucket counts requests and forgets them at a constant rate.
type bucket struct {
	used float64
	at   time.Time
}

// drain forgets requests at the given rate per second, and returns the remaining count.
func (b *bucket) drain(now time.Time, rate float64) float64 {
	b.used, b.at = max(0, b.used-rate*max(0, now.Sub(b.at).Seconds())), now
	return b.used
}

// spend reports whether the agent may query a server for a caller's request, and counts the query if so. As the
// instance approaches its limit, callers that get only denials are stopped first, regardless of how many
// identities they use. Allowed callers that exceed their share are stopped next.
func (b *budget) spend(id string, now time.Time) bool {
	c := b.caller(id)
	used, withinShare := b.instance.drain(now, instanceRate), c.drain(now, callerRate) < callerBurst
	welcome := !c.denied || now.Sub(c.allowed) < allowedMemory
	switch {
	case !welcome && !withinShare && used >= instanceBurst/4,
		!welcome && used >= instanceBurst/2,
		!withinShare && used >= instanceBurst*7/8:
		return false
	}
	b.instance.used = min(b.instance.used+1, instanceBurst)
	if withinShare {
		c.used++
	}
	return true
}

// record notes a server's verdict for a caller's request.
func (b *budget) record(id string, allowed bool, now time.Time) {
	c := b.caller(id)
	if c.denied = !allowed; allowed {
		c.allowed = now
	}
}

// forgetDenials gives denied callers a new chance after the policy has changed.
func (b *budget) forgetDenials() {
	for _, c := range b.callers {
		c.denied = false
	}
}

func (b *budget) caller(id string) *caller {
	if b.callers[id] == nil {
		if b.callers == nil || len(b.callers) >= maxCallers {
			b.callers = map[string]*caller{}
		}
		b.callers[id] = &caller{}
	}
	return b.callers[id]
}
