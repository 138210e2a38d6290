package catchup

import (
	"context"
	"errors"
	"testing"
)

// TestBarrierPanics checks that later callers can still run a barrier after one has panicked, and that
// callers that were waiting for the panicking barrier receive an error.
func TestBarrierPanics(t *testing.T) {
	t.Parallel()
	var b Barriers
	inside, waits := make(chan struct{}), make(chan struct{})
	go func() {
		defer func() { _ = recover() }()
		_ = b.Wait(t.Context(), func() error {
			close(inside)
			<-waits
			panic("broken")
		})
	}()
	<-inside
	second := make(chan error, 1)
	go func() { second <- b.Wait(context.Background(), func() error { return nil }) }()
	close(waits)
	if err := <-second; err != nil {
		t.Errorf("the next barrier: %v", err)
	}
	mine := &barrier{done: make(chan struct{}), err: errBarrier}
	b.next = mine
	close(mine.done)
	if err := b.Wait(t.Context(), func() error { return nil }); !errors.Is(err, errBarrier) {
		t.Errorf("a caller who waited for a barrier that panicked gets %v", err)
	}
}
