// Package wait provides blocking operations that return early when a context is done.
package wait

import "context"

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
