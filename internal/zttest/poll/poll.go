// Package poll waits for conditions that a test can only observe by asking again, such as the state of another
// process. It also works in a [testing/synctest] bubble.
package poll

import (
	"context"
	"errors"
	"fmt"
	"time"
)

// The pause between two checks is a tenth of the time waited so far, within these limits. A condition is
// therefore noticed at most about 10% late, and a long wait leaves the CPU to the programs under test.
const (
	minPause = 2 * time.Millisecond
	maxPause = 250 * time.Millisecond
)

// Until calls check until it returns nil. The error of check describes what it observed. If ctx is done first,
// Until returns the last observation. It calls check at least once.
func Until(ctx context.Context, check func() error) error {
	var last error
	for start := time.Now(); ; {
		began := time.Now()
		err := check()
		if err == nil {
			return nil
		}
		if fatal, ok := errors.AsType[abortError](err); ok {
			return fatal.error
		}
		if last == nil || ctx.Err() == nil { // prefer an earlier observation to one caused by the cancellation
			last = err
		}
		// An expensive check, such as one that starts a process, also pauses for as long as it ran.
		select {
		case <-ctx.Done():
			return last
		case <-time.After(min(max(minPause, time.Since(start)/10, time.Since(began)), maxPause)):
		}
	}
}

type abortError struct{ error }

// Abort wraps an error that more waiting cannot fix. If a check returns the result, the wait ends with err.
func Abort(err error) error { return abortError{err} }

// For is like [Until], but has a timeout. Its error names the condition that was awaited.
func For(timeout time.Duration, what string, check func() error) error {
	start := time.Now()
	ctx, cancel := context.WithTimeout(context.Background(), timeout)
	defer cancel()
	if err := Until(ctx, check); err != nil {
		return fmt.Errorf("gave up after %s waiting for: %s; last observed: %w", time.Since(start).Round(time.Millisecond), what, err)
	}
	return nil
}

// T is the part of [testing.TB] that [Wait] uses.
type T interface {
	Helper()
	Fatal(args ...any)
}

// Wait is like [For], but fails the test instead of returning an error.
func Wait(t T, timeout time.Duration, what string, check func() error) {
	t.Helper()
	if err := For(timeout, what, check); err != nil {
		t.Fatal(err)
	}
}

// Equal returns a check that passes when get returns want.
func Equal[V comparable](want V, get func() V) func() error {
	return func() error {
		if got := get(); got != want {
			return fmt.Errorf("got %#v, want %#v", got, want)
		}
		return nil
	}
}

// Paced returns a function that calls check at most twice a second. Use it for queries that a server rate-limits.
func Paced[R any](check func() R) func() R {
	var next time.Time
	return func() R {
		time.Sleep(time.Until(next))
		next = time.Now().Add(500 * time.Millisecond)
		return check()
	}
}
