// Package wait provides blocking operations that return early when a context is done, and computes the delays
// between retries.
package wait

import (
	"context"
	"time"
)

// Sleep waits until d has passed or ctx is done, and returns ctx.Err().
func Sleep(ctx context.Context, d time.Duration) error { return SleepUnless(ctx, d, nil) }

// SleepUnless is like Sleep, but also returns when wake delivers a value or is closed.
func SleepUnless(ctx context.Context, d time.Duration, wake <-chan struct{}) error {
	select {
	case <-ctx.Done():
	case <-wake:
	case <-time.After(d):
	}
	return ctx.Err()
}

// Wake sends on a channel that has a buffer of one, unless a value is already pending. It never blocks. The receiver
// therefore wakes once for any number of calls.
func Wake(c chan<- struct{}) {
	select {
	case c <- struct{}{}:
	default:
	}
}

// For waits until ch delivers a value or is closed. If ctx is done first, it returns ctx.Err().
func For[T any](ctx context.Context, ch <-chan T) error {
	select {
	case <-ctx.Done():
		return ctx.Err()
	case <-ch:
		return nil
	}
}

// Until calls the given read function and returns its result. If ctx is done first, it abandons
// the call and returns ctx.Err(). Use it for reads that can block forever, such as a read from a pipe without
// a writer.
func Until[T any](ctx context.Context, read func() (T, error)) (T, error) {
	type result struct {
		value T
		err   error
	}
	done := make(chan result, 1)
	go func() {
		value, err := read()
		done <- result{value, err}
	}()
	select {
	case r := <-done:
		return r.value, r.err
	case <-ctx.Done():
		var zero T
		return zero, ctx.Err()
	}
}
