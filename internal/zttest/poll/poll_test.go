package poll_test

import (
	"context"
	"errors"
	"fmt"
	"io"
	"testing"
	"testing/synctest"
	"time"

	"github.com/ztmesh/ztmesh/internal/zttest/poll"
)

func TestBackoff(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		for _, delay := range []time.Duration{0, 50 * time.Millisecond, time.Second, 10 * time.Second} {
			start, checks := time.Now(), 0
			poll.Wait(t, time.Minute, "the delay", poll.Equal(true, func() bool { checks++; return time.Since(start) >= delay }))
			if late := time.Since(start) - delay; late > delay/10 || checks > 100 {
				t.Errorf("waiting for %s: ended %s late after %d checks, want at most 10%% and 100 checks", delay, late, checks)
			}
		}
	})
}

func TestTimeoutReportsLastValue(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		n := 0
		err := poll.For(time.Second, "a negative count", poll.Equal(-1, func() int { n++; return n }))
		if want := fmt.Sprintf("gave up after 1s waiting for: a negative count; last observed: got %d, want -1", n); fmt.Sprint(err) != want {
			t.Errorf("For returned %v, want %s", err, want)
		}
	})
}

func TestCancellationKeepsObservation(t *testing.T) {
	ctx, cancel := context.WithCancel(t.Context())
	defer cancel()
	checks := 0
	err := poll.Until(ctx, func() error {
		if checks++; checks == 1 {
			return io.EOF
		}
		cancel()
		return ctx.Err()
	})
	if !errors.Is(err, io.EOF) {
		t.Errorf("Until returned %v, want %v", err, io.EOF)
	}
}

func TestAbort(t *testing.T) {
	checks := 0
	err := poll.For(time.Minute, "a process", func() error { checks++; return poll.Abort(io.EOF) })
	if !errors.Is(err, io.EOF) || checks != 1 {
		t.Errorf("For returned %v after %d checks, want %v after one", err, checks, io.EOF)
	}
}
