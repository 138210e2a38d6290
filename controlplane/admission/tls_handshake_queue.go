package admission

import (
	"errors"
	"sync"
	"time"
)

var errBusy = errors.New("TLS: too many concurrent handshakes")

// queue admits a limited number of goroutines at a time, in FIFO order. It immediately rejects a caller that
// is expected to time out before being admitted. The expected wait is the caller's position in the queue
// multiplied by the recent average time between two admitted goroutines finishing (Little's law).
type queue struct {
	waiting func(more int) // called with 1 when a caller starts waiting and -1 when it stops

	mu      sync.Mutex // guards the fields below
	free    int
	waiters []*waiter // oldest first
	// pace is a moving average of the time between two releases of a queue slot. It is measured only while
	// callers are waiting.
	pace   time.Duration
	handed time.Time // time of the last handoff of a slot to a waiter, if other waiters remained; otherwise zero
}

// waiter represents a waiting goroutine. The admitted channel is closed when the goroutine is given a slot.
type waiter struct {
	admitted chan struct{}
	gone     bool // whether the waiter has timed out; guarded by queue.mu
}

const (
	firstPace = time.Millisecond // the initial pace, before any measurement
	paceOver  = 32               // the number of slots over which pace is smoothed
	// alwaysWait is the number of callers that may wait in the queue even if the expected wait is too long. A
	// long stall, such as a suspended process, inflates the expected wait. The queue corrects that estimate
	// only by timing waiting callers, so it would never recover if it rejected all of them.
	alwaysWait = 2
)

func newQueue(slots int, waiting func(more int)) *queue {
	return &queue{free: slots, pace: firstPace, waiting: waiting}
}

// acquire waits for a slot. The caller must release the slot afterward. The patience parameter is the maximum
// wait, after which acquire returns errBusy. If the expected wait already exceeds the maximum, acquire
// returns errBusy immediately.
func (q *queue) acquire(patience time.Duration) error {
	q.mu.Lock()
	if q.free > 0 {
		q.free--
		q.mu.Unlock()
		return nil
	}
	if n := len(q.waiters); n >= alwaysWait && time.Duration(n+1)*q.pace > patience {
		q.mu.Unlock()
		return errBusy
	}
	w := &waiter{admitted: make(chan struct{})}
	q.waiters = append(q.waiters, w)
	q.mu.Unlock()

	q.waiting(1)
	defer q.waiting(-1)
	timeout := time.NewTimer(patience)
	defer timeout.Stop()
	select {
	case <-w.admitted:
		return nil
	case <-timeout.C:
	}
	q.mu.Lock()
	defer q.mu.Unlock()
	select {
	case <-w.admitted: // admitted just as the timer fired
		return nil
	default:
	}
	w.gone = true
	return errBusy
}

// release passes a queue slot to the caller that has waited longest. Set "used" to false if the slot's holder
// did no work, so that this quick release does not lower the queue's estimate of the waiting time.
func (q *queue) release(used bool) {
	q.mu.Lock()
	defer q.mu.Unlock()
	now := time.Now()
	if used && !q.handed.IsZero() {
		q.pace += (now.Sub(q.handed) - q.pace) / paceOver
	}
	q.handed = time.Time{}
	for len(q.waiters) > 0 {
		w := q.waiters[0]
		q.waiters[0] = nil
		q.waiters = q.waiters[1:]
		if !w.gone {
			if len(q.waiters) > 0 {
				q.handed = now
			}
			close(w.admitted)
			return
		}
	}
	q.waiters = nil
	q.free++
}
