package main

import (
	"sync"
	"time"
)

const (
	// quietPeriod is how long a stopping service must go without a new request before it closes its listener.
	quietPeriod = 5 * time.Second
	// maxDrain limits the wait for a quiet period. The pods' termination grace period covers maxDrain and
	// requestTimeout.
	maxDrain = 30 * time.Second
	// reconnectAfter is the longest time for which a client keeps an unused connection to a stopping service. It is
	// shorter than quietPeriod, so that the service never closes a connection just as the client reuses it.
	reconnectAfter = time.Second
)

// traffic records when a service received its latest request, apart from health checks.
type traffic struct {
	mu     sync.Mutex
	latest time.Time
}

func (t *traffic) record() {
	t.mu.Lock()
	defer t.mu.Unlock()
	t.latest = time.Now()
}

// drain waits until requests have stopped arriving. A fixed delay would not be enough, because Kubernetes removes a
// pod from its Services asynchronously, and a busy node can be late by any amount of time.
func (t *traffic) drain() {
	deadline := time.Now().Add(maxDrain)
	for left := quietPeriod; left > 0; {
		time.Sleep(left)
		t.mu.Lock()
		left = min(quietPeriod-time.Since(t.latest), time.Until(deadline))
		t.mu.Unlock()
	}
}
