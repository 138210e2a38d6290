package catchup

import (
	"context"
	"errors"
	"sync"
)

// Barriers lets concurrent callers share a barrier, which is a wait for this server to apply all committed
// entries. Only one barrier runs at a time, and all callers that arrive while it is running share the next
// barrier, because the running one may miss an entry that was committed just before they arrived. Without the
// sharing, a flood of invalid calls would cause a flood of barriers.
type Barriers struct {
	mu   sync.Mutex // guards the fields below
	next *barrier   // starts when the previous barrier finishes; nil if no caller is waiting
	last *barrier   // the barrier that started most recently, or nil
}

// errBarrier is the error that waiting callers receive if the Raft barrier that they share panics.
var errBarrier = errors.New("the server could not confirm that its state is up to date (the log barrier did not complete)")

type barrier struct {
	done chan struct{} // closed when err has been set
	err  error
}

// Wait returns the result of a barrier that starts after Wait is called.
func (b *Barriers) Wait(ctx context.Context, run func() error) error {
	b.mu.Lock()
	mine := b.next
	first := mine == nil
	if first {
		mine = &barrier{done: make(chan struct{}), err: errBarrier}
		b.next = mine
	}
	previous := b.last
	b.mu.Unlock()
	if !first {
		select {
		case <-mine.done:
			return mine.err
		case <-ctx.Done():
			return context.Cause(ctx)
		}
	}
	defer close(mine.done) // runs even if run panics
	if previous != nil {
		<-previous.done
	}
	b.mu.Lock()
	b.next, b.last = nil, mine // later callers wait for the next barrier
	b.mu.Unlock()
	mine.err = run()
	return mine.err
}
